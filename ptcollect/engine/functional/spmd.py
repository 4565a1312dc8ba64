"""`spmd`: runs a per-rank function on several local processes that share a gloo process group."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import io
import math
import multiprocessing
import os
import pickle
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh

from ptcollect.engine.distributed import engine
from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.torch_internals.accelerator import is_in_bad_fork
from ptcollect.foundation.value import positive, whole_number

P = ParamSpec("P")
R = TypeVar("R")

MAX_RANKS = 256
_BAD_FORK = 2  # an exit code of the probe
_POLL_SECONDS = 0.2
_GRACE_SECONDS = 5.0
"""How long to wait for the error of a rank that its peers have reported lost."""


def spmd(
    fn: Callable[P, R], ranks: int, *, timeout: float | None = 60.0, axes: Mapping[str, int] | None = None
) -> Callable[P, list[R]]:
    """Run a per-rank function on local processes, from a script or a notebook.

    Each process has one thread, a default gloo group on loopback, and ``RANK``, ``LOCAL_RANK`` and ``WORLD_SIZE`` set.
    All start from a copy of the arguments and of torch's CPU random state. No process outlives the call.

    Processes are forked. Where that cannot work (outside Linux, after an accelerator has been used, or in a process
    that is a rank itself) they are spawned: then `fn` and its arguments must pickle, which for closures and notebook
    functions needs cloudpickle, and a script needs ``if __name__ == "__main__":``. After ``torch.cuda.is_available()``
    they are spawned if both hold, because optimizers then fail in a fork.

    Args:
        fn: the per-rank function; its result must be picklable.
        ranks: the number of processes, from 1 to 256.
        timeout: seconds for the whole run; None: no limit.
        axes: the dims of a mesh and their sizes, as for `vmap`. `fn` runs inside ``with mesh:``, so a call that names
            an axis needs no ``group=``.

    Returns:
        A function that takes the arguments of `fn` and returns each rank's result, in rank order.

    Raises:
        ValueError: the sizes of `axes` do not multiply to `ranks`.
        Exception: the exception that a rank raised, with that rank's traceback as its cause.
        PeerLostError: a rank's process died.
        TimeoutError: some ranks had not returned in time; the message names them.

    >>> import torch, torch.distributed as dist, ptcollect as pc
    >>> def average_ranks():
    ...     return pc.ring_reduce()(torch.tensor(float(dist.get_rank())))
    >>> pc.spmd(average_ranks, 2)()
    [tensor(0.5000), tensor(0.5000)]
    """
    if not callable(fn):
        raise TypeError(f"spmd(fn, ranks): expected a function first, got {type(fn).__name__}")
    if whole_number("spmd(ranks)", ranks) > MAX_RANKS:
        raise ValueError(f"spmd(ranks): expected at most {MAX_RANKS} processes, got {ranks}; use pc.vmap for more")
    seconds = float("inf") if timeout is None else positive("spmd(timeout=...)", timeout)
    sizes = {name: whole_number(f"spmd(axes={{{name!r}: ...}})", size) for name, size in (axes or {}).items()}
    if sizes and math.prod(sizes.values()) != ranks:
        raise ValueError(f"spmd: axes {sizes} require {math.prod(sizes.values())} ranks, got {ranks}")

    def run_on_all(*args: P.args, **kwargs: P.kwargs) -> list[R]:
        # A fork inherits the last two, and a spawned rank must not differ from it.
        settings = torch.get_rng_state(), torch.get_default_dtype(), torch.is_grad_enabled()
        job: Any = functools.partial(fn, *args, **kwargs), sizes, *settings
        obstacle = _find_fork_obstacle(job)
        context = multiprocessing.get_context("spawn" if obstacle else "fork")
        job = _pickle_job(job, obstacle) if obstacle else job
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
            workers = []
            for rank in range(ranks):
                receiver, sender = context.Pipe(duplex=False)
                cleanup.enter_context(receiver)
                with sender:
                    process = _start(context, _serve, job, rank, ranks, Path(folder, "store"), sender)
                cleanup.callback(_stop, process)
                workers.append(_Worker(rank, process, receiver))
            return _collect(workers, seconds)

    return run_on_all


class RankTraceback(Exception):  # noqa: N818  (it is shown as a cause, and never raised)
    """The traceback of an exception on a rank."""


@dataclass(frozen=True)
class _Worker:
    rank: int
    process: Any
    receiver: Connection

    def receive(self) -> Any:
        """Return the rank's result, or raise its exception."""
        try:
            if not self.receiver.poll():
                raise EOFError
            trace, value = pickle.loads(self.receiver.recv_bytes())
        except (EOFError, OSError):
            self.process.join(_GRACE_SECONDS)
            raise _DeadRankError(f"spmd: rank {self.rank} died with exit code {self.process.exitcode}") from None
        if trace:
            raise value from RankTraceback(f"on rank {self.rank}\n{trace}")
        return value


