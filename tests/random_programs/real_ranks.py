"""Runs a gradient program through an adapter on gloo ranks, and compares it with the oracle and with `simulate`."""

import copy
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.random_programs import simulated
from tests.random_programs.gradients import make_gradients, make_templates
from tests.random_programs.laws import check_purity, check_strides, have_same_bits
from tests.random_programs.options import DIRECT_CALLS, NOISY_CODECS, OPTIONS, draw_program, may_deadlock, set_up
from tests.random_programs.oracle import Oracle, find_peak, read_residuals
from tests.random_programs.pipelines import build_pipeline
from tests.support import ranks
from tests.support.nodes import launch_as

DDP_ADAPTERS = ("hook", "bare hook", "attach to DDP")
REAL_OPTIONS = OPTIONS | {
    "world": ("aa", "aa", "aa", "ab", "ab", "aaa", "aab", "aabb", "aabb", "abab"),
    "backend": ("gloo",),
    "step_count": (3,),  # the adapters learn the order of the gradients in the first step
    "missing": (None, "on some ranks", "on all ranks"),
    "check": ("every_step", "first", "off"),
    "adapter": ("call", "donate", "sync_grads", "overlap", "attach", *DDP_ADAPTERS),
    "shared_memory": (False, True),
    "micro_batches": (1, 1, 2),
    "bucket_view": (False, True),
    "ddp_bucket_mb": (25, 1e-3),
    "extra_pass": (False, True),
    "join": (False, True),
}
THEMES = (
    *("any", "overflow", "residuals", "residuals", "unused", "unused"),
    *("widening", "recipes", "custom transforms", "custom reducers", "routes", "join", "extra pass"),
    "custom codecs",
)


def draw(name):
    program = draw_program(name, REAL_OPTIONS, THEMES)
    if program.route == "server":  # it may deadlock, which real ranks notice only at their timeout
        program.route = "partition"
    if program.reducer == "leaders":
        program.reducer = "leaders in step"
    if may_deadlock(program):
        program.route = None
    return program


def check(program):
    runs = simulated.check(program)
    histories, residuals = zip(*ranks.run(program.world_size, run_rank, {"program": program}), strict=True)
    oracle = Oracle(program)
    is_noisy = program.codec in NOISY_CODECS  # in `simulate`, the ranks share one generator
    # Law 7. 16-bit leaves that a stage widens share buckets with the others only in a direct call.
    widens = (program.feedback and program.map) or "upcast" in (program.outer, program.inner)
    regroups = widens and len(program.dtypes) > 1 and program.adapter not in DIRECT_CALLS
    is_bitwise = program.adapter != "bare hook" and program.reducer != "native" and not (is_noisy or regroups)
    for index, step in enumerate(program.steps):
        results = [history[index] for history in histories]
        oracle.check_step(step, make_gradients(program, step), results)
        if is_bitwise and step.nan_rank is None:
            check_same_bits(results[0], runs[index].trees[0], f"step {index}")
    if is_noisy or regroups:
        return
    for rank, state in enumerate(runs[-1].states):
        check_same_bits(residuals[rank], read_residuals(state), f"the residual of rank {rank}")


def check_same_bits(real_tree, simulated_tree, subject):
    for path, leaf in real_tree.items():
        assert have_same_bits(leaf, simulated_tree[path]), f"{path}: {subject} differs from simulate"


def run_rank(rank, n, program):
    """Return this rank's results of each step, and its last residuals."""
    variables = {"GROUP_RANK": str(ord(program.world[rank])), ranks.SHARED_MEMORY: str(int(program.shared_memory))}
    with launch_as(variables), set_up(program):
        options = {"loss_scale": program.scale, "check": program.check}
        if program.axes:
            options["group"] = init_device_mesh("cpu", (2, 2), mesh_dim_names=tuple(program.axes))
        loop = DirectCalls if program.adapter in DIRECT_CALLS else Training
        job = loop(program, rank, options)
        history = [job.run_step(step) for step in program.steps]
        if program.has_theme("join"):
            return history, job.run_uneven_step()
        return history, read_residuals(job.finish())


class DirectCalls:
    def __init__(self, program, rank, options):
        self.program, self.rank = program, rank
        self.options = options | {"missing": "zeros", "donate": program.adapter == "donate"}
        self.pipeline = build_pipeline(program, rank)
        self.state = self.pipeline.init(make_templates(program))

    def run_step(self, step):
        inputs = make_gradients(self.program, step)[self.rank]
        weight = step.weights[self.rank] if step.weights else None
        results, self.state = self.pipeline.update(inputs, self.state, weight=weight, **self.options)
        if self.program.adapter == "call":
            check_purity(inputs, make_gradients(self.program, step)[self.rank], results)
        check_strides(self.program, results)
        return results

    def finish(self):
        return self.state


