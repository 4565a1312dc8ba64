"""Tests ``backward_codec=``: the bytes and the rounding of a compressed backward pass."""

import pickle

import pytest
import torch

import ptcollect as pc
from tests.support.forward_ad import load_forward_ad
from tests.support.ranks import on_ranks

load_forward_ad()


def shift(x, **codecs):
    n = pc.axis_size()
    return pc.ppermute(x, [(rank, (rank + 1) % n) for rank in range(n)], **codecs)


def wrap(*stages):
    def run(x, codec=None, backward_codec=None):
        settings = [pc.compress(codec, backward_codec=backward_codec)] if codec or backward_codec else []
        return pc.chain(*settings, *stages)(x)

    return run


def average(xs):
    return xs.mean(0).expand_as(xs)


# Each call maps a rank's matrix of n rows. Its oracle maps those of all ranks, stacked.
CALLS = {
    "all_to_all": (lambda x, **codecs: pc.all_to_all(x, 0, 0, **codecs), lambda xs: xs.transpose(0, 1)),
    "ppermute": (shift, lambda xs: xs.roll(1, 0)),
    "all_gather": (lambda x, **codecs: pc.all_gather(x[0], **codecs), lambda xs: xs[:, 0].expand_as(xs)),
    "tiled": (lambda x, **codecs: pc.all_gather(x[:1], tiled=True, **codecs), lambda xs: xs[:, 0].expand_as(xs)),
    "average": (wrap(pc.bucketize(), pc.average()), average),
    "mapped": (wrap(pc.all_to_all_avg(), pc.scale(2.0)), lambda xs: 2 * average(xs)),
    "broadcast": (wrap(pc.broadcast()), lambda xs: xs[0].expand_as(xs)),
    "scatter": (wrap(pc.reduce_scatter()), lambda xs: average(xs) * torch.eye(len(xs)).unsqueeze(2)),
}


def draw(n, width=2048):
    """Return the inputs and the cotangents of all ranks."""
    return torch.randn(2, n, n, width, generator=torch.Generator().manual_seed(0))


def pull_back(oracle, cotangents):
    inputs = torch.zeros_like(cotangents, dtype=torch.float64, requires_grad=True)
    return torch.autograd.grad(oracle(inputs), inputs, cotangents.double())[0]


def measure_error(result, expected):
    return float((result.detach().double() - expected).norm() / expected.norm().clamp(min=1e-30))


@on_ranks(2, 3, name=list(CALLS))
def test_sqrt8_in_both_directions_sends_a_quarter_of_the_bytes(rank, n, name):
    (call, oracle), (inputs, cotangents) = CALLS[name], draw(n)
    expected = pull_back(oracle, cotangents)[rank]

    def exchange(**codecs):
        x = inputs[rank].clone().requires_grad_()
        with pc.traffic() as sent:
            result = call(x, **codecs)
            result.backward(cotangents[rank])
        return sent.bytes, measure_error(result, oracle(inputs)[rank]), measure_error(x.grad, expected)

    dense_bytes, *errors = exchange()
    assert max(errors) < 1e-6
    both_bytes, *errors = exchange(codec="sqrt8", backward_codec="sqrt8")
    assert both_bytes <= 0.27 * dense_bytes
    assert max(errors) < 0.03
    assert exchange(codec="sqrt8")[2] < 1e-6
    assert exchange(backward_codec="sqrt8")[1] < 1e-6


def check_draws(gradients, expected):
    """Assert that the `gradients` of equal calls differ, and that their errors cancel."""
    assert len({gradient.numpy().tobytes() for gradient in gradients}) == len(gradients)
    assert measure_error(torch.stack(gradients).mean(0), expected) < 0.25 * measure_error(gradients[0], expected)


@on_ranks(2, name=["all_to_all", "all_gather", "average", "mapped"], codec=["sqrt8", "sqrt4", "stochastic"])
def test_equal_gradients_get_independent_errors_on_real_ranks(rank, n, name, codec):
    (call, oracle), (inputs, cotangents) = CALLS[name], draw(n)
    codec = pc.codecs.int8(stochastic=True) if codec == "stochastic" else codec
    x = inputs[rank].clone().requires_grad_()
    gradients = [torch.autograd.grad(call(x, backward_codec=codec), x, cotangents[rank])[0] for _ in range(36)]
    check_draws(gradients, pull_back(oracle, cotangents)[rank])


@pytest.mark.parametrize("name", ["all_to_all", "ppermute", "all_gather", "average"])
def test_equal_gradients_get_independent_errors_on_virtual_ranks(name):
    (call, oracle), (inputs, cotangents) = CALLS[name], draw(2)
    gradient = torch.func.grad(lambda x, cotangent: (call(x, backward_codec="sqrt8") * cotangent).sum())
    check_draws([pc.vmap(gradient)(inputs, cotangents) for _ in range(36)], pull_back(oracle, cotangents))


