"""Follows a gradient program in float64, and asserts that each step's results agree with it.

`tests/support/oracle.py` bounds single stages element by element. This oracle has one coarser bound for each leaf,
which also covers codecs, state, weights and a loss scale. All its values are flat, and divided by the loss scale.
"""

import math

import torch

from tests.random_programs.laws import check_agreement, check_shapes, has_float_mean
from tests.random_programs.options import CODEC_ERRORS, F16, INT, LONG_RUN, SMALL_TAIL, UNPADDED_REDUCERS
from tests.random_programs.pipelines import BETA, LEAKY


class Oracle:
    def __init__(self, program):
        self.program = program
        self.step_index = -1
        self.momenta = {}
        self.peaks = {}  # the largest term of each leaf's sum
        self.residuals = {}  # summed over the ranks
        self.has_moved = {}  # for each element, whether a result was other than zero

    def check_step(self, step, inputs, results, states=None):
        """Check the `results` of all ranks for their `inputs`, and the residuals if their `states` are given."""
        self.step_index += 1
        sent_paths = [path for path in self.program.leaves if any(tree[path] is not None for tree in inputs)]
        check_shapes(self.program, sent_paths, results)
        check_agreement(results)
        outputs = {path: self.unscale(path, results[0][path]) for path in sent_paths}
        residuals = self.sum_residuals(states)
        if sends_nan(step):
            self.check_nan(outputs, residuals)
            return
        totals = self.sum_inputs(step, inputs, sent_paths)
        self.check_values(totals, outputs)
        if self.program.after in (None, "scale"):  # other maps cannot be inverted
            self.check_conservation(totals, outputs, residuals)
        self.residuals = residuals
        if self.program.has_theme("long runs"):
            self.check_progress(outputs)

    @property
    def divisor(self):
        return 1 if self.program.reducer == "sum" else self.program.world_size

    def unscale(self, path, leaf):
        is_scaled = self.program.scale is not None and self.program.leaves[path].dtype != INT
        return flatten(leaf) / self.program.scale if is_scaled else flatten(leaf)

    def takes_plain_route(self, path):
        if self.program.route == "partition":
            return path == "p1"
        if self.program.route in ("server", "nested"):
            return path in ("p1", "p3")
        return self.program.route == "piecewise" and self.step_index == 0

    def sum_inputs(self, step, inputs, sent_paths):
        """Return the sum over the ranks of what the reducer is asked to send, and update the momenta and peaks."""
        program = self.program
        rows = {path: self.unscale(path, stack_leaves([tree[path] for tree in inputs])) for path in sent_paths}
        rows = {path: values.view(program.world_size, -1 if len(values) else 0) for path, values in rows.items()}
        rows = apply_map(program.before, rows, program.clip_limit)
        weights = torch.tensor(step.weights or [1] * program.world_size, dtype=torch.float64)[:, None]
        totals = {}
        for path, terms in rows.items():
            terms = torch.where(weights > 0, terms * weights / weights.mean(), 0)
            earlier_peak = self.peaks.get(path, 0) if program.is_stateful else 0
            self.peaks[path] = max(find_peak(terms), earlier_peak)
            if not self.takes_plain_route(path):
                terms = self.apply_transforms(path, terms)
            totals[path] = terms.sum(0)
        return totals

    def apply_transforms(self, path, terms):
        program = self.program
        if program.outer == "momentum" and program.leaves[path].dtype != INT:
            terms = self.momenta[path] = BETA * self.momenta.get(path, 0) + (1 - BETA) * terms
        return apply_map(program.inner, {path: terms}, program.clip_limit)[path]

    def check_nan(self, outputs, residuals):
        """Law 12."""
        for path in outputs if self.program.is_stateful else ["p0"]:
            can_hold_nan = outputs[path].numel() > 0 and self.program.leaves[path].dtype != INT
            if can_hold_nan:
                assert not outputs[path].isfinite().all(), f"{path}: NaN is lost"
        for path, residual in residuals.items():
            earlier = self.residuals.get(path, torch.zeros_like(residual))
            assert torch.equal(residual, earlier), f"{path}: NaN changed the residual"

    def check_values(self, totals, outputs):
        """Law 4, with the error of the codec."""
        means = {path: total[None] / self.divisor for path, total in totals.items()}
        expected = apply_map(self.program.after, means, self.program.clip_limit)
        bounds = {path: self.bound_error(path) for path in outputs}
        if self.program.after == "norm":
            bounds = self.bound_clipped_errors(means, bounds)
        for path, output in outputs.items():
            assert output.isfinite().all(), f"{path}: NaN or Inf for finite inputs"
            error = find_peak(output - expected[path][0])
            assert error <= bounds[path], f"{path}: off by {error:.3g}, where {bounds[path]:.3g} is allowed"
            if self.program.has_theme("local scales") and not self.shares_blocks():
                # No block that holds the large elements reaches that far.
                error, peak = find_peak((output - expected[path][0])[64:]), self.program.leaves[path].magnitude
                bound = self.program.world_size * CODEC_ERRORS[self.program.codec] * peak * SMALL_TAIL
                assert error <= bound, f"{path}: its first elements set the scale of its last ones"

    def bound_error(self, path):
        program = self.program
        if has_float_mean(program, path):
            return 1e-12 * self.peaks[path]
        if program.leaves[path].dtype == INT:
            return 0 if program.reducer == "sum" else 0.5
        relative_error, peak = self.find_eps(path), self.peaks[path]
        if not self.takes_plain_route(path):
            if not self.has_error_bound():
                return math.inf
            relative_error += CODEC_ERRORS[program.codec] * (2 if program.feedback else 1)
            if self.shares_blocks():
                peak = max(self.peaks.values())
        roundings = program.world_size + 3
        return roundings * (relative_error * peak + self.find_floor(path)) * program.world_size / self.divisor

    def has_error_bound(self):
        program = self.program
        obstacles = (
            program.codec not in CODEC_ERRORS,
            program.map == "low_rank",
            program.feedback in ("leaky", "other"),
            program.reducer == "senders",  # it counts no rank that sends a zero
        )
        return not any(obstacles)

    def shares_blocks(self):
        """Return whether a block of the codec may hold elements of several leaves."""
        if self.program.codec is None:
            return False
        is_unpadded_codec = self.program.declaration in ("None", "missing")
        return self.program.reducer in UNPADDED_REDUCERS or is_unpadded_codec

    def check_progress(self, outputs):
        """Under error feedback, no element is withheld for ever.

        All gradients are between 0.7 and 1. An element that was never sent has reached 0.7 t in step t. To displace it,
        a quarter of its block must be larger, and by step 11 that adds up to more than the block has received.
        """
        for path, output in outputs.items():
            self.has_moved[path] = (output != 0) | self.has_moved.get(path, False)
            if self.step_index == LONG_RUN - 1:
                count = int((~self.has_moved[path]).sum())
                assert not count, f"{path}: {count} of {len(output)} elements got no gradient in {LONG_RUN} steps"

    def bound_clipped_errors(self, means, bounds):
        """Return the bounds after a clip by the global norm, whose factor the errors of all leaves change."""
        norm = float(torch.cat(list(means.values()), 1).norm())
        squares = [bounds[path] ** 2 * mean.numel() for path, mean in means.items() if mean.numel()]
        norm_error = math.sqrt(sum(squares)) / norm
        if norm_error > 0.3:
            return dict.fromkeys(bounds, math.inf)
        factor = min(1, self.program.clip_limit / norm)
        return {
            path: factor * (bounds[path] + 2 * norm_error * find_peak(mean)) + self.find_floor(path)
            for path, mean in means.items()
        }

    def find_eps(self, path):
        """Return the precision of a leaf. A norm spreads the rounding of the narrowest one."""
        paths = self.program.leaves if self.program.before == "norm" else [path]
        return max(torch.finfo(self.program.leaves[each].dtype).eps for each in paths)

    def find_floor(self, path):
        """Return the error from float16's subnormals, if the leaf or its packets have that dtype."""
        program = self.program
        spacing = 2**-24 * program.world_size / (program.scale or 1)
        if program.codec == "fp16":
            return 16 * spacing  # its packets are scaled down against overflow
        return spacing if program.leaves[path].dtype == F16 else 0

    def sum_residuals(self, states):
        """Return the residuals summed over the ranks, or none if they are rounded or follow another formula."""
        if states is None or self.program.feedback not in ("default", "leaky"):
            return {}
        residuals = [read_residuals(state) for state in states]
        return {path: sum(flatten(each[path]) for each in residuals) for path in residuals[0]}

    def check_conservation(self, totals, outputs, residuals):
        """Law 6: the formula in the docstring of `error_feedback`, for one step."""
        program = self.program
        if program.reducer == "senders":  # its results do not add up to the inputs
            return
        options = LEAKY if program.feedback == "leaky" else {"decay": 1, "mix": 1, "keep": 0}
        decay, mix, keep = options["decay"], options["mix"], options["keep"]
        sign = -1 if program.outer == "negated" else 1
        for path, residual in residuals.items():
            earlier = self.residuals.get(path, torch.zeros_like(residual))
            if path not in totals or self.takes_plain_route(path):
                assert torch.equal(residual, earlier), f"{path}: the residual of an uncompressed leaf has changed"
                continue
            delivered = outputs[path] * self.divisor * (2 if program.after == "scale" else 1)
            change = sign * (mix * totals[path] - (mix - keep) * delivered)
            expected = (1 - mix + mix * decay) * earlier + self.arrange_as_sent(path, change)
            error = find_peak(residual - expected)
            bound = self.bound_loss(path, max(map(find_peak, (delivered, earlier, residual))))
            assert error <= bound, f"{path}: error feedback lost {error:.3g}, where {bound:.3g} is allowed"

    def arrange_as_sent(self, path, values):
        shape = self.program.leaves[path].shape
        if self.program.outer in ("transposed", "declared class") and len(shape) == 2:
            return values.view(*shape, -1).transpose(0, 1).flatten()
        return values

    def bound_loss(self, path, peak):
        """Return what error feedback may lose: the rounding of float32, and that of the stages around it."""
        program = self.program
        peak = max(peak, program.world_size * self.peaks[path])
        outer_stages = (program.weights, program.before, program.outer, program.after, program.scale)
        if not any(outer_stages) and program.feedback == "default":  # the residual takes the result's rounding
            return 3 * 2**-20 * peak
        return 3 * (max(self.find_eps(path), 2**-20) * peak + program.world_size * self.find_floor(path))


