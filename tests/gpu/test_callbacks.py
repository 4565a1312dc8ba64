"""Tests the callbacks of a pipeline call that runs in side streams."""

from unittest import mock

from ptcollect.engine.distributed import streams


def test_a_callback_runs_even_if_the_device_has_failed(monkeypatch):
    monkeypatch.setattr(streams, "record_event", mock.Mock())
    monkeypatch.setattr(streams, "select_device", mock.Mock(side_effect=RuntimeError("CUDA error")))
    future, ended = streams.StreamFuture([mock.Mock()]), []
    future.add_done_callback(ended.append)
    future.set_exception(RuntimeError("CUDA error"))
    assert ended == [future]
