"""Tests the timeline of a simulated call, its export as a Perfetto trace, and its plots."""

from __future__ import annotations

import itertools
import json
import sys

import pytest
import torch

import ptcollect as pc

LINK = pc.Link(1e6, latency=0.5, message_overhead=0.25)


def timeline(n=3, **options):
    sync = pc.chain(pc.compress("bf16"), pc.ring_reduce())
    return pc.simulate(sync, [torch.ones(1500)] * n, link=LINK, codec_speed={"bf16": 1e5}, **options).timeline


def test_message_times_follow_the_links_bandwidth_latency_and_overhead():
    run = pc.simulate(pc.gather_avg(), [torch.ones(250_000)] * 3, link=LINK, check="off")
    first, second = run.timeline.messages
    assert (first.source, first.destination, first.size) == (1, 0, 1_000_000)
    assert (first.leaves, first.left, first.arrives, first.arrived) == (0.0, 1.25, 0.5, 1.75)
    assert (second.source, second.leaves, second.arrived) == (2, 1.25, 3.0)  # the port into rank 0 was busy
    assert run.seconds == [3.0, 1.25, 2.5]


def test_a_simulated_rank_sends_one_message_and_receives_one_message_at_a_time():
    trees = [{str(i): torch.ones(1000 * (i + 1)) for i in range(7)}] * 5
    for pipeline in (pc.ring_reduce(), pc.all_to_all_avg(), pc.all_reduce(), pc.broadcast(root=1)):
        messages = pc.simulate(pipeline, trees, link=LINK).timeline.messages
        for ends in (
            lambda m: (m.source, "out", m.leaves, m.left),
            lambda m: (m.destination, "in", m.arrives, m.arrived),
        ):
            ports = {}
            for rank, _, start, end in sorted(map(ends, messages)):
                assert start >= ports.get(rank, 0.0) - 1e-9
                ports[rank] = end


def test_timeline_intervals_of_one_rank_do_not_overlap():
    run = timeline()
    for rank in range(3):
        spans = sorted((span.start, span.end) for span in run.spans if span.rank == rank)
        assert all(end <= start + 1e-9 for (_, end), (start, _) in itertools.pairwise(spans))
        assert sum(end - start for start, end in spans) == pytest.approx(run.seconds, rel=0.2)


def test_a_saved_timeline_is_a_valid_perfetto_trace(tmp_path):
    path = tmp_path / "trace.json"
    run = timeline()
    run.save(path)
    events = json.loads(path.read_text())["traceEvents"]
    assert {event["ph"] for event in events} == {"M", "X", "s", "f"}
    for event in events:
        assert isinstance(event["pid"], int)
        assert isinstance(event["tid"], int)
        if event["ph"] == "X":
            assert event["ts"] >= 0
            assert event["dur"] >= 0
            assert event["name"]
    flows = {kind: {event["id"]: event for event in events if event["ph"] == kind} for kind in ("s", "f")}
    assert flows["s"].keys() == flows["f"].keys() == set(range(len(run.messages)))
    slices = [event for event in events if event["ph"] == "X"]
    for number, start in flows["s"].items():
        end = flows["f"][number]
        assert end["bp"] == "e"
        assert end["ts"] >= start["ts"]
        for flow in (start, end):  # each end is bound to the slice that begins there
            assert any(
                (each["pid"], each["tid"], each["ts"]) == (flow["pid"], flow["tid"], flow["ts"]) for each in slices
            )
    names = {event["args"]["name"] for event in events if event["name"] == "process_name"}
    assert names == {"rank 0", "rank 1", "rank 2"}


def test_draw_writes_svg_and_png_files(tmp_path):
    for name in ("schedule.svg", "schedule.png"):
        timeline(check="off").draw(tmp_path / name, title="a ring of three")
        assert (tmp_path / name).stat().st_size > 5000
    text = (tmp_path / "schedule.svg").read_text()
    assert "a ring of three" in text
    assert "ring_reduce" in text


def test_compute_spans_are_drawn_at_their_start_times_and_durations(monkeypatch, tmp_path):
    drawn = []
    figure = sys.modules["ptcollect.engine.simulation.timeline"].figure
    monkeypatch.setattr(
        "ptcollect.engine.simulation.timeline.figure", lambda *size: drawn.append(figure(*size)) or drawn[-1]
    )
    run = pc.simulate(
        pc.chain(pc.compress("int8"), pc.ring_reduce()),
        [torch.zeros(1000)] * 2,
        link=pc.Link("1gbit", latency="1ms"),
        codec_speed={"int8": 1e6},
    )
    run.timeline.draw(tmp_path / "x.png")
    work = [span for span in run.timeline.spans if not span.waits]
    bars = drawn[0].axes[0].patches
    assert len(work) > 4
    assert [bar.get_x() for bar in bars] == pytest.approx([1e3 * span.start for span in work])
    assert [bar.get_width() for bar in bars] == pytest.approx([1e3 * (span.end - span.start) for span in work])


def test_draw_without_matplotlib_raises_an_import_error(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    with pytest.raises(ImportError, match="pip install matplotlib"):
        timeline().draw(tmp_path / "x.png")


def test_a_plan_for_a_small_world_size_has_a_timeline():
    cost = pc.plan(pc.ring_reduce(), {"w": (10,)}, world=3, link=LINK)
    assert cost.timeline.seconds == pytest.approx(cost.seconds)
    assert len(cost.timeline.messages) == sum(cost.messages) + 3 * 2