def test_forward_mode_stays_exact_and_a_second_backward_pass_is_close():
    (call, oracle), (inputs, vectors) = CALLS["all_gather"], draw(3, 300)
    function = pc.vmap(lambda x: call(x, backward_codec="sqrt8"))
    assert torch.equal(torch.func.jvp(function, (inputs,), (vectors,))[1], oracle(vectors))

    def differentiate_twice(function, x):
        gradient = torch.func.grad(lambda x: function(x).pow(3).sum())
        return torch.func.grad(lambda x: (gradient(x) * vectors).sum())(x)

    assert (
        1e-4 < measure_error(differentiate_twice(function, inputs), differentiate_twice(oracle, inputs.double())) < 0.03
    )


def test_a_mean_gives_all_ranks_the_same_gradient_bits():
    inputs, cotangents = draw(4, 300)
    inner = pc.chain(pc.shard("b"), pc.compress("int8"), pc.all_to_all_avg(axis="a"))
    mean = pc.compress("bf16", backward_codec="sqrt8")(inner)
    gradient = torch.func.grad(lambda x, cotangent: (mean(x) * cotangent).sum())
    gradients = pc.vmap(gradient, axes={"a": 2, "b": 2})(inputs, cotangents)
    assert torch.equal(gradients, gradients[0].expand_as(gradients))
    assert 1e-4 < measure_error(gradients, average(cotangents)) < 0.03


@on_ranks(3, dtype=[torch.bfloat16, torch.float16, torch.float64, torch.complex64])
def test_all_gather_encodes_any_float_and_leaves_other_values_exact(rank, n, dtype):
    rows = torch.randn(n, 7, 90, dtype=dtype, generator=torch.Generator().manual_seed(0))
    tree = {"x": rows[rank].T, "ids": torch.tensor([2**40 + rank]), "loss": 0.1 * rank, "empty": rows[rank, :0]}
    gathered = pc.all_gather(tree, codec="sqrt8")
    assert 0 < (gathered["x"] - rows.mT).abs().max() < 0.15
    assert gathered["ids"].flatten().tolist() == [2**40 + each for each in range(n)]
    assert gathered["loss"].tolist() == [0.1 * each for each in range(n)]
    assert gathered["empty"].shape == (n, 0, 90)
    assert torch.equal(pc.all_gather(gathered["x"])[0], gathered["x"])


@on_ranks(2)
def test_an_overflow_survives_the_backward_codec(rank, n):
    x = torch.ones(2, 300, requires_grad=True)
    cotangent = torch.ones(2, 300).index_fill(1, torch.tensor([5]), torch.inf if rank else 1.0)
    pc.all_to_all(x, 0, 0, backward_codec="sqrt8").backward(cotangent)
    assert x.grad.isfinite().all(1).tolist() == [True, False]


@on_ranks(2)
def test_weighted_float16_leaves_under_a_codec_are_not_taken_for_random(rank, n):
    inputs = torch.randn(n, 600, generator=torch.Generator().manual_seed(0)).half()

    @pc.transform
    async def squash(tree, reduce):
        return await reduce({path: leaf.tanh() for path, leaf in tree.items()})

    x, share = inputs[rank].clone().requires_grad_(), 2 * (rank + 1) / 3
    pc.chain(squash(), pc.compress("sqrt8"), pc.average())(x, weight=rank + 1).sum().backward()
    assert measure_error(x.grad, share / (share * inputs[rank].double()).cosh().square()) < 0.01

    noisy = pc.chain(pc.stateless(lambda x: x * torch.rand_like(x)), pc.compress("sqrt8"), pc.average())
    with pytest.raises(pc.PipelineError, match="draws random numbers"):
        noisy(x, weight=rank + 1).sum().backward()


@pytest.mark.parametrize(("codec", "text"), [("bf16", '"bf16"'), (None, "None")])
def test_the_option_prints_parses_and_pickles(codec, text):
    pipeline = pc.chain(pc.compress(codec, backward_codec="sqrt8"), pc.average())
    assert repr(pipeline) == f'chain(compress({text}, backward_codec="sqrt8"), average())'
    assert pipeline == pc.parse(repr(pipeline)) == pickle.loads(pickle.dumps(pipeline))


def test_a_backward_codec_that_cannot_work_raises_before_the_call():
    with pytest.raises(pc.PipelineError, match="backward codec's output cannot be summed"):
        pc.chain(pc.compress("bf16", backward_codec="sqrt8"), pc.all_reduce())
    with pytest.raises(ValueError, match="unknown codec 'sqrt9'"):
        pc.all_gather(torch.ones(1), backward_codec="sqrt9")
