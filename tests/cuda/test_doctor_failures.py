"""`doctor` on two nodes of two GPUs finds a failure in each communicator and each kernel that "sqrt8" uses."""

import contextlib
import io
import os
import sys
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.__main__ import main
from ptcollect.engine.distributed.transports.nccl import StreamOrderedTransport
from ptcollect.foundation.torch_internals import groups
from ptcollect.kernels import gpu, self_check
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.training import wrap_model
from tests.gpu.devices import allow_aborts, needs_standins

pytest.importorskip("typer")

GRAPH_ERROR = "XML Import Channel : dev 1 not found."
INSIDE, BETWEEN = [[0, 1], [2, 3]], [[0, 2], [1, 3]]
SUBSET = 7  # the position of that argument of `connect_device`


def fail_communicators(subsets, cause):
    connect = groups.connect_device

    def connect_or_fail(*args):
        if args[SUBSET] not in subsets:
            return connect(*args)
        # `patch.dict` would clear the whole environment when it ends, while other threads read it.
        os.environ["STANDIN_FAIL_INIT"] = cause
        try:
            return connect(*args)
        finally:
            os.environ.pop("STANDIN_FAIL_INIT", None)

    return mock.patch.object(groups, "connect_device", connect_or_fail)


def fail_beside_slow_communicator(rank):
    """Fail one pair's communicator. The other pair's first rank gives up before it has told its peer NCCL's id."""
    connect = groups.connect_device

    def connect_late(*args):
        if rank == 1 and args[SUBSET] in BETWEEN:
            time.sleep(3)
        return connect(*args)

    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(groups, "connect_device", connect_late))
    stack.enter_context(fail_communicators(BETWEEN[:1], "planted"))
    return stack


def fail_collective(name):
    start = StreamOrderedTransport.start_collective

    def start_or_fail(transport, kind, *args):
        if name in str(kind).lower():
            raise dist.DistBackendError("NCCL error: unhandled cuda error")
        return start(transport, kind, *args)

    return mock.patch.object(StreamOrderedTransport, "start_collective", start_or_fail)


def fail_kernel(rank, name, error):
    """On rank 3, let the kernel `name` of sqrt8 raise `error`, or without one, write nothing."""
    function = "sum_packets" if name == "sum" else "launch_hop"
    launch = getattr(gpu, function)

    def launch_or_fail(form_or_plan, *args):
        form = form_or_plan if name == "sum" else form_or_plan.form
        is_chosen = name == "sum" or (args[1] is not None) == (name == "encode")
        if rank != 3 or form.bits != 8 or not is_chosen:
            launch(form_or_plan, *args)
        elif error:
            raise error

    return mock.patch.object(gpu, function, launch_or_fail)


def break_checked_kernel(rank):
    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(self_check, "_compare", return_value=True))
    stack.enter_context(fail_kernel(rank, "decode", None))
    return stack


FAILURES = {
    "inside": (lambda _: fail_communicators(INSIDE, "planted"), "planted", "NCCL_DEBUG"),
    "between": (lambda _: fail_communicators(BETWEEN, GRAPH_ERROR), GRAPH_ERROR, "NCCL_GRAPH_FILE fits only"),
    "one pair": (lambda _: fail_communicators(BETWEEN[1:], "planted"), "planted", "NCCL_DEBUG"),
    "slow pair": (fail_beside_slow_communicator, "planted", "NCCL_DEBUG"),
    "reduce-scatter": (lambda _: fail_collective("scatter"), "unhandled cuda error", "NCCL_DEBUG=WARN"),
    "all-to-all": (lambda _: fail_collective("to_all"), "unhandled cuda error", "NCCL_DEBUG=WARN"),
    "all-gather": (lambda _: fail_collective("gather"), "unhandled cuda error", "NCCL_DEBUG=WARN"),
    "wrong mean": (break_checked_kernel, "rank 3: AssertionError", "PTCOLLECT_KERNELS=0"),
}
FALLBACKS = {
    "encode": (RuntimeError("ptxas fatal"), "supports this GPU"),
    "sum": (OSError("Stale file handle"), "TRITON_CACHE_DIR"),
    "decode": (None, "please report this"),
}


def run_doctor():
    os.environ["LOCAL_RANK"] = os.environ["RANK"]  # the nodes share one machine's GPUs
    sys.argv = ["ptcollect", "doctor", "--timeout", "60"]
    with contextlib.redirect_stdout(io.StringIO()) as printed, pytest.raises(SystemExit, match=r"^[01]$") as end:
        main()
    return end.value.code, " ".join(printed.getvalue().split())


def run_with_failure(rank, n, case):
    allow_aborts()
    with FAILURES[case][0](rank):
        return run_doctor()


# Over sockets, torch's watchdog can end a rank before it has reported a failure of NCCL.
WITHOUT_SOCKETS = needs_standins("NCCL without sockets")


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case == "wrong mean" else WITHOUT_SOCKETS) for case in FAILURES]
)
def test_doctor_fails_with_the_cause_and_the_fix(case):
    environment = {} if case == "wrong mean" else EAGER
    results = run_on_gpus(4, run_with_failure, backend=None, nodes=2, environment=environment, case=case)
    (_, printed), (_, cause, fix) = results[0], FAILURES[case]
    assert [code for code, _ in results] == [1] * 4
    assert "ready to train" not in printed
    assert "sqrt8 FAILED" in printed
    assert cause in printed
    assert fix in printed.partition("what to do")[2]


def run_with_fallback(rank, n, kernel):
    with fail_kernel(rank, kernel, FALLBACKS[kernel][0]):
        return run_doctor()


@pytest.mark.parametrize("kernel", FALLBACKS)
def test_doctor_names_the_rank_whose_kernel_falls_back(kernel):
    code, printed = run_on_gpus(4, run_with_fallback, backend=None, nodes=2, kernel=kernel)[0]
    assert code == 0
    assert "kernels warning rank 3 used slower eager code" in printed
    assert FALLBACKS[kernel][1] in printed
    assert "the mean is correct" in printed


def list_resources(rank, n, is_doctor):
    """Return the communicators, the collectives and the kernels that `doctor` or training uses."""
    start = StreamOrderedTransport.start_collective
    with (
        mock.patch.object(groups, "connect_device", wraps=groups.connect_device) as connect,
        mock.patch.object(StreamOrderedTransport, "start_collective", autospec=True, side_effect=start) as collective,
    ):
        if is_doctor:
            assert "kernels warning" not in run_doctor()[1]
        else:
            model = wrap_model("ddp", torch.nn.Linear(256, 128))  # a much smaller model would get shorter blocks
            pc.attach("sqrt8", model)
            for _ in range(2):
                model(torch.full((1, 256), rank + 1.0, device="cuda")).sum().backward()
            torch.cuda.synchronize()
    communicators = {str(call.args[SUBSET]) for call in connect.call_args_list}
    collectives = {str(call.args[1]) for call in collective.call_args_list}
    return communicators | collectives | {str(kernel) for _, kernel in self_check.verdicts}


def test_doctor_uses_the_communicators_collectives_and_kernels_of_training():
    checked = run_on_gpus(4, list_resources, backend=None, nodes=2, is_doctor=True)
    trained = run_on_gpus(4, list_resources, nodes=2, is_doctor=False)
    assert [needed - used for needed, used in zip(trained, checked, strict=True)] == [set()] * 4
