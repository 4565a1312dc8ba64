"""Builds the pipeline that a program's options describe."""

import re
import zlib
from functools import partial

import torch

import ptcollect as pc
from tests.random_programs import custom_codecs, custom_stages
from tests.random_programs.options import NOISY_CODECS
from tests.support.copied_stages import copy_stage, leaf_scale

BETA = 0.5
LEAKY = {"decay": 0.75, "mix": 0.5, "keep": 0.25}
FEEDBACK_OPTIONS = {"default": {}, "leaky": LEAKY, "bf16": {"store": "bf16"}}
CUSTOM_CODECS = {
    "custom block": custom_codecs.six_bits,
    "long block": custom_codecs.six_bits,
    "sqrt4 subclass": custom_codecs.negated_sqrt4,
    "noisy": custom_codecs.noisy_six_bits,
    "qsgd": custom_codecs.qsgd,
    "selecting": custom_codecs.largest_quarter,
    "no zeros": custom_codecs.without_zeros,
    "by spread": custom_codecs.clipped_by_spread,
    "custom plain": custom_codecs.two_bytes,
    "copied sqrt8": custom_codecs.copied_sqrt8,
    "fixed block": custom_stages.fixed_six_bits,
    "leaf scale": leaf_scale,
    "unguarded leaf": custom_codecs.unguarded_leaf_scale,
    "no scale": custom_codecs.declare(custom_codecs.two_bytes, "none"),
    "bf16 subclass": custom_codecs.thresholded_bf16,
    "named": custom_codecs.named_by_property,
}
DECLARATIONS = {"block": "block", "None": None}
REDUCERS = {
    "average": pc.average,
    "ring": pc.ring_reduce,
    "all_to_all": pc.all_to_all_avg,
    "all_gather": pc.all_gather_avg,
    "native": pc.all_reduce,
    "auto": pc.auto_reduce,
    "halves": lambda axis: pc.chain(pc.reduce_scatter(axis=axis), pc.gather_shards(axis=axis)),
    "sum": partial(pc.ring_reduce, "sum"),
    "senders": pc.senders_avg,
    "gathered": custom_stages.gathered_avg,
    "same peers": custom_stages.same_peers_avg,
    "forked": partial(custom_stages.gathered_avg, fork_depth=1),
    "nested forks": partial(custom_stages.gathered_avg, fork_depth=2),
    "through root": custom_stages.root_avg,
    "leaders": custom_stages.leaders_avg,
    "leaders in step": partial(custom_stages.leaders_avg, equal_requests=True),
    "copied ring": copy_stage("ring_reduce"),
    "copied all_to_all": copy_stage("all_to_all_avg"),
    "copied average": copy_stage("average"),
}


def build_pipeline(program, rank=0):
    """Return new stages for `rank`. Only their generators depend on the rank."""
    sender = build_recipe(program) if program.recipe else build_sender(program, rank)
    plain = pc.ring_reduce("sum" if program.reducer == "sum" else "mean")
    if program.route == "partition":
        sender = pc.partition({"p1": plain, "*": sender})
    elif program.route == "nested":
        sender = pc.partition({"p1": plain, "*": pc.partition({"p3": plain, "*": sender})})
    elif program.route == "server":
        sender = pc.partition({"p[!13]": sender, "*": custom_stages.root_avg()})
    elif program.route == "piecewise":
        sender = pc.piecewise({0: plain, 1: sender})
    return pc.chain(build_stage(program, program.before), sender, build_stage(program, program.after))


def build_recipe(program):
    """Return the recipe with its defaults, or with the program's bucket size if that is not the default one."""
    recipe = pc.parse(program.recipe)
    if program.buckets in (None, "8MiB"):
        return recipe
    text = repr(recipe)
    if "bucketize" not in text:  # DeMo's `tiles` adds buckets of this kind
        text = text.replace("compress(", "bucketize(chunk=4096), compress(")
    text = re.sub(r"bucketize\((?!chunk)[^)]*\)", f"bucketize({program.buckets!r})", text)
    return pc.parse(text.replace("bucketize(chunk", f"bucketize({program.buckets!r}, chunk"))


def build_sender(program, rank):
    stages = [build_stage(program, program.outer)]
    if program.blocks:
        stages.append(custom_stages.blocking(when=program.blocks))
    if program.feedback:
        stages.append(pc.error_feedback(**FEEDBACK_OPTIONS[program.feedback]))
    stages.append(build_stage(program, program.map))
    if program.buckets:
        stages.append(pc.bucketize(program.buckets))
    stages.append(build_stage(program, program.inner))
    if program.shard in ("nodes", "mesh"):
        stages.append(pc.shard("local" if program.axes else None))
    if program.codec:
        stages.append(pc.compress(build_codec(program, rank)))
    if program.shard == "codec outside":
        stages.append(pc.shard())
    return pc.chain(*stages, REDUCERS[program.reducer](axis="node" if program.axes else None))


def build_codec(program, rank):
    """Return a custom codec, or the name of a built-in one."""
    if program.codec not in CUSTOM_CODECS:
        return program.codec
    kind = CUSTOM_CODECS[program.codec]
    if program.declaration in DECLARATIONS:
        kind = custom_codecs.declare(kind, DECLARATIONS[program.declaration])
    if program.codec in NOISY_CODECS:
        return kind(generator=torch.Generator().manual_seed(zlib.crc32(f"{program.name} {rank}".encode())))
    return kind(10**6) if program.codec == "long block" else kind()


def build_stage(program, kind):
    """Return the stage for a value of `EXTRAS`, or an empty chain for None."""
    factories = {
        None: pc.chain,
        "scale": partial(pc.scale, 0.5),
        "clamp": partial(pc.clip_by_value, program.clip_limit),
        "norm": partial(pc.clip_by_global_norm, program.clip_limit),
        "stateless": partial(pc.stateless, halve_tree),
        "momentum": partial(pc.momentum, BETA),
        "tiles": partial(pc.tiles, 4),
        "linear": partial(pc.linear, torch.neg, torch.neg),
        "low_rank": partial(pc.low_rank, 2),
        "negated": custom_stages.negated,
        "upcast": partial(custom_stages.upcast, factor=choose_upcast_factor(program)),
        "twice": custom_stages.twice,
        "checksummed": custom_stages.checksummed,
        "transposed": custom_stages.transposed,
        "declared class": custom_stages.declared_transposed,
    }
    return factories[kind]()


def choose_upcast_factor(program):
    """Return a factor that overflows float16, unless that dtype is sent or a later stage depends on the scale."""
    has_scaled_float16 = program.scale is not None and torch.float16 in program.dtypes  # law 13
    # See "Weighted means" in docs/limits.md.
    has_weighted_float16 = program.weights and program.map in ("linear", "tiles") and torch.float16 in program.dtypes
    sends_float16 = program.codec == "fp16" or has_scaled_float16 or has_weighted_float16
    depends_on_scale = program.inner == "clamp" or program.feedback is not None
    return 1.0 if sends_float16 or depends_on_scale else 2.0**20


def halve_tree(tree):
    return {path: None if leaf is None else leaf / 2 for path, leaf in tree.items()}
