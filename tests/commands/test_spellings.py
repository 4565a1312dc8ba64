"""The commands accept the spellings of the manual, and question numbers that could mean something else."""

import json

import pytest

import ptcollect as pc
from ptcollect.commands.bench import bench
from ptcollect.commands.doctor import doctor
from ptcollect.commands.plan import plan
from tests.commands.test_input import invoke

LIMITS = [(doctor, "--timeout"), (bench, "--timeout"), (bench, "--limit")]


def read_options(command, *arguments):
    """Return the values that `command` would be called with, or the result of a usage error."""
    values = {}

    def record(**options):
        values.update(options)

    record.__wrapped__, record.__annotations__ = command, command.__annotations__
    result = invoke(record, *arguments)
    return values or result


@pytest.mark.parametrize(("command", "option"), LIMITS)
@pytest.mark.parametrize(
    ("text", "seconds"), [("2min", 120), ("2 min", 120), ("90s", 90), ("20", 20), ("1.5", 1.5), ("inf", 1e6)]
)
def test_a_time_limit_takes_a_unit_and_a_bare_number_means_seconds(command, option, text, seconds):
    assert read_options(command, option, text)[option.removeprefix("--")] == seconds


@pytest.mark.parametrize(("command", "option"), LIMITS)
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("20ms", "expected a time of at least 1 s"),
        ("nan", "expected a time of at least 1 s"),
        ("soon", "expected seconds, or text such as \"2min\", got 'soon'"),
        ("2m", 'ambiguous; write "2min" or "2ms"'),
    ],
)
def test_an_invalid_time_limit_is_a_usage_error(command, option, text, message):
    result = read_options(command, option, text)
    assert result.exit_code == 2
    assert option in result.output
    assert message in result.output


@pytest.mark.parametrize("command", [doctor, bench])
def test_devices_and_backends_may_be_in_capitals(command):
    options = read_options(command, "--device", "CPU", "--backend", "Gloo")
    assert (options["device_name"], options["backend"]) == ("cpu", "gloo")


@pytest.mark.parametrize(("ranks", "message"), [(257, "expected at most 256 ranks, got 257"), (1, "at least two")])
def test_an_impossible_number_of_local_ranks_is_a_usage_error(ranks, message):
    result = invoke(bench, "--local", ranks, "--params", "1K")
    assert result.exit_code == 2
    assert "--local" in result.output
    assert message in result.output


SMALL_JOB = ("--params", "10k", "--world", 4, "--ranks-per-node", 2, "--pipelines", "dense")


@pytest.mark.parametrize(
    ("option", "spelling", "meaning"),
    [
        ("--wrapper", "FSDP2", "fsdp"),
        ("--wrapper", "HSDP", "hsdp"),
        ("--wrapper", "DDP", "ddp"),
        ("--param-dtype", "bf16", "bfloat16"),
        ("--param-dtype", "torch.bfloat16", "bfloat16"),
        ("--param-dtype", "FP32", "float32"),
        ("--backend", "NCCL", "nccl"),
    ],
)
def test_plan_accepts_the_spellings_of_the_manual(option, spelling, meaning):
    results = [invoke(plan, *SMALL_JOB, "--backend", "nccl", option, text) for text in (spelling, meaning)]
    assert results[0].exit_code == 0
    assert results[0].output == results[1].output


def test_a_dtype_that_plan_does_not_model_is_a_usage_error():
    result = invoke(plan, *SMALL_JOB, "--backend", "nccl", "--param-dtype", "fp16")
    assert result.exit_code == 2
    assert """--param-dtype: expected "float32" or "bfloat16", got 'fp16'""" in result.output


@pytest.fixture
def plan_with_link(tmp_path):
    def run(link):
        file = tmp_path / "link.json"
        if isinstance(link, pc.Link):
            link.save(file)
        else:
            file.write_text(json.dumps(link))
        result = invoke(plan, "--params", "10k", "--world", 2, "--pipelines", "dense", "--link", file)
        assert result.exit_code == 0, result.output
        return result.output

    return run


def test_a_bare_number_in_a_link_file_keeps_its_meaning(plan_with_link):
    output = plan_with_link({"bandwidth": 1000, "latency": 20})
    assert "Network: 0.008 Mbit/s, 20 s round trip" in output
    assert 'is ambiguous, and is read as 20 s. Write "20s" or "20ms".' in output
    assert 'is ambiguous, and is read as 1000 B/s. Write "1000B/s" or "1000Mbit/s".' in output


@pytest.mark.parametrize(
    ("link", "key"),
    [
        ({"bandwidth": "1gbit", "message_overhead": 1.5}, "message_overhead"),
        ({"bandwidth": "1gbit", "latency": [[0, 20], [20, 0]]}, "latency"),
        ({"inside": {"bandwidth": "9gbit"}, "between": {"bandwidth": 1000}, "ranks_per_node": 1}, "bandwidth"),
    ],
)
def test_each_kind_of_entry_in_a_link_file_is_questioned(plan_with_link, link, key):
    (note,) = (line for line in plan_with_link(link).splitlines() if "ambiguous" in line)
    assert note.startswith(f'"{key}"')


@pytest.mark.parametrize(
    "link",
    [
        {"bandwidth": 125000000, "latency": 0.02, "message_overhead": 0},
        {"bandwidth": "1000B/s", "latency": "20s"},
        {"bandwidth": [[1, 1e9], [1e9, 1]]},
        pc.Link("1mbit", latency="2s"),
    ],
)
def test_a_clear_or_saved_link_file_is_not_questioned(plan_with_link, link):
    assert "ambiguous" not in plan_with_link(link)
