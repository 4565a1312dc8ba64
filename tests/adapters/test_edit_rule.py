"""Tests the samples of the weights and the rule that judges them, without ranks."""

import pytest
import torch
from torch import nn

from ptcollect.adapters.checks.sampler import Sampler
from ptcollect.adapters.parameters.edit_rule import Samples, judge_write, measure_values
from ptcollect.migrations.edits import migrate_samples

SHAPES = [(3,), (65,), (5000,), (7, 3), (40, 40), (4096, 64), (301, 767), (9000, 2), (130, 3, 5, 5), (2, 9000)]
UPDATE = 1e-3


def record_step(start, stepped, end=None):
    """Return the record of a step of the parameters from `start` to `stepped`, and of a round to `end`."""
    sampler = Sampler(start)
    first = sampler.read()
    counts = torch.tensor(sampler.group_counts)
    return Samples(
        owners=torch.repeat_interleave(counts),
        firsts=counts.cumsum(0) - counts,
        rounding=torch.full((len(start), 1), 1e-6),
        is_rescaled=None,
        start=first,
        stepped=Sampler(stepped).read(),
        end=Sampler(end or stepped).read(),
        excess=torch.zeros(len(start), 2),
        has_moved=end is not None,
    )


def find_edits(samples, weights):
    return judge_write(samples, Sampler(weights).read())[0].tolist()


def draw_step(shapes):
    torch.manual_seed(0)
    start = [torch.randn(shape).sign() * (0.5 + torch.rand(shape)) for shape in shapes]
    return start, [weight + UPDATE * torch.randn_like(weight) for weight in start]


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_every_row_has_two_samples_in_any_layout(shape):
    positions = torch.arange(float(torch.Size(shape).numel())).view(shape)
    samples = Sampler([positions]).read()
    width = positions[0].numel()
    counts = torch.bincount(samples.unique().long() // width, minlength=shape[0])
    assert counts.min() >= min(width, 2)
    assert torch.equal(Sampler([positions.transpose(0, -1).contiguous().transpose(0, -1)]).read(), samples)


def test_samples_reach_all_columns_and_follow_new_data():
    columns = torch.arange(768.0).expand(512, 768).contiguous()
    assert len(set((Sampler([columns]).read()[0] // 96).tolist())) == 8
    sampler = Sampler([param := nn.Parameter(torch.zeros(3))])
    sampler.read()
    param.data = torch.ones(3)
    assert sampler.read().all()


def test_the_measures_are_the_first_norm_and_the_largest_sample():
    start, stepped = draw_step(SHAPES)
    samples = record_step(start, stepped)
    for weight, (norm, peak) in zip(start, measure_values(samples.start, samples), strict=True):
        own = Sampler([weight]).read().double()
        assert (norm, peak) == (pytest.approx(float(own[0].norm()), rel=1e-5), own.abs().max())


@pytest.mark.parametrize("index", range(len(SHAPES)))
def test_any_single_row_is_an_edit_of_its_parameter_alone(index):
    start, stepped = draw_step(SHAPES)
    samples = record_step(start, stepped)
    rows = SHAPES[index][0]
    for row in (0, rows - 1, *torch.randint(rows, (5,)).tolist()):
        weights = [weight.clone() for weight in stepped]
        weights[index][row] = 0
        assert find_edits(samples, weights) == [each == index for each in range(len(SHAPES))]


@pytest.mark.parametrize("shape", [(1, 512, 8), (8, 512, 64), (1, 1, 200, 32)], ids=str)
def test_a_row_of_a_stack_of_tables_is_an_edit(shape):
    start, stepped = draw_step([shape])
    for row in range(0, shape[-2], 37):
        weight = stepped[0].clone()
        weight.view(-1, shape[-1])[row] = 0
        assert find_edits(record_step(start, stepped), [weight]) == [True]


@pytest.mark.parametrize("shape", [(4096, 64), (10, 256), (12, 4)], ids=str)
def test_a_row_that_the_last_step_has_updated_alone_is_an_edit(shape):
    (start,), (stepped,) = draw_step([shape])
    stepped[1:] = start[1:]
    weight = stepped.clone()
    weight[0] = 0
    assert find_edits(record_step([start], [stepped]), [weight]) == [True]


def test_a_small_write_to_all_rows_is_an_edit_beside_a_row_with_large_updates():
    (start,), (stepped,) = draw_step([(4096, 64)])
    stepped[7] += 1.0
    assert find_edits(record_step([start], [stepped]), [0.98 * stepped]) == [True]


def test_a_large_move_of_a_round_hides_no_row():
    start, stepped = draw_step([(4096, 64)])
    end = [3 * stepped[0]]
    weight = end[0].clone()
    weight[9] = 0
    assert find_edits(record_step(start, stepped, end), [weight]) == [True]


def test_taking_back_a_step_and_a_repeated_write_are_training():
    start, stepped = draw_step(SHAPES)
    samples = record_step(start, stepped)
    assert not any(find_edits(samples, start))
    decayed = [0.9 * weight for weight in stepped]
    is_edited, excess = judge_write(samples, Sampler(decayed).read())
    assert is_edited.all()
    assert not any(find_edits(samples._replace(excess=excess), decayed))


def test_a_record_of_format_8_leaves_the_next_write_to_the_first_groups():
    (start,), (stepped,) = draw_step([(4096, 64)])
    samples = record_step([start], [stepped])
    rows = {"start": samples.start[:1], "stepped": samples.end[:1], "end": samples.end[:1], "excess": torch.zeros(1)}
    migrated = samples._replace(excess=migrate_samples({"names": ["w"], "rows": rows})["rows"]["excess"])
    weight = stepped.clone()
    weight[7] = 0
    assert find_edits(migrated, [weight]) == [False]
    assert find_edits(migrated, [0.9 * stepped]) == [True]
