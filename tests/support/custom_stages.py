"""Sample custom stages in the style of research code, which mask NaN or keep references to their inputs."""

from dataclasses import dataclass

import torch

import ptcollect as pc


def take_signs(tree):
    return {path: leaf.sign() for path, leaf in tree.items()}


class lion(pc.Transform):
    """A Lion-style transform that averages the signs of the ranks' momenta, and returns the sign of that mean."""

    stateful = consensus = leafwise = elementwise = True

    def init(self, inner, params):
        return {"m": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, context):
        m = {path: state["m"][path].lerp(g, 0.5) for path, g in tree.items()}
        mean, rest = await inner.apply(take_signs(m), state["inner"], context)
        return take_signs(mean), {"m": state["m"] | m, "inner": rest}


class integer_votes(pc.Transform):
    """A transform that sends the signs of all leaves as one integer tensor, which cannot carry NaN."""

    consensus = True

    async def update(self, inner, tree, state, context):
        votes = torch.cat([leaf.flatten().gt(0) for leaf in tree.values()]).to(torch.int32)
        mean, rest = await inner.apply({"votes": votes}, state["inner"], context)
        parts = mean["votes"].split([leaf.numel() for leaf in tree.values()])
        return {path: part.view_as(x).to(x.dtype) for (path, x), part in zip(tree.items(), parts, strict=True)}, {
            "inner": rest
        }


async def _vote(x, comm):
    return (await comm.all_reduce(x.sign())).sign()


vote = pc.reducer(averages=False)(_vote)
robust_vote = pc.reducer(averages=False, robust=True)(_vote)


@dataclass(frozen=True, repr=False)
class sign_bytes(pc.Codec):
    def wire_bytes(self, numel):
        return numel

    def encode(self, x, key):
        return x.gt(0).to(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.to(dtype) * 2 - 1


class delayed(pc.Transform):
    """A transform that reduces the previous step's input. It stores and passes on tensors without copying them."""

    stateful = consensus = leafwise = True

    def init(self, inner, params):
        return {"old": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, context):
        mean, rest = await inner.apply({path: state["old"][path] for path in tree}, state["inner"], context)
        return mean, {"old": state["old"] | tree, "inner": rest}


HIDING = {
    "sign before": pc.chain(pc.bucketize(), pc.stateless(take_signs), pc.average()),
    "sign after": pc.chain(pc.average(), pc.stateless(take_signs)),
    "lion": pc.chain(lion(), pc.bucketize(), pc.average()),
    "lion after": pc.chain(pc.bucketize(), pc.average(), lion()),
    "integers": pc.chain(pc.momentum(), integer_votes(), pc.average()),
    "reducer": pc.chain(pc.bucketize(), vote()),
    "codec": pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(sign_bytes()), pc.average()),
    "linear": pc.chain(pc.linear(torch.sign, torch.sign), pc.average()),
    "delay": pc.chain(delayed(), pc.average()),
}
