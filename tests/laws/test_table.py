"""Check that every public stage and codec appears in the tables that parametrize the invariant tests."""

from __future__ import annotations

import re
import sys
import types
from typing import Any

import ptcollect as pc
from tests.laws.runs import MEANS
from tests.support import codec_table
from tests.support.tables import PIPELINES, PLAIN_MEANS, STATEFUL


def stages(module: types.ModuleType, kinds: tuple[type, ...]) -> list[str]:
    """Return the public names of `module` that are subclasses of `kinds`, or factories that return such a type."""
    found = []
    for name in module.__all__:
        value = getattr(module, name)
        if isinstance(value, type):
            made: tuple[Any, ...] = (value,) if value not in kinds else ()
        elif isinstance(value, type(pc.ring_reduce)):
            made = (pc.Pipeline,)
        elif isinstance(value, types.FunctionType):
            kind_names = re.split(r"\s*\|\s*", value.__annotations__.get("return", ""))
            made = tuple(vars(sys.modules[value.__module__]).get(kind) for kind in kind_names)
        else:
            continue
        if any(isinstance(kind, type) and issubclass(kind, kinds) for kind in made):
            found.append(name)
    return found


def test_every_public_stage_is_covered_by_the_invariant_tests():
    table = "\n".join(row.id for row in PIPELINES + STATEFUL)
    names = stages(pc, (pc.Pipeline, pc.Transform))
    assert {"ring_reduce", "broadcast", "bucketize", "compress", "chain", "stateless", "scale"} <= set(names)
    missing = [name for name in names if not re.search(rf"\b{name}\(", table)]
    assert not missing, f"append rows with {missing} to PIPELINES or STATEFUL in tests/support/tables.py"


def test_every_public_codec_is_covered_by_the_invariant_tests():
    table = "\n".join(row.id for row in PIPELINES)
    names = [name for name in stages(pc.codecs, (pc.Codec,)) if name not in ("by_name", "BlockCodec")]
    assert {"bf16", "fp16"} <= set(names)
    table += repr(codec_table.CODECS)  # codecs that lose much have a table, and laws, of their own
    missing = [name for name in names if not re.search(rf'\b{name}\(|"{name}"', table)]
    assert not missing, f"append rows with {missing} to SIZES in tests/support/codec_table.py"


def test_a_changed_declaration_does_not_drop_a_mean_from_the_derived_lists():
    explicit = {pc.ring_reduce(), pc.all_to_all_avg(), pc.all_gather_avg()}
    assert {*explicit, pc.all_reduce(), pc.average()} <= set(MEANS)
    assert {*explicit, pc.auto_reduce()} <= set(codec_table.REDUCERS)
    assert set(PLAIN_MEANS) == {*MEANS, *codec_table.REDUCERS}