def sends_nan(step):
    if step.nan_rank is None:
        return False
    return step.weights is None or step.weights[step.nan_rank] > 0


def read_residuals(state):
    return state.get("error_feedback", {}).get("residual", {})


def apply_map(kind, rows, limit):
    """Apply a stage of `EXTRAS` to leaves of shape [ranks, elements]. Stages that are no maps keep the values."""
    if kind == "norm":
        norms = torch.cat(list(rows.values()), 1).norm(dim=1, keepdim=True)
        return {path: values * (limit / norms).clamp(max=1) for path, values in rows.items()}
    if kind == "clamp":
        return {path: values.clamp(-limit, limit) for path, values in rows.items()}
    if kind in ("scale", "stateless"):
        return {path: values / 2 for path, values in rows.items()}
    return rows


def stack_leaves(leaves):
    """Stack the ranks' values of a leaf, with zeros for the missing ones."""
    zeros = torch.zeros_like(next(leaf for leaf in leaves if leaf is not None))
    return torch.stack([zeros if leaf is None else leaf for leaf in leaves])


def flatten(leaf):
    real = torch.view_as_real(leaf.resolve_conj()) if leaf.is_complex() else leaf
    return real.double().flatten()


def find_peak(values):
    return float(values.abs().max()) if values.numel() else 0.0
