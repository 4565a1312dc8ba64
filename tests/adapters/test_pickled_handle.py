"""A handle in a checkpoint warns that it is not saved; one in a model is dropped quietly, as warnings are errors."""

import copy
import io
import pickle

import pytest
import torch
from torch import nn

import ptcollect as pc

LOST = r"pickled as None, without its state; save handle\.state_dict\(\)"


def save_and_load(value):
    torch.save(value, file := io.BytesIO())
    assert b"ptcollect." not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


COPIES = (save_and_load, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value)))


def test_a_handle_in_a_checkpoint_warns_and_its_state_dict_does_not():
    model = nn.Linear(2, 2)
    handle = pc.attach("int8", model)
    for checkpoint in (handle, {"sync": handle}, {"model": model, "sync": handle}):
        with pytest.warns(UserWarning, match=LOST) as caught:
            save_and_load(checkpoint)
        assert [each.filename for each in caught] == [__file__]
    handle.load_state_dict(save_and_load({"model": model, "sync": handle.state_dict()})["sync"])

    model.sync = handle
    with pytest.warns(UserWarning, match=LOST):
        save_and_load({"model": model.state_dict(), "sync": handle})


@pytest.mark.parametrize("make_copy", COPIES)
def test_a_model_that_holds_its_handle_is_copied_quietly(make_copy):
    outer = nn.ModuleDict({"first": nn.Linear(2, 2), "second": nn.Linear(2, 2)})
    outer.first.sync = pc.attach("int8", outer.first)
    outer.handles = [pc.attach("int8", outer.second)]
    twin = make_copy(outer)
    assert (twin.first.sync, twin.handles) == (None, [None])

    pc.attach("int8", twin)
    make_copy(twin)
    outer.first.sync.remove()
    assert make_copy(outer.first).sync is None
