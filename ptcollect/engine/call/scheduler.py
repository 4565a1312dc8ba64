"""Schedules one rank's coroutines, and determines the order in which their communication requests are posted.

`drive` is a generator, so it uses neither sockets nor clocks. It posts requests through the given `post` and yields the
handle to wait for. The order in which requests are posted therefore depends only on the program, never on timing. NCCL
requires this, and gloo hides violations until it deadlocks.

It waits for the oldest request, unless some have a `Level`. The next bucket or piece then starts when no sum within the
node is in flight and at most one is between the nodes, or when the bytes on both links are too few to hide the latency.

The one exception is `Order.BY_TAG`: a task that waits for backward does not block other tasks, so ranks may run tasks
in different orders. That has three conditions: messages are matched by tag, a waiting rank still posts the requests
that become ready, and all requests of those tasks have the same peers. Suppose that a rank waits for a request that a
peer has not posted. The rank has posted it because earlier requests with that peer had ended, so the peer had posted
those. The peer waits for one of them or an older one, so each wait in a chain is for an older request than the last,
and the chain cannot be a cycle.
"""

from __future__ import annotations

import functools
import operator
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, cast

from ptcollect.engine.call.nested_calls import in_stage
from ptcollect.engine.call.order import Order
from ptcollect.errors import PipelineError
from ptcollect.stages.comm.requests import AllReduce, Arrival, Collective, Exchange, Fork, Level, Request
from ptcollect.stages.comm.window import MIN_SIZE, MIN_WINDOW, NODE_LIMIT, UNKNOWN_SIZE, UPLINK_SHARE


class Posted(Protocol):
    """The handle of a communication request that has been started."""

    def result(self) -> Any:
        """Return the request's result, or raise its error. It is called once, after the request has been waited for."""


@dataclass(eq=False)
class Task:
    """A coroutine that the scheduler runs: the whole pipeline call, or a concurrent subtask such as one bucket."""

    coroutine: Coroutine[Any, Any, Any]
    position: Position = ()
    tag: int = 0
    """Distinguishes the messages of concurrent tasks."""
    parent: _Join | None = None
    index: int = 0
    size: int = 0
    """The bytes that it takes of its fork's window."""
    round: int = 0
    """How many requests it has made in the present stage, for the present leaf."""
    request: Request[Any] | None = None
    """What it waits for, if that is not a fork."""
    join: _Join | None = None
    """What it waits for, if that is a fork."""
    level: Level | None = None
    """The link that `request` uses, in a hierarchical reduction."""
    may_overtake: bool = False
    """Whether timing decides when it runs: under `Order.BY_TAG`, a bucket that waits for backward, and its subtasks."""
    has_started: bool = False
    has_left_node: bool = False
    """Whether it has made a request between nodes, so that one within the node is its last."""
    closed: bool = False


@dataclass(eq=False)
class _Join:
    """Tracks the concurrent subtasks that a task has started, and collects their results for that task."""

    parent: Task
    waiting: deque[Task]
    results: list[Any]
    room: int
    """The bytes of the window that no running child takes."""
    running: list[Task] = field(default_factory=list)


class _InFlight:
    """The posted requests of hierarchical reductions, by their phase. Each list holds indices, oldest first."""

    def __init__(self, posted: Iterable[tuple[Posted, Task]]) -> None:
        self.arrivals: list[int] = []
        """The waits for backward."""
        self.sums: list[int] = []
        """The reduce-scatters within the node, with which a bucket begins."""
        self.between: list[int] = []
        """The transfers between the nodes."""
        self.gathers: list[int] = []
        """The all-gathers within the node, with which a bucket ends."""
        self.bytes_within = self.bytes_between = 0
        self.flat: int | None = None
        """The oldest transfer, if it has no level. The lists are then incomplete."""
        for i, (_, task) in enumerate(posted):
            if task.level is Level.BETWEEN_NODES:
                self.between.append(i)
                self.bytes_between += task.size
            elif task.level is Level.WITHIN_NODE:
                phase = self.gathers if task.has_left_node else self.sums
                phase.append(i)
                self.bytes_within += task.size
            elif type(task.request) is Arrival:
                self.arrivals.append(i)
            elif i == len(self.arrivals):  # only waits for backward are older
                self.flat = i
                return


Post = Callable[[Request[Any], Task], Posted]
_get_position = operator.attrgetter("position")
_MANY_BUCKETS = 16


