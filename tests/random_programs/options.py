"""The options of a random gradient program, and how a program is drawn from them."""

import contextlib
import importlib
import logging
import math
import random
import warnings
from dataclasses import dataclass, field
from typing import NamedTuple
from unittest import mock

import torch

F16, BF16, F32, F64, C64, INT = torch.half, torch.bfloat16, torch.float, torch.double, torch.cfloat, torch.long

MIXED_SHAPES = ((), (0,), (1,), (3,), (7, 5), (24, 16), (60,), (4, 6, 2, 3), (8, 4, 3, 3), (257,), (32, 18))
ODD_SHAPES = ((257,), (13, 9), (7, 5, 3), (3,))  # they end within a block
EQUAL_SHAPES = ((16, 8), (8, 16), (128,))  # messages of equal size can be swapped without an error
# Under tiny thresholds, the last three have more pieces than fit in the window.
LONG_SHAPES = ((3,), (7, 5), (60,), (32, 24), (1000,), (36, 36))
CUSTOM_TRANSFORMS = ("negated", "upcast", "twice", "checksummed", "transposed", "declared class")
COPIED_REDUCERS = ("copied ring", "copied all_to_all", "copied average")
UNPADDED_REDUCERS = ("gathered", "forked", "nested forks")  # they declare nothing
LEADER_REDUCERS = ("leaders", "leaders in step")  # only in the second do all ranks make equally many requests
CUSTOM_REDUCERS = (*UNPADDED_REDUCERS, "same peers", "through root", *LEADER_REDUCERS, *COPIED_REDUCERS)
EVEN_REDUCERS = ("average", "ring", "auto", "halves", "sum", "copied ring", "copied average")  # they pad with zeros
NOISY_CODECS = ("noisy", "qsgd")  # each rank has its own generator
UNPADDED_CODECS = ("selecting", "no zeros", "by spread")  # padding would break them, so they must not declare "block"
# The option "declaration" applies to these.
BLOCK_CODECS = ("custom block", "long block", "sqrt4 subclass", *NOISY_CODECS, *UNPADDED_CODECS)
CUSTOM_CODECS = (
    *BLOCK_CODECS,
    *("custom plain", "copied sqrt8", "fixed block", "leaf scale", "unguarded leaf", "no scale"),
    *("bf16 subclass", "named"),
)
SHORT_BLOCK_CODECS = ("sqrt4", "custom block", "fixed block")  # 32 elements
SMALL_TAIL = 1e-4  # the factor on all but the first elements of a leaf with a "large start"
LONG_RUN = 16  # steps, in which error feedback gets every element through a codec that selects a quarter
MESH_WORLDS = ("aabb", "aaabbb", "aabbcc")
DIRECT_CALLS = ("simulate", "call", "donate")

# The largest error of one encoding, over the largest input. Other codecs have no such bound.
# Those of sqrt8 and sqrt4 are half a step of the power 4. The oracle's margin covers the rare power 8.
CODEC_ERRORS = {
    None: 0,
    "bf16": 2**-8,
    "fp16": 2**-11,
    "int8": 1 / 254,
    "sqrt8": 2 / 127,
    "sqrt4": 2 / 7,
    "int4": 1 / 14,
    "custom block": 1 / 50,
    "long block": 1 / 50,
    "custom plain": 2**-8,
    "copied sqrt8": 2 / 127,
    "fixed block": 1 / 50,
    "leaf scale": 1 / 254,
    "unguarded leaf": 1 / 254,
    "no scale": 2**-8,
    "sqrt4 subclass": 2 / 7,
    "bf16 subclass": 1 / 16 + 2**-8,
    "noisy": 1 / 27,
    "no zeros": 1 / 50,
    "by spread": 1 / 50,
    "named": 1 / 50,
}

# Whole pipelines, as `parse` reads them, and the options that describe them to the rules and the oracle.
RECIPES = {
    "dense": {},
    "bf16": {"codec": "bf16"},
    "sqrt8": {"codec": "sqrt8"},
    "int8": {"codec": "int8", "feedback": "default"},
    "topk": {"codec": "topk", "feedback": "default"},
    "hierarchical": {"shard": "mesh"},
    "recipes.power_sgd()": {"map": "low_rank", "feedback": "default"},
    "recipes.loco()": {"codec": "other", "feedback": "other"},
    "recipes.demo()": {"codec": "other", "feedback": "other", "reducer": "senders"},
    "recipes.demo(vectors='p1', signs=False)": {"codec": "other", "feedback": "other", "reducer": "senders"},
    "recipes.dion()": {"map": "low_rank", "feedback": "other"},
    "recipes.one_bit_adam(1)": {"codec": "other", "feedback": "other"},
    "recipes.sdp4bit()": {"codec": "other", "shard": "mesh", "reducer": "all_to_all"},
    "recipes.qgz()": {"codec": "int4", "shard": "mesh", "reducer": "all_to_all"},
}