class Model(torch.nn.Module):
    """A module whose gradients are exactly the tree that `forward` gets."""

    def __init__(self, program):
        super().__init__()
        for path, template in make_templates(program).items():
            self.register_parameter(path, torch.nn.Parameter(template))

    def forward(self, tree):
        products = [getattr(self, path) * leaf.conj() for path, leaf in tree.items() if leaf is not None]
        return sum(product.real.sum().float() for product in products)


class Training:
    """One rank's training loop under the program's adapter."""

    def __init__(self, program, rank, options):
        self.program, self.rank, self.options = program, rank, options
        self.pipeline = build_pipeline(program, rank)
        self.model = Model(program)
        self.wrapper = self.wrap_in_ddp() if program.adapter in DDP_ADAPTERS else self.model
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.0)
        self.state = self.pipeline.init(self.model)  # only for `sync_grads`
        self.weight = None
        self.handle = self.install_adapter()

    def wrap_in_ddp(self):
        program = self.program
        return DistributedDataParallel(
            self.model,
            gradient_as_bucket_view=program.bucket_view,
            bucket_cap_mb=program.ddp_bucket_mb,
            find_unused_parameters=program.missing is not None or program.micro_batches > 1,
        )

    def install_adapter(self):
        adapter = self.program.adapter
        if adapter == "sync_grads":
            return None
        if adapter == "overlap":
            return pc.overlap(self.pipeline, self.model, **self.options)
        if adapter in ("hook", "bare hook"):
            hook = pc.as_ddp_hook(self.pipeline, self.wrapper if adapter == "hook" else None, **self.options)
            self.wrapper.register_comm_hook(None, hook)
            return hook
        weight = (lambda: self.weight) if self.program.weights else None
        return pc.attach(self.pipeline, self.wrapper, self.optimizer, weight=weight, **self.options)

    def no_sync(self):
        if self.program.adapter in ("hook", "bare hook"):
            return self.wrapper.no_sync()
        return nullcontext() if self.handle is None else self.handle.no_sync()

    def run_step(self, step):
        self.weight = step.weights[self.rank] if step.weights else None
        self.optimizer.zero_grad()
        tree = make_gradients(self.program, step)[self.rank]
        if self.program.extra_pass and self.program.adapter == "overlap" and step is self.program.steps[-1]:
            self.run_two_passes(tree)
        else:
            self.run_backward(tree)
        if self.program.adapter == "overlap":
            self.handle.wait()
        elif self.program.adapter == "sync_grads":
            self.state = pc.sync_grads(self.pipeline, self.model, self.state, weight=self.weight, **self.options)
        gradients = {path: parameter.grad for path, parameter in self.model.named_parameters()}
        check_strides(self.program, gradients)
        results = {path: None if gradient is None else gradient.clone() for path, gradient in gradients.items()}
        if all(result is None or result.isfinite().all() for result in results.values()):  # as a GradScaler does
            self.optimizer.step()
        return results

    def run_backward(self, tree):
        if self.program.micro_batches == 2:
            first_batch, tree = split_batch(tree)
            with self.no_sync():
                self.wrapper(first_batch).backward()
        self.wrapper(tree).backward()

    def run_two_passes(self, tree):
        """Run a pass through the first leaf, and an unexpected one through the others."""
        first, *others = [(path, leaf) for path, leaf in tree.items() if leaf is not None]
        self.wrapper(dict([first])).backward()
        if (job := self.handle._step.job) is not None:
            job.result()  # the speculative call must not see the second pass by luck
        if others:
            self.wrapper(dict(others)).backward()

    def run_uneven_step(self):
        """Let only the first rank take another step, and check law 6 over all ranks. Return the earlier residuals."""
        earlier = copy.deepcopy(read_residuals(self.handle.state))
        tree = make_gradients(self.program, self.program.steps[0])[0]
        self.optimizer.zero_grad()
        with self.wrapper.join():
            if self.rank == 0:
                self.wrapper(tree).backward()
        for path, residual in read_residuals(self.finish()).items():
            lost = (earlier[path] - residual).contiguous()
            if self.rank == 0:
                lost += tree[path] - self.program.world_size * getattr(self.model, path).grad
            dist.all_reduce(lost)
            assert find_peak(lost) <= 1e-4, f"{path}: error feedback lost {find_peak(lost):.3g} under join"
        return earlier

    def finish(self):
        """Remove the adapter, and return its last state."""
        if self.handle is None:
            return self.state
        state = self.handle.state
        if self.program.adapter not in ("hook", "bare hook"):
            self.handle.remove()
        return state


def split_batch(tree):
    """Return two trees that add up to `tree` without rounding. Only the first leaf is in both."""
    leaves = list(tree.items())
    return {"p0": torch.zeros_like(tree["p0"])} | dict(leaves[1::2]), dict(leaves[::2])
