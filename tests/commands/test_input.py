"""Tests how the commands read and validate input files, options and output paths."""

from __future__ import annotations

import errno
import json
import os
import re
from pathlib import Path

import pytest
import typer
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

import ptcollect as pc
from ptcollect.commands.arguments import check_output, read_shapes
from ptcollect.commands.bench import bench
from ptcollect.commands.candidates import as_code
from ptcollect.commands.doctor import doctor
from ptcollect.commands.plan import plan
from ptcollect.engine.simulation.speed import Speeds

NODES = {"inside": {"bandwidth": 2}, "between": {"bandwidth": 1}, "ranks_per_node": 2}
JOB = ("--params", "100K", "--world", "2", "--bandwidth", "1gbit")


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return tmp_path_factory.mktemp("input") / "mine.json"


def invoke(command, *arguments, columns=250):
    app = typer.Typer()
    app.command()(command)
    return CliRunner().invoke(app, [*map(str, arguments)], env={"COLUMNS": str(columns)})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_json_files_load_in_utf8_and_utf16(file, encoding):
    file.write_text('{"bandwidth": "1gbit",\r\n"latency": "50 µs"}', encoding)
    assert pc.Link.load(file) == pc.Link(125e6, 50e-6)
    file.write_text('{"größe": [2, 3]}', encoding)
    assert read_shapes(file) == {"größe": (2, 3)}
    file.write_text('{"int8(block=64)": 4}', encoding)
    assert Speeds(file).seconds(f"encode {pc.codecs.int8(64)!r}", 8) == 2


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"bandwidth": 1, "Latency": 1}', "'Latency'; did you mean 'latency'"),
        ('{"bandwidth": 1, "overhead": 1}', "did you mean 'message_overhead'"),
        ('{"bandwith": 1}', "did you mean 'bandwidth'"),
        ('{"bandwidth": 1, "bandwidth": 2}', "appears twice"),
        ('{"bandwidth": [1, 2]}', "square matrix"),
        ('{"bandwidth": 1,}', "line 1 column"),
        (json.dumps(NODES | {"sharedUplink": False}), "did you mean 'shared_uplink'"),
        (json.dumps(NODES | {"shared_uplink": "false"}), "without quotes"),
        ('{"bandwidth": 1, "latency": Infinity}', r"latency\): expected a finite number"),
        ('{"bandwidth": 1, "message_overhead": [[0, 1e999], [0, 0]]}', r"\[0\]\[1\]: expected a finite number"),
        (json.dumps(NODES | {"ranks_per_node": 2.5}), "ranks_per_node"),
    ],
)
def test_errors_in_a_link_file_name_the_file(file, content, message):
    file.write_text(content)
    with pytest.raises(ValueError, match=f"mine.json: .*{message}"):
        pc.Link.load(file)


def test_a_link_file_may_have_a_whole_float_and_an_infinite_diagonal(file):
    file.write_text(json.dumps(NODES | {"ranks_per_node": 4.0}))
    assert repr(pc.Link.load(file).node_size) == "4"
    file.write_text('{"bandwidth": Infinity, "latency": [[Infinity, 1], [2, Infinity]]}')
    assert pc.Link.load(file).route(1, 0).latency == 2


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_the_plan_command_refuses_a_huge_round(backend):
    result = invoke(plan, *JOB, "--backend", backend, "--pipelines", "recipes.diloco(1000000000)")
    assert result.exit_code == 2
    assert "has 1,000,000,000 steps" in result.output


def test_unknown_keys_in_link_and_speed_settings_warn(file):
    file.write_text('{"bandwidth": 1, "rtt": "20ms", "note": "office"}')
    with pytest.warns(UserWarning, match=r"mine.json: the keys \['rtt'\] have no effect"):
        pc.Link.load(file)
    with pytest.warns(UserWarning, match="did you mean codecs.topk"):
        Speeds({"top_k(0.1)": 1.0})


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (plan, (*JOB, "--pipelines", "chain(compress(my_int8()), average())")),
        (plan, (*JOB, "--pipelines", 'chain(compress("my_int8"), average())')),
        (bench, ("--local", "2", "--pipelines", "my_avg()")),
        (bench, ("--local", "2", "--codecs", "my_int8")),
    ],
)
def test_an_unknown_stage_names_the_functions_that_accept_custom_ones(command, arguments):
    result = invoke(command, *arguments, columns=1000)
    assert result.exit_code == 2
    assert "pass a custom one to pc.plan or pc.simulate" in result.output
    assert "pc.attach" in result.output


def test_other_errors_in_a_pipeline_do_not_mention_custom_stages():
    result = invoke(plan, *JOB, "--pipelines", "topk(7)")
    assert "expected a fraction" in result.output
    assert "custom" not in result.output


def test_the_plan_command_does_not_warn_about_codecs_that_were_not_measured(file):
    file.write_text('{"int8": 1e9}')
    result = invoke(plan, *JOB, "--pipelines", "bf16", "--codec-speed", file)
    assert result.exit_code == 0
    assert "no entry" not in result.output


def predict_with_speeds(file, speeds, *options):
    """Return the milliseconds of each pipeline with the file of `speeds`, and the output."""
    file.write_text(json.dumps(speeds))
    options += () if speeds is None else ("--codec-speed", file)
    result = invoke(plan, "--params", "10M", "--world", "2", *options, columns=200)
    assert result.exit_code == 0, result.output
    return dict(re.findall(r"^(\w+) +([\d.]+) ms", result.output, re.MULTILINE)), result.output