# A value that is listed twice is drawn twice as often.
OPTIONS = {
    # Each letter is the node of one rank.
    "world": ("a", "aa", "ab", "aaa", "aaa", "aab", "aaaa", "aabb", "aabb", "aabb", "abab", "aaab", "aaabbb", "aabbcc"),
    "backend": ("gloo", "nccl"),
    "leaf_count": (1, 2, 3, 3, 5),
    "shapes": (MIXED_SHAPES, MIXED_SHAPES, MIXED_SHAPES, EQUAL_SHAPES, ODD_SHAPES),  # each leaf draws from one
    "dtypes": ((F32,), (F32,), (F32,), (BF16,), (BF16,), (F16,), (F16,), (F32, F16), (F32, BF16), (F32, F64, C64, INT)),
    "layouts": ("contiguous", "mixed"),
    "step_count": (1,),  # a pipeline with state gets at least the steps that it needs to use it
    "values": ("unit", "small", "near 65504", "near 65504", "large start", "positive"),
    "weights": (None, None, None, "unequal", "one rank idle", "one rank has all"),
    "scale": (None, None, None, 1.0, 1024.0, 1024.0, 65536.0, 65536.0, 1000.0, 0.5),
    "missing": (None, None, "on some ranks", "on all ranks"),
    "nan": (False,) * 9 + (True,),
    "recipe": (None,) * 100 + tuple(RECIPES),
    "feedback": (None,) * 5 + ("default",) * 4 + ("leaky", "bf16"),
    "buckets": (None, 1024, "8MiB", "8MiB"),
    "shard": (None, None, None, None, "nodes", "nodes", "codec outside", "mesh"),
    "codec": (None,) * 12
    + ("bf16", "fp16", "int8", "sqrt8") * 3
    + ("sqrt4", "int4", "sign", "topk") * 2
    + CUSTOM_CODECS,
    "declaration": ("block", "block", "None", "None", "None"),  # the codec's `scale_shared_by`
    "reducer": ("average",) * 7
    + ("ring", "all_to_all") * 3
    + ("all_gather", "native", "auto", "halves", "sum", "senders", *CUSTOM_REDUCERS),
    "check": ("every_step", "off"),
    "resize": (None, 1, 5),  # the world size to which the last state is converted
    "thresholds": ("real", "tiny"),
    "extra_count": (0, 0, 0, 1, 1, 1, 2),
    "link": (False,) * 7 + (True,),  # whether `simulate` keeps time, which changes the order of the ranks
    "vmap": (False, False, True),  # whether the first step also runs under `vmap`, if the other options allow that
    "blocks": (None,),  # when a function blocks in a collective of its own; only the timing test varies it
    # Only programs on real ranks vary these.
    "adapter": ("simulate",),
    "shared_memory": (False,),
    "micro_batches": (1,),
    "bucket_view": (False,),
    "ddp_bucket_mb": (25,),
    "extra_pass": (False,),
    "join": (False,),
}

# Each of these stages turns off some fast paths, so a program has only `extra_count` of them, and those of its theme.
EXTRAS = {
    "before": ("scale", "clamp", "norm", "stateless"),
    "outer": ("momentum", "momentum", *CUSTOM_TRANSFORMS),
    "map": ("tiles", "linear", "linear", "low_rank"),
    "inner": ("scale", "clamp", "tiles", "linear", "upcast"),  # between `bucketize` and the reducer
    "route": ("partition", "nested", "server", "piecewise"),
    "after": ("scale", "clamp", "norm"),
}


class AllBut:
    """The set of all values but the given ones."""

    def __init__(self, *excluded):
        self.excluded = excluded

    def __contains__(self, value):
        return value not in self.excluded


