"""Registered containers, and paths that look like patterns."""

from dataclasses import dataclass

import optree
import pytest
import torch
from torch.testing import assert_close
from torch.utils import _pytree as pytree

import ptcollect as pc


class Masked:
    def __init__(self, values, indices):
        self.values, self.indices = values, indices


class Pair:
    def __init__(self, w):
        self.w = w


@dataclass
class Layer:
    w: torch.Tensor
    b: torch.Tensor | None


pytree.register_pytree_node(Masked, lambda x: ([x.values], x.indices), lambda leaves, indices: Masked(*leaves, indices))
optree.register_pytree_node(Pair, lambda x: ((x.w,), None), lambda _, parts: Pair(*parts), namespace="another")
torch.export.register_dataclass(Layer, serialized_type_name="test_containers.Layer")


def test_a_node_may_keep_a_tensor_in_its_metadata():
    for step in range(2):
        trees = [Masked(torch.full((3,), 2.0 * rank), torch.arange(3) + step) for rank in range(2)]
        mean = pc.simulate(pc.ring_reduce(), trees).trees[0]
        assert_close((mean.values, mean.indices), (torch.ones(3), torch.arange(3) + step))


@pytest.mark.parametrize("pipeline", [pc.average(), pc.partition({"*": pc.average()})], ids=repr)
def test_an_unknown_node_is_told_the_namespace(pipeline):
    with pytest.raises(TypeError, match=r"""leaf 'fc'.*Pair.*optree and namespace="ptcollect\""""):
        pipeline({"fc": Pair(torch.ones(2))})


def test_a_field_that_is_none_is_a_missing_leaf():
    trees = [Layer(torch.tensor(1.0), None), Layer(torch.tensor(3.0), torch.tensor(8.0))]
    for mean in pc.simulate(pc.average(), trees, missing="zeros").trees:
        assert (mean.w, mean.b) == (2, 4)
    assert pc.simulate(pc.average(), trees[:1] * 2).trees[0].b is None


@pytest.mark.parametrize(("pattern", "doubled"), [("h[0].w", "h[0].w"), ("h[0].*", "h[0].w"), ("h[12].w", "h1.w")])
def test_brackets_in_a_pattern_are_a_class_or_themselves(pattern, doubled):
    tree = dict.fromkeys(("h[0].w", "h[1].w", "h1.w"), torch.ones(()))
    result = pc.partition({pattern: pc.scale(2.0), "*": pc.chain()})(tree)
    assert [path for path in tree if result[path] == 2] == [doubled]
