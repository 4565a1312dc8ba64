"""The commands accept the spellings of the manual, and question numbers that could mean something else."""

import pytest

from ptcollect.commands.bench import bench
from ptcollect.commands.doctor import doctor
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