PLAIN = {
    **{key: [None] for key in ("recipe", "weights", "scale", "missing")},
    "world": AllBut("a"),
    "dtypes": [(F32,)],
    "nan": [False],
    "reducer": ["average", "ring", "all_to_all"],
    "extra_count": [0],
}
# Independent draws seldom meet the five or six conditions of one path. A theme keeps only some values of some options.
THEMES = {
    "any": {},
    "overflow": {
        "values": ["near 65504"],
        "dtypes": [(F16,), (F32, F16)],
        "weights": ["unequal", "one rank has all"],
        "recipe": [None],
        "codec": [None, "fp16"],
        "feedback": [None],
        "extra_count": [1, 2],
        "nan": [False],
    },
    "residuals": {
        "recipe": [None],
        "feedback": ["default", "leaky"],
        "codec": ["bf16", "int8", "sqrt8", "int4", "sign", "topk", *CUSTOM_CODECS],
        "scale": [None, 1024.0, 65536.0],
        "dtypes": [(F32,), (BF16,)],
        "world": AllBut("a", "aa", "ab"),
        "reducer": ["average", "ring", "all_to_all", "auto", "sum"],
        "weights": [None],
        "extra_count": [0],
    },
    "unused": {"missing": AllBut(None), "layouts": ["mixed"], "world": ["aa", "ab", "aaa"]},
    "widening": {
        "world": AllBut("a"),
        "dtypes": [(F16,), (BF16,)],
        "leaf_count": AllBut(1, 2),
        "recipe": [None],
        "buckets": AllBut(None, "8MiB"),
        "inner": AllBut(),
        "extra_count": [0],
    },
    "routes": {"world": AllBut("a"), "route": AllBut("piecewise"), "leaf_count": AllBut(1, 2)},
    "sums on nodes": {
        **PLAIN,
        "world": ["aaabbb", "aabbcc"],
        "reducer": ["sum"],
        "shard": ["nodes", "codec outside"],
        "feedback": ["default"],
    },
    "local scales": {
        **PLAIN,
        "values": ["large start"],
        "shapes": [ODD_SHAPES],
        "layouts": ["contiguous"],
        "codec": SHORT_BLOCK_CODECS,
        "buckets": ["8MiB"],
        "leaf_count": [3, 5],
        "feedback": [None],
    },
    "long runs": {
        **PLAIN,
        "world": ["aa", "ab", "aaa"],
        "reducer": ["all_gather", "same peers", "gathered"],  # each encodes once, which `LONG_RUN` relies on
        "values": ["positive"],
        "codec": ["selecting", "sign", "noisy", "bf16 subclass"],
        "feedback": ["default"],
        "buckets": AllBut(None),
        "leaf_count": [2, 3],
        "shard": [None],
    },
    "join": {
        **PLAIN,
        "join": [True],
        "adapter": ["hook", "attach to DDP"],
        "feedback": ["default"],
        "values": ["unit"],
        "shard": [None],
    },
    "extra pass": {"adapter": ["overlap"], "extra_pass": [True], "leaf_count": [3, 5], "micro_batches": [1]},
    "recipes": {"world": AllBut("a"), "recipe": AllBut(None)},
    "custom transforms": {"world": AllBut("a"), "recipe": [None], "outer": CUSTOM_TRANSFORMS, "extra_count": [0, 1]},
    "custom reducers": {"world": AllBut("a"), "recipe": [None], "reducer": CUSTOM_REDUCERS},
    "pieces": {
        **PLAIN,
        "shapes": [LONG_SHAPES],
        "thresholds": ["tiny"],
        "buckets": [None],
        "codec": [None, "bf16", "no scale"],  # quantizers have much longer pieces
        "feedback": [None],
        "blocks": AllBut(None),
    },
    "one encoding": {
        **PLAIN,
        "world": ["aa", "aaa", "aaaa"],
        "reducer": ["all_gather", "all_gather", "same peers", "gathered"],
        "shard": [None],
        "backend": ["gloo"],
        "codec": ["bf16", "int8", "sign", "topk", *CUSTOM_CODECS],
        "vmap": [True],
    },
    "custom codecs": {"world": AllBut("a"), "recipe": [None], "codec": CUSTOM_CODECS, "leaf_count": AllBut(1)},
}

# With these, a few hundred elements take the paths of leaves with millions.
TINY_THRESHOLDS = {
    "ptcollect.stages.comm.chunk": {"PIECE": 64, "STREAM_PIECE": 256},
    "ptcollect.stages.comm.bucket_io": {"_MIN_MEAN_LEAF": 16, "_MIN_UNPACKED": 64},
    "ptcollect.stages.comm.window": {"MIN_WINDOW": 2 << 20},
    "ptcollect.reducers.average": {"_BYTES_PER_RING_RANK": 256},
    "ptcollect.adapters.rollback": {"SMALL_MODEL": 0},
}
EXPECTED_WARNINGS = (".*expected nodes of equal size", ".*the rule .* is never used")