def drive(
    main: Coroutine[Any, Any, Any], post: Post, order: Order = Order.OLDEST_FIRST
) -> Generator[Posted, bool | None, Any]:
    """Return a generator that runs the coroutine `main`, and yields each posted handle that must be waited for next.

    The caller sends ``False`` to signal that gradients have arrived and that it has not finished waiting for the
    handle.

    Args:
        main: the program.
        post: makes a request and returns its handle.
        order: matters only where tasks wait for backward.

    Returns:
        The generator, whose value is what `main` returned.

    Raises:
        PipelineError: a coroutine awaited something that is not a request of `Comm`.
    """
    return _Scheduler(main, post, order).run()


class _Scheduler:
    def __init__(self, main: Coroutine[Any, Any, Any], post: Post, order: Order) -> None:
        self.main = Task(main)
        self.post = post
        self.order = order
        self.ready: list[tuple[Task, Any, BaseException | None]] = [(self.main, None, None)]  # a stack: depth first
        self.posted: deque[tuple[Posted, Task]] = deque()
        self.outcome: list[Any] = []
        self.window = MIN_WINDOW
        self.leveled = 0  # how many of the posted requests have a level
        self.held: list[Task] = []  # tasks that fit within the window, and have not started because a link is busy
        self.peers: tuple[set[int], set[int]] | None = None  # to and from which the tasks that may overtake send

    def run(self) -> Generator[Posted, bool | None, Any]:
        try:
            while True:
                # Post all that can be posted before waiting, so that tasks overlap and no peer is kept waiting.
                while self.ready:
                    task, answer, error = self.ready.pop()
                    if not task.has_started and (self.leveled or self.held):
                        self.held.append(task)
                    else:
                        self._advance(task, answer, error)
                    del answer, error
                if self.outcome:
                    return self.outcome[0]
                position = None
                if self.leveled:
                    position = self._choose_by_level()
                elif not self.held:
                    position = self._choose_next_wait()
                if position is None:
                    self._start_held_task()
                    continue
                handle, task = self.posted[position]
                if (yield handle) is False:  # leaves have arrived meanwhile, so another task may be next
                    continue
                del self.posted[position]
                self.leveled -= task.level is not None
                if task.closed:
                    continue  # a sibling task has failed, so the result of this finished transfer is not needed
                try:
                    answer = handle.result()
                except Exception as error:  # raised at the task's await, where it can clean up
                    self.ready.append((task, None, error))
                else:
                    self.ready.append((task, answer, None))
                    del answer
                del handle  # it holds what was sent, and the next bucket is about to be packed
        finally:
            self._close(self.main)

    def _choose_by_level(self) -> int | None:
        """Return the index in `posted` of the request to wait for next, or None to start a held task first."""
        flight = _InFlight(self.posted)
        if flight.flat is not None:  # the rule for two links says nothing about it, so it ends in its turn
            return flight.flat

        # A link has room while it is idle, or its bytes are too few to hide its latency. This order is the one for
        # streams, which run their transfers in turn, so that a second one would hide nothing.
        shares_latency = self.order is not Order.TRANSFERS_FIRST
        uplink_limit = self.window // UPLINK_SHARE if shares_latency else 0
        uplink_has_room = not flight.between or flight.bytes_between < uplink_limit
        node_has_room = shares_latency and flight.bytes_within < NODE_LIMIT
        if uplink_has_room and node_has_room:  # small buckets share their round trips
            if self.held:
                return None
            if flight.arrivals:
                return flight.arrivals[0]

        if flight.sums:  # an ended sum would feed the uplink, so wait for the uplink only if it is full
            within = flight.sums + flight.gathers  # they share a link, on which the oldest ends first
            return min(within if uplink_has_room else within + flight.between)
        is_single_transfer = len(flight.between) == 1
        if self.held and (uplink_has_room or is_single_transfer):  # the next sum then runs beside that transfer
            return None
        if flight.gathers:  # it ends a bucket, which frees its memory and its share of the window
            return flight.gathers[0]
        may_postpone = is_single_transfer and _may_wait_for_backward(self.posted[flight.between[0]][1])
        if flight.arrivals and (uplink_has_room or may_postpone):
            return flight.arrivals[0]
        return flight.between[0]

    def _start_held_task(self) -> None:
        task = min(self.held, key=_get_position)  # the pieces of a leaf come before the next bucket
        self.held.remove(task)
        self._advance(task, None, None)

    def _choose_next_wait(self) -> int:
        """Return the index in `posted` of the request to wait for next."""
        if self.order is Order.OLDEST_FIRST:
            return 0
        requests = [task.request for _, task in self.posted]
        for i, request in enumerate(requests):
            if self.order is Order.BY_TAG and isinstance(request, Arrival):
                if request.arrivals.there(request.paths):
                    return i
                if request.keeps_place:
                    break
        transfers = [i for i, request in enumerate(requests) if not isinstance(request, Arrival)]
        if self.order is Order.TRANSFERS_FIRST and len(transfers) == 1 < len(requests):
            (position,) = transfers
            oldest_arrival = 0 if position else 1
            may_overlap = not cast("Arrival", requests[oldest_arrival]).runs_alone
            if may_overlap and cast("Request[Any]", requests[position]).overlaps_next:
                return oldest_arrival
        return transfers[0] if transfers else 0

    def _advance(self, task: Task, answer: Any, error: BaseException | None) -> None:
        task.has_started = True
        token = in_stage.set(True)
        try:
            request = task.coroutine.send(answer) if error is None else task.coroutine.throw(error)
        except StopIteration as end:
            self._finish(task, end.value)
        except BaseException as failure:  # to the parent first: it may close what it opened
            self._fail(task, failure)
        else:
            self._dispatch(task, request)
        finally:
            in_stage.reset(token)

    def _dispatch(self, task: Task, request: Any) -> None:
        if isinstance(request, Fork):
            self._start(task, request)
        elif isinstance(request, (Exchange, Collective, AllReduce, Arrival)):
            try:
                self.posted.append((self._post_request(request, task), task))
            except Exception as error:
                self.ready.append((task, None, error))
        else:
            where = innermost_line(task.coroutine)
            misuse = PipelineError(
                f"{where} awaits {request!r}, which is not an operation of the reducer's comm argument; a reducer may "
                "await comm.exchange, comm.all_reduce, comm.fork and its own coroutines, but not asyncio or torch "
                "futures"
            )
            self.ready.append((task, None, misuse))

    def _post_request(self, request: Request[Any], task: Task) -> Posted:
        before, about = task.request, request.about
        same = before is not None and before.about.stage == about.stage and before.about.leaf == about.leaf
        task.request = request
        task.round = task.round + 1 if same else 1
        if type(request) is Arrival:
            task.may_overtake = self.order is Order.BY_TAG and task.parent is not None
        elif task.may_overtake:
            has_known_peers = type(request) is Exchange and ({*request.send}, {*request.receive}) == self.peers
            if not has_known_peers:
                self._check_request(request)
        posted = self.post(request, task)  # on real ranks, `GroupSet.post` in `engine/distributed/group_set.py`
        task.level = request.level
        if self.order is Order.BY_LEVEL and task.level is None and not isinstance(request, Arrival):
            task.level = Level.BETWEEN_NODES
        self.leveled += task.level is not None
        task.has_left_node |= task.level is Level.BETWEEN_NODES
        return posted

    def _check_request(self, request: Request[Any]) -> None:
        """Check the request of a task that may overtake against the conditions of `Order.BY_TAG`."""
        if isinstance(request, Exchange):
            peers = set(request.send), set(request.receive)
        elif isinstance(request, Collective):
            others = set(request.ranks) - {request.ranks[request.position]}
            peers = others, others
        else:
            raise PipelineError(  # all-reduces have no tags
                f"{request.about.stage} ({request.origin}): a stage that declares same_peers makes an all-reduce, "
                "which would sum different buckets if one overtook another during backward; remove same_peers"
            )
        if self.peers not in (None, peers):
            raise PipelineError(
                f"{request.about.stage} ({request.origin}): a stage that declares same_peers changes its peers within "
                "a call, which can deadlock during backward; remove same_peers"
            )
        self.peers = peers

    def _start(self, task: Task, fork: Fork) -> None:
        self.window, count = fork.window, len(fork.children)
        if not count:
            self.ready.append((task, [], None))
            return
        sizes, children = fork.sizes or [UNKNOWN_SIZE] * count, deque[Task]()
        for i, child in enumerate(fork.children):
            position = (*task.position, i)
            if compute_tag(position) >= TAG_LIMIT:  # it takes its parent's place, and therefore runs alone
                position = task.position
            size = max(sizes[i], MIN_SIZE)
            children.append(Task(child, position, compute_tag(position), None, i, size, may_overtake=task.may_overtake))
        task.join = _Join(task, children, [None] * count, fork.window)
        self._admit(task.join)

    def _admit(self, join: _Join) -> None:
        """Start as many queued subtasks of `join` as fit within the limit on bytes in flight.

        Two may always run at once, so that sending overlaps with encoding. With two levels, a third may be gathering.
        """
        first, waiting = len(self.ready), join.waiting
        minimum = 3 if self.leveled else 2
        while waiting and (waiting[0].size <= join.room or len(join.running) < minimum):
            if waiting[0].tag == join.parent.tag and join.running:
                return
            child = waiting.popleft()
            child.parent = join
            join.room -= child.size
            join.running.append(child)
            self.ready.insert(first, (child, None, None))  # the first child is on top of the stack

    def _finish(self, task: Task, value: Any) -> None:
        task.closed, task.request = True, None  # a request holds what was sent
        join = task.parent
        if join is None:
            self.outcome.append(value)
            return
        join.results[task.index] = value
        join.running.remove(task)
        join.room += task.size
        if join.waiting:
            self._admit(join)
        elif not join.running:
            join.parent.join = None
            self.ready.append((join.parent, join.results, None))

    def _fail(self, task: Task, failure: BaseException) -> None:
        task.closed = True
        join = task.parent
        if join is None:
            raise failure
        join.running.remove(task)
        parent = join.parent
        self._close_children(parent)
        self.ready = [entry for entry in self.ready if not entry[0].closed]
        self.held = [each for each in self.held if not each.closed]
        self.ready.append((parent, None, failure))

    def _close(self, task: Task) -> None:
        self._close_children(task)
        if not task.closed:
            task.closed = True
            task.coroutine.close()

    def _close_children(self, task: Task) -> None:
        join, task.join = task.join, None
        if join is not None:
            for child in (*join.running, *join.waiting):
                self._close(child)


