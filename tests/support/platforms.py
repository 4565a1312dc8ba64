"""Platform constants for Linux, macOS and Windows, and skip markers for tests that cannot run everywhere."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from types import ModuleType

import pytest
import torch
import torch.distributed as dist

IS_LINUX = sys.platform == "linux"
LOOPBACK = next((name for _, name in socket.if_nameindex() if name in ("lo", "lo0")), "")
"""The value for GLOO_SOCKET_IFNAME. It is empty on Windows, which torch treats as unset."""
KILLED = -9
"""The exit code after SIGKILL, a name that Windows lacks when it collects the tests."""


def needs_linux(feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not IS_LINUX, reason=f"needs Linux: {feature}")


def needs_torch(release: str, feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(torch.__version__ < release, reason=f"needs torch {release}: {feature}")


def require_fork() -> None:
    """Skip the running test where processes cannot fork."""
    if not hasattr(os, "fork"):
        pytest.skip("needs fork")


def require_torchft() -> ModuleType:
    """Return ``torchft.coordination``, or skip the running test if torchft is not installed."""
    reason = "needs torchft, which has no release for Python 3.14 or newer" if sys.version_info >= (3, 14) else None
    return pytest.importorskip("torchft.coordination", reason=reason)


def can_shape_links() -> bool:
    if not (IS_LINUX and all(map(shutil.which, ("ip", "tc", "unshare")))):
        return False
    return not subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode


needs_proc = needs_linux("/proc")
needs_shared_memory = needs_linux("shared memory by memfd_create")
needs_loopback_aliases = needs_linux("loopback addresses beside 127.0.0.1")
needs_gloo_tcp = needs_linux("gloo's TCP transport; elsewhere groups use sockets")
needs_posix = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX signals and tools")
needs_hash_store = pytest.mark.skipif(not hasattr(dist, "HashStore"), reason="needs torch's HashStore")
needs_torchscript = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no torch.jit.script")
needs_root = pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="needs root")
needs_namespaces = pytest.mark.skipif(not can_shape_links(), reason="needs root on Linux, with ip, tc and unshare")