class Leaf(NamedTuple):
    shape: tuple
    dtype: torch.dtype
    layout: str
    magnitude: float
    """The bound on its gradients, as the pipeline gets them."""


@dataclass
class Step:
    seed: int
    weights: list | None
    """The weight of each rank."""
    absent: set
    """The pairs of path and rank that have no gradient."""
    nan_rank: int | None = None
    """The rank whose first leaf holds a NaN."""


@dataclass
class Program:
    """A value for each key of `OPTIONS` and `EXTRAS`, and the leaves and steps that were drawn with them."""

    name: str
    world: str
    backend: str
    leaf_count: int
    shapes: tuple
    dtypes: tuple
    layouts: str
    step_count: int
    values: str
    weights: str | None
    scale: float | None
    missing: str | None
    nan: bool
    recipe: str | None
    feedback: str | None
    buckets: int | str | None
    shard: str | None
    codec: str | None
    declaration: str | None
    reducer: str
    check: str
    thresholds: str
    extra_count: int
    link: bool
    vmap: bool
    blocks: str | None
    adapter: str
    shared_memory: bool
    micro_batches: int
    bucket_view: bool
    ddp_bucket_mb: float
    extra_pass: bool
    """Whether the last step under `overlap` has a second backward pass, through other parameters."""
    join: bool
    """Whether the first rank ends with one more step, under DDP's `join`. Only the theme "join" has that step."""
    resize: int | None
    before: str | None = None
    outer: str | None = None
    map: str | None = None
    inner: str | None = None
    route: str | None = None
    after: str | None = None
    leaves: dict = field(default_factory=dict)
    steps: list = field(default_factory=list)

    @property
    def world_size(self):
        return len(self.world)

    @property
    def axes(self):
        """The sizes of the mesh's dims, or None for a plain group."""
        if self.shard != "mesh":
            return None
        return {"node": len(set(self.world)), "local": self.world.count("a")}

    @property
    def magnitude(self):
        """The bound on all gradients, as the pipeline gets them."""
        return {"unit": 1.0, "positive": 1.0, "small": 0.01, "near 65504": 56000.0, "large start": 100.0}[self.values]

    @property
    def clip_limit(self):
        return 0.5 * self.magnitude / (self.scale or 1)

    def has_theme(self, name):
        """Return whether the options fit the theme `name` and no extra stage, whichever theme they were drawn from."""
        has_extras = any(getattr(self, key) for key in EXTRAS)
        return not has_extras and all(getattr(self, key) in values for key, values in THEMES[name].items())

    @property
    def is_stateful(self):
        return bool(self.feedback) or self.outer == "momentum" or self.map == "low_rank" or self.route == "piecewise"

    def __str__(self):
        chosen = {key: value for key, value in vars(self).items() if value and key not in ("shapes", "steps")}
        return ", ".join(f"{key}={value!r}" for key, value in chosen.items())


def draw_program(name, options=OPTIONS, themes=tuple(THEMES)):
    """Return the program that `name` seeds. `themes` lists the keys of `THEMES` from which it draws one."""
    rng = random.Random(name)
    theme = THEMES[rng.choice(list(themes))]
    choices = {key: draw_value(rng, values, theme.get(key)) for key, values in options.items()}
    extras = rng.sample(list(EXTRAS), choices["extra_count"])
    for key, values in EXTRAS.items():
        if key in extras or key in theme:
            choices[key] = draw_value(rng, values, theme.get(key))
    program = Program(name, **choices)
    for rule in RULES:
        rule(program)
    program.leaves = {f"p{index}": draw_leaf(rng, program, index) for index in range(program.leaf_count)}
    program.steps = [draw_step(rng, program) for _ in range(program.step_count)]
    if program.nan:
        rng.choice(program.steps).nan_rank = rng.randrange(program.world_size)
    return program


def draw_value(rng, values, wanted):
    """Draw one of the `values` that a theme wants, or any of them if it wants none."""
    candidates = [value for value in values if wanted is None or value in wanted]
    return rng.choice(candidates or values)


