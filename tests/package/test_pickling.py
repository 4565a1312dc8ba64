"""Test that newly written pickles refer only to public import paths."""

import io
import pickle
import pickletools

import pytest

import ptcollect as pc
from tests.foundation.state.fixtures import write
from tests.support.codec_table import CODECS

VALUES = [
    *map(write.build, write.PICKLED),
    *CODECS,
    *(getattr(pc.recipes, name)() for name in pc.recipes.__all__),
    *(make() for make in (*pc.Codec.known.values(), *pc.topologies.Topology.known.values())),
    pc.chain(),
    pc.clip_by_global_norm(1.0, axis="pipe", parts="experts.*"),
]


class PublicUnpickler(pickle.Unpickler):
    def find_class(self, module, name):
        assert not module.startswith("ptcollect"), f"{module}.{name} is not a public path"
        return super().find_class(module, name)


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_a_pickle_names_public_paths_only(value):
    data = pickle.dumps(value)
    loaded = PublicUnpickler(io.BytesIO(data)).load()
    assert (loaded, repr(loaded)) == (value, repr(value))
    paths = [text for _, text, _ in pickletools.genops(data) if str(text).startswith("ptcollect:")]
    assert {path.partition(":")[2].split(".")[0] for path in paths} <= set(pc.__all__)


def test_removed_class_in_hooks_pickled_by_release_0_5_loads_as_none():
    assert pickle.loads(b"cptcollect.adapters.watch.empty_passes\nEmptyPassCheck\n(tR.") is None