class _DeadRankError(Exception):
    pass


def _collect(workers: Sequence[_Worker], seconds: float) -> list[Any]:
    deadline, waiting, results = time.monotonic() + seconds, list(workers), {}
    errors: list[Exception] = []
    while waiting and time.monotonic() < deadline:
        ready = wait([worker.receiver for worker in waiting], _POLL_SECONDS)
        for worker in [each for each in waiting if each.receiver in ready or not each.process.is_alive()]:
            waiting.remove(worker)
            try:
                results[worker.rank] = worker.receive()
            except _DeadRankError as error:
                raise PeerLostError(str(error), gone=True) from None
            except Exception as error:
                errors.append(error)
                # It may be the echo of another rank's error or death, which is the one to report.
                patience = _GRACE_SECONDS if isinstance(error, PeerLostError) else _POLL_SECONDS
                deadline = min(deadline, time.monotonic() + patience)
    if errors:
        raise min(errors, key=lambda error: isinstance(error, PeerLostError))
    if waiting:
        late = [worker.rank for worker in waiting]
        raise TimeoutError(
            f"spmd: ranks {late} had not returned after timeout={seconds:g} s; raise the timeout, or check that all "
            "ranks make the same calls"
        )
    return [results[rank] for rank in range(len(workers))]


def _find_fork_obstacle(job: Any) -> str:
    """Return the reason why the ranks must be spawned instead of forked, or "" to fork them."""
    if not sys.platform.startswith("linux"):
        return f"fork is not safe on {sys.platform}"
    if dist.is_initialized():
        return "this process has a process group"
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # torch's is untyped
        return "CUDA is initialized"
    probe = _start(multiprocessing.get_context("fork"), _probe_fork)
    try:
        probe.join(6 * _GRACE_SECONDS)
        if probe.exitcode == _BAD_FORK:  # a fork still runs any function that does not query the accelerator
            return "the accelerator's driver is initialized" if _can_spawn(job) else ""
        return "" if probe.exitcode == 0 else "autograd has started threads"
    finally:
        _stop(probe)


def _probe_fork() -> None:
    torch.set_num_threads(1)  # rebuilds torch's thread pool, which aborts if two threads do so at once after a fork
    # With an accelerator present, any backward pass starts threads after which autograd refuses to run in a fork.
    with contextlib.suppress(RuntimeError), torch.inference_mode(False):
        torch.autograd.backward(torch.ones((), device="cpu", requires_grad=True))
        os._exit(_BAD_FORK if is_in_bad_fork() else 0)  # optimizers query the accelerator, even for CPU parameters
    os._exit(1)


def _can_spawn(job: Any) -> bool:
    """Return whether `job` pickles, and whether a new process can import the script without running it again."""
    for frame, _ in traceback.walk_stack(None):
        is_script = frame.f_globals.get("__name__") == "__main__" and "__file__" in frame.f_globals
        if is_script and frame.f_code.co_name == "<module>" and "__main__" not in frame.f_code.co_consts:
            return False
    try:
        _pickle_job(job, "")
    except PipelineError:
        return False
    return True


def _pickle_job(job: Any, obstacle: str) -> bytes:
    pickler = importlib.import_module("cloudpickle") if importlib.util.find_spec("cloudpickle") else pickle
    try:
        is_interactive = not hasattr(sys.modules["__main__"], "__file__")
        if pickler is pickle and is_interactive and getattr(job[0].func, "__module__", "") == "__main__":
            raise pickle.PicklingError("it was defined interactively")
        return bytes(pickler.dumps(job))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise PipelineError(
            f"spmd cannot fork because {obstacle}, and cannot send the function and its arguments to new processes "
            f"({error}); define it at the top level of a module, or install cloudpickle"
        ) from error