def draw_leaf(rng, program, index):
    shapes, dtypes = program.shapes, program.dtypes
    if index == 0:  # the first leaf always has a gradient, so that every rank has a backward pass
        shapes = [shape for shape in shapes if math.prod(shape) > 3]
        dtypes = [dtype for dtype in dtypes if dtype != INT]
    layouts = ("contiguous", "permuted", "permuted", "gaps") if program.layouts == "mixed" else ("contiguous",)
    factors = (1,) if program.values == "positive" else (1, 1, 1 / 64)  # no leaf is then rounded to zero
    magnitude = program.magnitude * rng.choice(factors)
    return Leaf(rng.choice(shapes), rng.choice(dtypes), rng.choice(layouts), magnitude)


def draw_step(rng, program):
    weights = draw_weights(rng, program.weights, program.world_size)
    return Step(rng.getrandbits(31), weights, draw_absent(rng, program))


def draw_weights(rng, kind, world_size):
    if kind is None:
        return None
    weights = [float(rng.choice((1, 2, 3, 14))) for _ in range(world_size)]
    chosen = rng.randrange(world_size)
    if kind == "one rank has all":
        return [weight if rank == chosen else 0.0 for rank, weight in enumerate(weights)]
    if kind == "one rank has the mean":
        return [1.0, 3.0, 2.0, 2.0][:world_size]
    if kind == "one rank idle" and world_size > 1:
        weights[chosen] = 0.0
    return weights


def draw_absent(rng, program):
    if program.missing is None:
        return set()
    ranks = range(program.world_size)
    # In a direct call, only the consistency check tells a rank which leaves the others have.
    may_differ = program.check == "every_step" or program.adapter not in DIRECT_CALLS
    absent = set()
    for path in list(program.leaves)[1:]:
        if program.missing == "on all ranks" and rng.random() < 0.4:
            absent |= {(path, rank) for rank in ranks}
        elif may_differ:
            absent |= {(path, rank) for rank in ranks if rng.random() < 0.4}
    return absent


# The rules change the options that the manual excludes, or for which it promises nothing.


def describe_recipe(program):
    if program.adapter == "bare hook":  # it takes no pipeline with state
        program.recipe = None
    if program.recipe is None:
        return
    plain = dict.fromkeys(("outer", "feedback", "map", "inner", "shard", "codec", "route", "blocks"))
    vars(program).update(plain | {"reducer": "average"} | RECIPES[program.recipe])
    if program.shard == "mesh" and program.world not in MESH_WORLDS:
        program.world = "aabb"


def fit_reducer(program):
    if program.reducer == "halves":
        program.feedback = program.map = program.inner = program.shard = program.outer = program.route = None
        program.blocks = None
    if program.reducer == "leaders" and program.backend == "nccl":  # which could swap the messages of two leaves
        program.reducer = "leaders in step"
    if program.reducer in ("through root", "leaders") or program.route == "server":
        program.blocks = None  # with unequal numbers of requests, the ranks could finish their leaves in other orders
    if program.reducer == "sum" and program.route == "server":
        program.route = "partition"
    if program.reducer == "native":
        program.feedback = None
        if program.codec not in (None, "bf16"):
            program.codec = "fp16"
    if program.reducer in ("sum", "senders"):
        program.weights = None
        if program.map == "low_rank":
            program.map = None
    if program.reducer == "senders":  # its result would depend on the nodes
        program.shard = None


def fit_adapter(program):
    if program.adapter in ("overlap", "hook", "bare hook"):
        program.weights = None
    if program.adapter == "bare hook":  # it sees DDP's buckets, and not the leaves
        program.feedback = program.outer = program.route = program.map = program.inner = None
        if program.codec == "topk":
            program.codec = "sqrt8"


def fit_stages(program):
    # A stage with state takes each leaf once, and a stage inside it would change its residuals or factors.
    if program.outer == "twice" or program.inner in ("scale", "clamp", "upcast"):
        program.feedback = None
        if program.map == "low_rank":
            program.map = None
    if program.inner and program.buckets is None:  # a map would then lead the chain, and come before the weights
        program.buckets = "8MiB"
    is_lossy = program.codec is not None or program.map == "low_rank"
    if program.feedback and not is_lossy:
        program.codec = "int8"
    needs_one_axis = program.route is not None or program.map == "low_rank"
    fits_mesh = program.world in MESH_WORLDS and not needs_one_axis
    if program.shard == "mesh" and not fits_mesh:
        program.shard = "nodes"


