"""HMAC signatures, keyed by the token that the members of an elastic run share."""

from __future__ import annotations

import hmac


def sign(token: str, *fields: object) -> str:
    """Return the HMAC-SHA256 of `fields`, which are strings and numbers, as 64 hex digits."""
    return hmac.new(token.encode(), ascii(fields).encode(), "sha256").hexdigest()


def verify(signature: str, token: str, *fields: object) -> bool:
    """Return whether `sign` gives `signature`, in constant time."""
    return signature.isascii() and hmac.compare_digest(signature, sign(token, *fields))