def _start(context: Any, target: Callable[..., None], *args: Any) -> Any:
    process = context.Process(target=target, args=args)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # the child uses none of those threads
        process.start()
    return process


def _stop(process: Any) -> None:
    if hasattr(os, "killpg"):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # with its own children, such as the workers of a DataLoader
    process.kill()
    process.join()
    process.close()


def _serve(job: Any, rank: int, ranks: int, store: Path, sender: Connection) -> None:
    """Run `job` as one rank in a child process, and send its result or exception to the parent.

    The process then stays alive until the parent ends it, because peers may still be reading its messages.
    """
    if hasattr(os, "setpgid"):
        os.setpgid(0, 0)
    watchdog = threading.Thread(target=_exit_with_parent, daemon=True)
    watchdog.start()
    try:
        torch.set_num_threads(1)  # a fork would wait for the parent's OpenMP threads
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
        for _, name in socket.if_nameindex():
            if name in ("lo", "lo0"):
                os.environ["GLOO_SOCKET_IFNAME"] = name
        function, sizes, random_state, default_dtype, has_grad = pickle.loads(job) if isinstance(job, bytes) else job
        torch.set_rng_state(random_state)
        torch.set_default_dtype(default_dtype)
        torch.set_grad_enabled(has_grad)
        # Not a file:// URL, because torch does not decode the characters that a URL escapes.
        file_store = dist.FileStore(os.fsencode(store), ranks)  # type: ignore[attr-defined, arg-type]
        file_store.set_timeout(dist.constants.default_pg_timeout)  # as torch does for a URL
        dist.init_process_group("gloo", store=file_store, rank=rank, world_size=ranks)
        mesh = init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes)) if sizes else None
        with mesh or contextlib.nullcontext():
            answer = dump_tensors(("", function()))  # by value: shared memory would end with this process
        engine._end_all()  # as at a normal exit: a peer that still waits for this rank gets an error
    except BaseException as error:
        answer = _pickle_error(error)
    sys.stdout.flush()
    sys.stderr.flush()
    sender.send_bytes(answer)
    watchdog.join()


def _pickle_error(error: BaseException) -> bytes:
    trace = "".join(traceback.format_exception(error))
    with contextlib.suppress(Exception):
        answer = pickle.dumps((trace, error))
        if isinstance(pickle.loads(answer)[1], Exception):  # SystemExit must not end the caller
            return answer
    return pickle.dumps((trace, RuntimeError(repr(error))))


def _exit_with_parent() -> None:
    parent, first_parent_id = multiprocessing.parent_process(), os.getppid()
    while parent is not None and parent.is_alive() and os.getppid() == first_parent_id:
        time.sleep(_POLL_SECONDS)
    if hasattr(os, "killpg"):
        os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)


# Pickles tensors so that views of one storage still share it when loaded.
#
# Plain pickle would write a copy of the whole storage for each view.


def dump_tensors(value: Any) -> bytes:
    """Pickle `value`, writing each shared tensor storage only once. ``pickle.loads`` reads the result."""
    file = io.BytesIO()
    _Pickler(file).dump(value)
    return file.getvalue()


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self._storages: dict[tuple[torch.device, int, int], Tensor] = {}  # pickle writes one object only once

    def reducer_override(self, x: Any) -> Any:
        if type(x) is not Tensor or x.layout is not torch.strided:
            return NotImplemented
        is_plain = not (x.is_quantized or x.is_nested or vars(x))
        if not is_plain or x.is_meta or x.is_conj() or x.is_neg():
            return NotImplemented
        storage = x.untyped_storage()
        whole = torch.empty(0, dtype=torch.uint8, device=x.device).set_(storage)
        whole = self._storages.setdefault((x.device, storage.data_ptr(), storage.nbytes()), whole)
        if whole is x:
            return NotImplemented
        return _rebuild_view, (whole, x.dtype, x.storage_offset(), x.shape, x.stride(), x.requires_grad)


def _rebuild_view(
    whole: Tensor, dtype: torch.dtype, offset: int, shape: torch.Size, stride: tuple[int, ...], requires_grad: bool
) -> Tensor:
    view = torch.empty(0, dtype=dtype, device=whole.device).set_(whole.untyped_storage(), offset, shape, stride)
    return view.requires_grad_(requires_grad)
