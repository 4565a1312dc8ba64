"""Custom twins of built-in stages: copies of their source files, and the stages of docs/extending.md."""

import functools
import importlib.util
import sys
from dataclasses import dataclass

import torch

import ptcollect as pc

QUANTIZERS = tuple(name for name, make in pc.Codec.known.items() if getattr(make(), "block", None))
MEANS = ("ring_reduce", "all_to_all_avg", "all_gather_avg", "auto_reduce", "average", "all_reduce")


def get_original(name):
    """Return the factory of the built-in codec or reducer `name`."""
    return getattr(pc.codecs if name in pc.Codec.known else pc, name)


def copy_stage(name):
    """Return the factory of the built-in codec or reducer `name`, from a copy of its file outside the package."""
    return getattr(_copy_module(get_original(name).__module__), name)


@functools.cache
def _copy_module(name):
    spec = importlib.util.spec_from_file_location(f"copy_of_{name.replace('.', '_')}", sys.modules[name].__file__)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    for kind in vars(module).values():
        if isinstance(kind, type) and issubclass(kind, pc.codecs.BlockCodec) and kind.__module__ == spec.name:
            kind.scale_shared_by = "block"  # only the originals inherit it
    return module


def plan_on_nccl(pipeline):
    """Return the plan of `pipeline` for a tree that fills several small buckets."""
    like = {f"w{index}": torch.empty(1 << 20, device="meta") for index in range(12)}
    return pc.plan(pipeline, like, world=4, link=pc.Link("100Gbit", latency="10us"), backend="nccl")


@dataclass(frozen=True, repr=False)
class e5m2(pc.Codec):
    """A cast that declares nothing."""

    def wire_bytes(self, numel):
        return numel

    def encode(self, x, key):
        return x.to(torch.float8_e5m2).view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(torch.float8_e5m2).to(dtype)


@dataclass(frozen=True, repr=False)
class declared_e5m2(e5m2):
    scale_shared_by = "none"


@dataclass(frozen=True, repr=False)
class my_int8(pc.codecs.BlockCodec):
    """The arithmetic of `int8`, without its kernel."""

    bits, levels, scale_dtype = 8, 127, torch.float32
    scale_shared_by = "block"
    block: int = 256

    def quantised(self, rows):
        scale = rows.abs().amax(1) / 127
        return scale, (rows / scale.clamp(min=1e-37).unsqueeze(1)).round()


@dataclass(frozen=True, repr=False)
class one_scale(pc.Codec):
    """8 bits per element and a single scale, which it does not declare."""

    def wire_bytes(self, numel):
        return 4 + numel

    def encode(self, x, key):
        scale = torch.cat([x.abs(), x.new_full((1,), 1e-30)]).amax().float().view(1) / 127
        return torch.cat([scale.view(torch.uint8), (x / scale).round().to(torch.int8).view(torch.uint8)])

    def decode(self, packet, numel, dtype):
        return (packet[4:].view(torch.int8) * packet[:4].clone().view(torch.float32)).to(dtype)


@dataclass(frozen=True, repr=False)
class leaf_scale(one_scale):
    scale_shared_by = "leaf"


@pc.reducer(transpose="self")
async def direct_avg(x, comm):
    peers = [rank for rank in range(comm.size) if rank != comm.rank]
    own = comm.encode(x)
    packets = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, x.numel()))
    packets[comm.rank] = own
    parts = [comm.decode(packets[rank]) / comm.size for rank in range(comm.size)]
    return torch.stack(parts).sum(0)