def _may_wait_for_backward(sender: Task) -> bool:
    """Return whether the next bucket's gradients are waited for before `sender`, the only task between the nodes.

    That postpones the later transfers of `sender`, which can delay the step by half a bucket. It is faster only if
    there are none, or if many buckets gain from the overlap.
    """
    is_one_of_many = sender.parent is not None and len(sender.parent.results) >= _MANY_BUCKETS
    return is_one_of_many or cast("Request[Any]", sender.request).overlaps_next


def innermost_line(coroutine: Any) -> str:
    """Return ``file:line in function`` of the deepest frame outside asyncio in which `coroutine` is suspended."""
    while hasattr(getattr(coroutine, "cr_await", None), "cr_frame"):
        if "asyncio" in Path(coroutine.cr_await.cr_code.co_filename).parts:
            break
        coroutine = coroutine.cr_await
    frame = coroutine.cr_frame
    if frame is None:
        return f"{coroutine.cr_code.co_filename}:{coroutine.cr_code.co_firstlineno} in {coroutine.cr_code.co_name}"
    return f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"


# Message tags. A task's tag encodes its position in the tree of forks, so it cannot depend on timing.
#
# Tasks that may run at the same time have different tags. A later fork of the same task uses the tags of an earlier one
# again, which has ended by then; transports deliver the messages of one tag in order.
#
# Each `partition` takes one of seven octal digits, and the index of a bucket or piece one below 8, two below 64, and
# three below 512. Tasks whose tags do not fit run one at a time, which is slow on a long link. That takes, for example,
# a nested `partition` with more than 64 buckets and a leaf of more than 64 pieces.


Position = tuple[int, ...]
"""The index of each of a task's ancestors in its fork, outermost first, and then its own."""

TAG_LIMIT = 1 << 29
"""gloo's tags have 31 bits, of which its transport needs two. A position fits if its indices have 7 octal digits."""


@functools.lru_cache(maxsize=1 << 16)  # called for every bucket
def compute_tag(position: Position) -> int:
    """Return a number that differs for all positions. It does not depend on how many siblings a task has.

    The number has base 16, with the digits 1 to 16, so that no leading digit is lost. Each stands for one octal digit
    of an index: 1 to 8 for the last one of that index, and 9 to 16 for the others.

    >>> compute_tag(()), compute_tag((0,)), compute_tag((1,)), compute_tag((1, 0))
    (0, 1, 2, 33)
    """
    tag = 0
    for index in position:
        *leading_digits, last_digit = map(int, f"{index:o}")
        for digit in leading_digits:
            tag = 16 * tag + 9 + digit
        tag = 16 * tag + 1 + last_digit
    return tag