def fit_codec(program):
    if program.codec == "bf16 subclass":
        program.declaration = "missing"
    elif program.codec not in BLOCK_CODECS:
        program.declaration = None
    elif program.codec in UNPADDED_CODECS and program.declaration == "block":
        program.declaration = "None"
    if program.codec in NOISY_CODECS and program.shard == "codec outside":
        program.shard = "nodes"  # all nodes would encode the same mean, which needs a codec that is pure
    if program.codec == "qsgd":  # each encoding enlarges the values, which would overflow residuals and float16
        program.feedback = None
        program.dtypes = tuple(BF16 if dtype == F16 else dtype for dtype in program.dtypes)
    if program.codec == "by spread" and program.values == "positive":
        program.values = "unit"  # sums or clamps of positive values are so similar that the codec rightly clips them
    if program.codec == "no zeros":
        avoid_zeros(program)


def avoid_zeros(program):
    """Remove the options with which a right engine sends zeros: for absent values, or to cut a leaf evenly."""
    program.values = "positive"  # so that no sum cancels
    program.missing = program.shard = None
    program.nan = program.extra_pass = program.join = False
    if program.weights:
        program.weights = "unequal"
    if program.map in ("tiles", "low_rank"):
        program.map = "linear"
    if program.inner == "tiles":
        program.inner = "linear"
    if program.reducer in EVEN_REDUCERS:
        program.reducer = "all_to_all"


def drop_integers(program):
    """Integers cannot be scaled, and have no gradient."""
    is_scaled = any((program.weights, program.before, program.inner, program.after))
    has_custom_code = program.outer in CUSTOM_TRANSFORMS or program.reducer in CUSTOM_REDUCERS
    has_custom_code |= program.route == "server"
    if is_scaled or has_custom_code or program.adapter != "simulate":
        program.dtypes = tuple(dtype for dtype in program.dtypes if dtype != INT)


def avoid_overflow(program):
    """See "Overflow" and "Weighted means" in docs/limits.md."""
    has_custom_transform = program.outer in CUSTOM_TRANSFORMS or program.inner == "upcast" or program.blocks
    gets_true_values = program.is_stateful or (has_custom_transform and program.scale is None)
    reasons = (
        program.weights and gets_true_values,
        CODEC_ERRORS.get(program.codec, math.inf) > 0.01,
        program.map == "low_rank",
        program.feedback == "leaky",  # `keep` adds a part of each result to the next, which can exceed 65504
        program.scale == 0.5,
        program.reducer == "sum" and program.is_stateful,
    )
    if program.values == "near 65504" and any(reasons):
        program.values = "unit"


def fit_vmap(program):
    """`vmap` has no options of a call, and promises equal results only for a pure codec."""
    has_call_options = any((program.weights, program.scale, program.missing, program.axes))
    has_real_floats = all(dtype.is_floating_point for dtype in program.dtypes)
    if has_call_options or program.nan or not has_real_floats or program.codec in NOISY_CODECS or may_deadlock(program):
        program.vmap = False


def add_steps(program):
    if program.is_stateful:
        program.step_count = max(program.step_count, 3 if program.route == "piecewise" else 2)
    if program.has_theme("long runs"):
        program.step_count = LONG_RUN


RULES = (
    *(describe_recipe, fit_reducer, fit_adapter, fit_stages, fit_codec),
    *(drop_integers, avoid_overflow, fit_vmap, add_steps),
)


def may_deadlock(program):
    """Return whether a reducer with unequal numbers of requests runs beside another reducer, or rotates its roles."""
    if program.reducer == "leaders" and 1 < len(set(program.world)) < program.world_size:
        return True
    if program.route in ("partition", "nested"):
        return program.reducer == "through root"
    return program.route == "server"


def is_stated_deadlock(program, error):
    """Return whether `error` is a deadlock that "Custom reducers" in docs/limits.md allows."""
    return may_deadlock(program) and "deadlock" in str(error)


def is_unexpected_log(record):
    """Return whether the log `record` is more than the advice that some drawn layouts rightly get."""
    return "of the bytes of a step" not in record.getMessage()


@contextlib.contextmanager
def set_up(program):
    """Turn unexpected warnings into errors, drop expected log lines, and apply the program's size thresholds."""
    with warnings.catch_warnings(), contextlib.ExitStack() as stack:
        warnings.simplefilter("error")
        for message in EXPECTED_WARNINGS:
            warnings.filterwarnings("ignore", message)
        logger = logging.getLogger("ptcollect")
        logger.addFilter(is_unexpected_log)
        stack.callback(logger.removeFilter, is_unexpected_log)
        if program.thresholds == "tiny":
            for module, values in TINY_THRESHOLDS.items():
                stack.enter_context(mock.patch.multiple(importlib.import_module(module), **values))
        yield