@pytest.mark.parametrize(
    ("speeds", "stand_in"),
    [({"sqrt8": [1e8, 2e8], "topk": 1e6}, "sqrt8"), ({"int8": 1e9, "sqrt4": [1e8, 2e8], "copy": 1e12}, "sqrt4")],
)
def test_the_plan_command_gives_an_unmeasured_codec_the_speed_of_a_measured_one(file, speeds, stand_in):
    expected, complete_output = predict_with_speeds(file, speeds | {"sqrt5": [1e8, 2e8]}, "--pipelines", "sqrt5")
    times, output = predict_with_speeds(file, speeds, "--pipelines", "sqrt5")
    assert times["sqrt5"] == expected["sqrt5"]
    assert f"--codec-speed lacks sqrt5, which gets the speed of {stand_in}." in output
    assert "lacks" not in complete_output


@pytest.mark.parametrize(
    ("name", "speeds", "missing"), [("low_rank", {"sqrt8": 1e8}, "multiply"), ("sqrt5", {}, "sqrt5")]
)
def test_the_plan_command_estimates_other_unmeasured_work_as_without_a_file(file, name, speeds, missing):
    expected, _ = predict_with_speeds(file, None, "--pipelines", name)
    times, output = predict_with_speeds(file, speeds, "--pipelines", name)
    assert times[name] == expected[name]
    assert f"--codec-speed lacks {missing}, whose time is estimated." in output


def test_the_plan_command_names_an_unmeasured_codec_on_gpus(file):
    _, output = predict_with_speeds(file, {"sqrt8": 1e10}, "--pipelines", "sqrt8,sqrt5", "--backend", "nccl")
    assert "--codec-speed lacks sqrt5, whose time is estimated." in output
    assert "lacks sqrt8" not in output


KEYS = st.sampled_from([*NODES, "bandwidth", "latency", "codecs", "codec", "int8"])
CONTENTS = st.recursive(
    st.sampled_from([None, True, 0, 2, -1.5, "1gbit", ""]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.filterwarnings("ignore:.*have no effect")
@settings(derandomize=True, database=None, deadline=None)
@given(CONTENTS)
def test_arbitrary_json_input_either_loads_or_raises_an_error_that_names_the_file(file, content):
    file.write_text(json.dumps(content))
    messages = []
    for read in (pc.Link.load, Speeds, read_shapes):
        try:
            read(file)
        except (ValueError, TypeError) as error:
            messages.append(str(error))
    assert all(message.startswith(str(file)) for message in messages)


@pytest.mark.filterwarnings("ignore:partition. the rule .* is never used")
def test_special_characters_in_partition_patterns_are_printed_verbatim(tmp_path):
    pattern = "*.[qkv][/.]$a_$:smile:scale("
    pipeline = pc.partition({pattern: pc.ring_reduce(), "*": pc.ring_reduce()})
    result = invoke(plan, "--params", "1k", "--world", 2, "--pipelines", pipeline, "--plot", tmp_path / "p.svg")
    assert result.exit_code == 0
    assert f"[1] {pipeline}" in result.output.splitlines()
    assert eval(as_code(pipeline)) == pipeline


def test_errors_name_the_option():
    assert "--compute: expected" in invoke(plan, "--params", "1k", "--world", 2, "--compute", "soon").output
    assert "at most 10T" in invoke(plan, "--params", "124000000B", "--world", 2).output
    assert "this machine has" in invoke(bench, "--params", "10T").output


PLAN = ("--params", "1k", "--world", 2)
OUTPUTS = [(plan, PLAN, "--json"), (plan, PLAN, "--plot"), (bench, ("--local", 2), "--json"), (doctor, (), "--json")]


@pytest.fixture
def no_work(monkeypatch, tmp_path):
    """Fail the test if a command gets past argument validation. Also change to an empty working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RANK", raising=False)
    for name in ("commands.job.compare", "spmd", "commands.doctor.faulthandler.dump_traceback_later"):
        monkeypatch.setattr(f"ptcollect.{name}", lambda *_, **__: pytest.fail("the work began"))


def deny(**_):
    raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))


@pytest.mark.usefixtures("no_work")
@pytest.mark.parametrize(("command", "arguments", "option"), OUTPUTS)
@pytest.mark.parametrize(
    ("path", "reason"),
    [
        (".", "it is a folder"),
        ("missing/out.svg", "there is no folder missing"),
        ("old.svg/out.svg", "there is no folder old.svg"),
        ("link.svg", "there is no folder"),
        ("old.svg", "it is read-only"),
        ("new.svg", "Permission denied"),
    ],
)
def test_an_unwritable_output_path_is_reported_before_the_command_runs(
    monkeypatch, command, arguments, option, path, reason
):
    Path("old.svg").touch()
    Path("link.svg").symlink_to("missing/out.svg")
    with monkeypatch.context() as patch:  # permissions do not stop root
        patch.setattr("os.access", lambda _, mode: mode != os.W_OK)
        patch.setattr("tempfile.TemporaryFile", deny)
        result = invoke(command, *arguments, option, path)
    assert result.exit_code == 2
    assert f"cannot write {path}: {reason}" in result.output


@pytest.mark.usefixtures("no_work")
def test_an_unknown_plot_format_is_reported_before_the_command_runs():
    assert "--plot: expected a file name that ends in .png" in invoke(plan, *PLAN, "--plot", "out.txt").output


def test_validating_an_output_path_neither_creates_nor_modifies_the_file(tmp_path):
    (tmp_path / "old.json").write_text("[]")
    for name in ("old.json", "new.json"):
        check_output(tmp_path / name)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"old.json": "[]"}
