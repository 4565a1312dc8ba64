"""A rank that runs the real scheduler and stages, one request at a time, beside a backward pass of its own."""

import random
from collections import deque

from ptcollect.engine.call.arrivals import Arrivals
from ptcollect.engine.call.caller import Caller
from ptcollect.engine.call.loss_scale import read_options
from ptcollect.engine.call.order import Order, choose_order
from ptcollect.engine.call.phases import CallSteps
from ptcollect.engine.call.scheduler import drive
from ptcollect.engine.call.usage import CHANGED, Prediction, Usage, UsageHistory
from ptcollect.engine.simulation.network import members
from ptcollect.foundation.leaves.gradients import run_deferred
from ptcollect.stages.comm.requests import Arrival
from ptcollect.stages.comm.residual import ResidualReuse

CALLERS = ("direct call", "DDP hook", "gradient hooks", "early call of HSDP")


class RecordingArrivals(Arrivals):
    """Records the order in which the call takes its buckets."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.taken = []

    def take(self, paths):
        self.taken.append(list(paths))
        return super().take(self.taken[-1])


class AwaitedGradients:
    """A posted `Arrival`."""

    def __init__(self, request):
        self.request = request

    @property
    def is_done(self):
        return self.request.arrivals.there(self.request.paths)

    def result(self):
        return None

    def __str__(self):
        return f"the gradients {self.request.paths}"


class VirtualRank:
    """One rank of a program. Like a real one, it keeps its endpoint and its state between calls."""

    def __init__(self, rank, cluster, network, pipeline, templates, caller):
        self.rank, self.network, self.pipeline, self.templates, self.caller = rank, network, pipeline, templates, caller
        self.groups = {axis: members(cluster.shape, rank, axis) for axis in cluster.shape}
        self.endpoint = cluster.make_endpoint(rank, f"rank {rank}", templates)
        self.state = pipeline.init(templates)
        self.reuse = ResidualReuse()
        self.random = random.Random(rank)

    def begin_call(self, gradients, backward_order, options, *, is_certain, changes_late=False):
        """Start a call as the adapters do. Backward will produce the `gradients` in `backward_order`.

        With `changes_late`, backward reports at its end that a gradient has changed since its delivery.
        """
        self.changes_late = changes_late
        self.gradients, self.undelivered = gradients, deque()
        self.order, self.arrivals, tree = Order.OLDEST_FIRST, None, gradients
        if self.caller != "direct call":
            self.undelivered.extend(path for path in backward_order if gradients[path] is not None)
            self.undelivered.append(None)  # the end of the pass
            self.arrivals = RecordingArrivals(self.templates, Usage(frozenset(self.templates)), certain=is_certain)
            self.arrivals.reuse = self.reuse if self.caller == "DDP hook" else None
            self.arrivals.doubts = set() if self.caller == "early call of HSDP" else None
            self.arrivals.prediction = self.predict_usage()
            self.expect_changes()
            is_inline = self.network.transport == "nccl"
            self.order = Order.TRANSFERS_FIRST if is_inline else choose_order(self.pipeline, self.endpoint)
            tree = self.templates
        options = read_options(self.pipeline, options | {"donate": is_certain})
        caller = Caller(defers_writes=self.caller in ("gradient hooks", "early call of HSDP"))
        call = CallSteps(self.pipeline, self.state, self.endpoint, options, caller, self.arrivals)
        self.steps = drive(call.run(tree), self.post, self.order)
        self.awaited, self.result = None, None
        self.seen_news = 0

    def predict_usage(self):
        """Return the gradients of the running pass, sometimes without one, as under a reentrant checkpoint."""
        used = frozenset(path for path in self.undelivered if path is not None)
        if used and self.random.random() < 0.2:
            used -= {self.random.choice(sorted(used))}
        return Prediction(used, frozenset(self.templates) - used if self.caller == "gradient hooks" else frozenset())

    def expect_changes(self):
        """Make the next call use its predictions, which a real program does only after several steps."""
        for order in self.endpoint.launch_orders.values():
            order.history = UsageHistory(is_first=False, since_change=0)

    def post(self, request, task):
        if isinstance(request, Arrival):
            return AwaitedGradients(request)
        group = self.groups.get(request.about.axis) or next(iter(self.groups.values()))
        return self.network.post(self.rank, group, request, task)

    def produce_gradient(self):
        """Run backward up to its next gradient, or to its end."""
        path = self.undelivered.popleft()
        if path is None:
            if self.changes_late:
                self.arrivals.doubts.add(CHANGED)
            self.arrivals.finish()
        else:
            self.arrivals.deliver_one(path, self.gradients[path])

    @property
    def can_resume(self):
        if self.result is not None:
            return False
        return self.awaited is None or self.awaited.is_done or self.is_woken

    @property
    def is_woken(self):
        """Whether backward has interrupted a wait for a transfer; see `Driver._wait_during_backward`."""
        is_interruptible = self.order is Order.BY_TAG and not isinstance(self.awaited, AwaitedGradients)
        return is_interruptible and self.arrivals._news > self.seen_news

    def resume(self):
        """Run the call up to its next wait, or to its end."""
        has_waited = None if self.awaited is None else self.awaited.is_done
        if has_waited is False:
            self.seen_news = self.arrivals._news
        try:
            self.awaited = self.steps.send(has_waited)
        except StopIteration as end:
            self.result = end.value.tree
            if not self.must_repeat:
                run_deferred(end.value.writes)
                self.reuse.end_step()
                self.state = end.value.state

    def describe_wait(self):
        return str(self.awaited)

    def close(self):
        self.steps.close()

    @property
    def must_repeat(self):
        return self.arrivals is not None and bool(self.arrivals.usage.doubts)
