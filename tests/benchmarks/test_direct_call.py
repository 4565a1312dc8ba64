"""The verdict and the advice of the benchmark `direct_call`, which need no MPI."""

import shutil

import pytest

from benchmarks.sync import direct_call


@pytest.mark.parametrize(("seconds", "is_met"), [(0.002, True), (0.003, False)])
def test_a_bound_compares_the_pipeline_with_its_peer(seconds, is_met):
    samples = {"40 KB": {"dense": [seconds], "sqrt8": [0.004], "MPICH": [0.0001], "gloo": [0.001]}}
    assert [bound.is_met for bound in direct_call.list_bounds(samples)] == [is_met]
    assert "40.00" in direct_call.format_calls(samples)  # a ratio without a bound is shown too


def test_the_benchmark_says_how_to_install_mpi(monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    with pytest.raises(SystemExit, match="pip install mpich mpi4py"):
        direct_call.find_mpiexec()
