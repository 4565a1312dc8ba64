"""Tests that pickling a handle warns that its state is lost, and that copying an attached model does not warn."""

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


def test_pickling_a_handle_warns_but_pickling_its_state_dict_does_not():
    model = nn.Linear(2, 2)
    handle = pc.attach("int8", model)
    for checkpoint in (handle, {"sync": handle}, {"model": model, "sync": handle}):
        with pytest.warns(UserWarning, match=LOST) as caught:
            save_and_load(checkpoint)
        assert [each.filename for each in caught] == [__file__]
    handle.load_state_dict(save_and_load({"model": model, "sync": handle.state_dict()})["sync"])


@pytest.mark.parametrize("make_copy", COPIES)
def test_copying_an_attached_model_does_not_warn(make_copy):
    model = nn.Linear(2, 2)
    pc.attach("int8", model)
    pc.attach("int8", make_copy(model))  # it would refuse a copy that is attached already


def test_a_model_that_holds_its_handle_is_copied_without_it():
    model = nn.Linear(2, 2)
    model.sync = pc.attach("int8", model)
    assert copy.deepcopy(model).sync is None
    with pytest.warns(UserWarning, match=LOST):
        assert save_and_load(model).sync is None
