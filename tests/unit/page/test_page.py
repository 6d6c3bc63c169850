"""What the page shows of a run: thinned curves, words, and whatever a journal may hold."""

import itertools
import json
import math

import numpy as np
import pytest

from workflow.monitor.curve import BoundedCurve
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.page import state
from workflow.monitor.page.charts import CURVES, Chart, ChartInfo, Slope, TimelineChart, to_csv
from workflow.monitor.page.reader import CHARTS_FORMAT, read_page
from workflow.monitor.page.state import PageState
from workflow.monitor.thumbnails import encode_thumbnail
from workflow.state.journal import Journal, encode
from workflow.state.journal_reader import sample_events

ABOUT = ChartInfo(name="learning/x", title="x", unit="m", meaning="", nothing="")


def event(kind, **fields):
    return {"t": 1000.0, "source": "run", "event": kind, **fields}


def series(y, x=None):
    made = BoundedCurve(2**22)
    for at, value in zip(itertools.count() if x is None else x, y, strict=False):
        made.add(at, value)
    return made


def everywhere(chart, **wanted):
    return chart.drawn(-math.inf, math.inf, **{"width": 500, "mean": 1, **wanted})


def test_thinning_keeps_every_spike_and_few_points():
    y = np.random.default_rng(3).normal(size=100_000)
    y[[17, 50_001, 99_999]] = 50.0, -60.0, 70.0
    x, thinned = series(y).thinned(width=300)
    assert len(x) <= 2 * 300
    assert x == sorted(x)
    assert {50.0, -60.0, 70.0} <= set(thinned)
    assert all(y[int(at)] == value for at, value in zip(x, thinned, strict=True))


def test_past_its_limit_a_series_keeps_its_spikes_in_bounded_memory():
    made = BoundedCurve(limit=256)
    for step in range(10_000):
        made.add(step, {5000: 9.0, 123: -9.0}.get(step, 1.0))
    x, y = made.thinned(width=1000)
    assert 128 <= len(made) <= 256
    assert x == sorted(x)
    assert x[-1] == 9999
    assert (x[y.index(9.0)], x[y.index(-9.0)]) == (5000, 123)


def test_a_burst_does_not_take_the_pixels_of_what_is_sparse():
    x = [*np.linspace(0, 1, 50_000), *range(2, 100)]
    thinned, _ = series(np.sin(x), x).thinned(width=100)
    assert set(range(3, 99)) <= set(thinned)


def test_a_range_comes_with_its_neighbours_so_that_lines_reach_the_edges():
    assert series(range(10)).thinned(3.5, 5.5, width=100) == ([3, 4, 5, 6], [3, 4, 5, 6])
    assert BoundedCurve().thinned(0, 1, width=10) == ([], [])


def test_a_zoom_into_many_points_shows_them_all():
    x, _ = series(np.zeros(100_000)).thinned(500, 600, width=300)
    assert x == list(range(499, 602))


def test_means_are_of_the_last_so_many_points_wherever_one_looks():
    made = series([2.0, 4.0, 6.0, 8.0, 10.0])
    assert made.thinned(width=10, mean=2)[1] == [2.0, 3.0, 5.0, 7.0, 9.0]
    assert made.thinned(3, 4, width=10, mean=2) == ([2, 3, 4], [5.0, 7.0, 9.0])


def test_numbers_that_are_not_finite_are_counted_and_not_drawn():
    made = series([1.0, math.nan, math.inf, 2.0])
    assert made.thinned(width=10) == ([0, 3], [1.0, 2.0])
    assert made.not_finite == 2


def test_a_rate_begins_anew_when_a_new_process_counts_from_nothing():
    slope = Slope()
    assert [slope.at(t, n) for t, n in [(0, 0), (1, 2), (2, 4)]] == [None, 2.0, 2.0]
    assert [slope.at(t, n) for t, n in [(3, 0), (4, 1)]] == [None, 1.0]


def test_a_restarted_learner_leaves_a_gap_in_its_lane():
    lanes = TimelineChart(ABOUT)
    lanes.come("a", 1.0)
    lanes.go("a", 2.0)
    lanes.come("a", 5.0)
    lanes.now = 7.0
    (curve,) = everywhere(lanes)["curves"]
    assert curve["y"] == [0, 0, None, 0, 0]
    assert curve["x"] == [1.0, 2.0, 2.001, 5.0, 7.0]


def test_curves_that_cannot_be_told_apart_are_counted_instead():
    chart = Chart(ABOUT)
    for i in range(CURVES + 5):
        chart.add(f"learner-{i}", 0, 1.0)
    drawn = everywhere(chart)
    assert (len(drawn["curves"]), drawn["left_out"]) == (CURVES, 5)


def test_the_loss_is_the_mean_over_the_learners_of_a_step_for_each_term(tmp_path):
    run = PageState(tmp_path)
    for step, (a, b) in enumerate([(4.0, 2.0), (3.0, 1.0)]):
        for learner, value in (("a", a), ("b", b)):
            terms = {"total": value, "kl": value / 2}
            run.take(event("learner/loss", step=step, learner=learner, value=value, terms=terms))
        run.take(event("reduce/update", step=step, heard=["a"], missing=["b"]))
    for name, y in (("total", [3.0, 2.0]), ("kl", [1.5, 1.0])):
        (curve,) = everywhere(run.charts[f"learning/{name}"])["curves"]
        assert (curve["name"], curve["x"], curve["y"]) == ("training", [0, 1], y)
    heard, missing = everywhere(run.charts["reducer/heard"])["curves"]
    assert (heard["y"], missing["y"]) == ([1, 1], [1, 1])


def test_lag_counts_what_was_simulated_and_has_not_come(tmp_path):
    run = PageState(tmp_path)
    for step in (10, 20, 30):
        run.take(event("producer/iteration", step=step, value=1))
    run.take(event("stream/iteration", step=20, value=1))
    assert everywhere(run.charts["stream/lag"])["curves"][0]["y"] == [1, 2, 3, 1]


def test_an_output_that_is_held_out_for_its_regime_counts_until_it_is_withdrawn(tmp_path):
    run = PageState(tmp_path)
    run.take(event("stream/iteration", step=20, value=4, held_out=False))
    late = event("stream/regime", step=20, value=4)
    for change, in_flight in ((run.take, 0), (run.withdraw, 4)):
        change(late)
        assert dict(run.news(0, 0.0)["ledger"]["parts"])["in flight"] == in_flight


def test_what_a_simulation_computes_once_more_is_counted_and_drawn_once(tmp_path):
    """Resumed, it begins at its first iteration; another epoch is another simulation."""
    run = PageState(tmp_path)
    for epoch, steps in ((1, (0, 10, 20)), (1, (0, 10, 20, 30)), (2, (0, 10))):
        run.take(event("producer/start", epoch=epoch))
        for step in steps:
            run.take(event("producer/iteration", step=step, value=2))
            run.take(event("physics/fields", step=step, terms={"magnetic": 1.0 + step}))
    assert run.news(0, 1000.0)["ledger"]["made"] == 2 * (4 + 2)
    (energy,) = everywhere(run.charts["physics/energy"])["curves"]
    assert energy["x"] == [0, 10, 20, 30]


@pytest.mark.parametrize(("mode", "says"), [(3, "fitted: "), (11, "fitted wave 11: ")])
def test_a_growing_wave_without_a_curve_of_its_own_is_named(tmp_path, mode, says):
    run = PageState(tmp_path)
    growth = {"mode": mode, "rate_per_s": 1e12, "steps": [10, 20], "line_T": [1e-3, 1e-2]}
    run.take(event("physics/fields", step=20, waves_T=[1e-4] * 8, growth=growth))
    (line,) = run.charts["physics/waves"].lines
    assert line.startswith(says)


def test_a_curve_over_time_has_a_gap_where_the_run_was_dead():
    chart = Chart(ChartInfo(name="stream/x", title="x", unit="m", meaning="", nothing=""))
    chart.interrupt(0.5)  # before all of it: no gap
    for t, y in ((1.0, 3.0), (2.0, 4.0), (60.0, 5.0)):
        if t == 60.0:
            chart.interrupt(50.0)
        chart.add("a", t, y)
    (curve,) = everywhere(chart)["curves"]
    assert (curve["x"], curve["y"]) == ([1.0, 2.0, 50.0, 60.0], [3.0, 4.0, None, 5.0])
    assert len(to_csv(everywhere(chart)).splitlines()) == 1 + 3


def test_learners_were_not_there_while_the_run_was_dead(tmp_path):
    run = PageState(tmp_path)
    for t, happens in ((0, "run/start"), (1, "learner/join"), (5, "run/heartbeat")):
        run.take(event(happens, learner="a") | {"t": 1000.0 + t})
    for t, happens in ((9000, "run/start"), (9001, "learner/join"), (9002, "run/heartbeat")):
        run.take(event(happens, learner="a") | {"t": 1000.0 + t})
    (lane,) = everywhere(run.charts["learners/members"])["curves"]
    assert lane["x"] == [1001.0, 1005.0, 1005.001, 10001.0, 10002.0]


def test_what_is_lost_has_its_reason_and_the_ledger_adds_up(tmp_path):
    run = PageState(tmp_path)
    for step in range(5):
        run.take(event("producer/iteration", step=step, value=2))
        run.take(event("stream/iteration", step=step, value=2, held_out=step == 4))
    run.take(event("sample/insert", step=0, value=2))
    run.take(event("frame/dropped", by="Subsample", why="short box: 5 of 9", value=2, boxes=[0, 1]))
    run.take(event("frame/lost", by="transform-1", why="its process died"))
    news = run.news(0, 1000.0)
    assert news["reasons"] == [
        ["dropped", "Subsample", "short box", 2],
        ["lost", "transform-1", "its process died", 1],
    ]
    ledger = news["ledger"]
    assert dict(ledger["parts"]) == {
        "made into samples": 2,
        "held out": 2,
        "only inputs": 0,
        "dropped": 2,
        "lost": 1,
        "in flight": 3,
    }
    assert (ledger["made"], ledger["closed"]) == (10, None)


ODD = (None, -1, 2**70, 1e300, "NaN", "Infinity", "<b>\x1b[31m", [], {}, {"a": []}, {"": 1}, True)


@pytest.mark.parametrize("name", sorted(state._TAKE))
def test_the_page_outlives_whatever_an_event_holds(tmp_path, name):
    run = PageState(tmp_path)
    fields = (
        "value",
        "step",
        "terms",
        "norms",
        "cosines",
        "part",
        "now",
        "by",
        "why",
        "learner",
        "busy_s",
        "blocked_s",
        "wall_s",
        "iterations",
        "heard",
        "norm",
        "name",
        "waves_T",
        "growth",
        "pixels",
        "base64",
        "low",
        "x",
        "width",
        "reservoir",
        "images",
        "curves",
        "baselines",
        "floor",
        "member",
        "state",
    )
    for odd in ODD:
        run.take(event(name, **dict.fromkeys(fields, odd)))
        for field in fields:
            run.take(event(name, **{"step": 1, "value": 1.0, field: odd}))
    json.loads(encode(run.news(0, 1000.0)))
    for chart in run.charts.values():
        json.loads(encode(everywhere(chart)))


def a_journal(folder, steps):
    with Journal(folder / "journal" / "run.jsonl", "run") as journal:
        for step in steps:
            journal.write("learner/join", learner=f"learner-{step % 3}")
            journal.write("learner/loss", step=step, learner="a", value=step, terms={"kl": 0.5})
            journal.write("forgetting/loss", step=step, terms={"khi/10": 1.0, "khi/20": 2.0})
            journal.write("reduce/update", step=step, heard=["a"], missing=[], norms={"a": 1.0})


def save_snapshot(folder):
    """Save the page's state after the whole journal, and return the file."""
    reader = OverviewReader(folder, charts=CHARTS_FORMAT)
    reader.read()
    reader.save_charts()
    return folder / "snapshots" / f"charts-{reader.read_bytes()}"


def test_a_page_goes_on_from_what_was_kept_as_if_it_had_read_all(tmp_path):
    a_journal(tmp_path, range(100))
    snapshot = save_snapshot(tmp_path)
    a_journal(tmp_path, range(100, 110))
    reader = OverviewReader(tmp_path, charts=CHARTS_FORMAT)
    assert len([*reader.each()]) == 40
    known = reader.charts
    snapshot.unlink()
    whole = read_page(tmp_path)
    assert known.news(0, 1000.0) == whole.news(0, 1000.0)
    for name, chart in whole.charts.items():
        assert everywhere(known.charts[name]) == everywhere(chart)


@pytest.mark.parametrize("how", ["resumed", "another run", "torn", "nonsense", "older", "huge"])
def test_what_was_kept_and_does_not_fit_is_not_used(tmp_path, how):
    a_journal(tmp_path, range(100))
    snapshot = save_snapshot(tmp_path)
    file, lines = snapshot, tmp_path / "journal" / "run.jsonl"
    if how == "resumed":
        with Journal(lines, "run") as journal:
            journal.write("run/resume", since=500, after=0, stream="khi")
    elif how == "another run":
        lines.unlink()
        a_journal(tmp_path, range(1, 200))
    elif how == "torn":
        file.write_bytes(file.read_bytes()[:-8])
    elif how == "nonsense":
        file.write_bytes(file.read_bytes().replace(b'["RunStats"', b'["nobody"'))
    elif how == "huge":
        header, section, rest = file.read_bytes().split(b"\n", 2)
        fields = json.loads(section)
        fields["arrays"][0][1] = 1e30
        file.write_bytes(b"\n".join([header, json.dumps(fields).encode(), rest]))
    else:
        file.write_bytes(file.read_bytes().replace(b'"code": ', b'"code": 1'))
    reader = OverviewReader(tmp_path, charts=CHARTS_FORMAT)
    reader.load()
    assert reader.read_bytes() == reader.charts.events == 0


def test_a_first_look_at_a_long_journal_has_its_beginning_and_its_end(tmp_path):
    a_journal(tmp_path, range(3000))
    look = sample_events(tmp_path, places=10, size=1000)
    steps = [line["step"] for line in look if line["event"] == "learner/loss"]
    assert (steps[0], steps[-1]) == (0, 2999)
    assert len(set(steps)) == len(steps) < 1500
    assert steps == sorted(steps)


def test_no_axis_of_a_picture_is_a_formula_in_a_spreadsheet(tmp_path):
    view = PageState(tmp_path)
    axes = {"x": ("=HYPERLINK(1)", 0, 1), "y": ("+y", 0, 1)}
    view.take(
        event("physics/picture", step=3, **encode_thumbnail("field", "", "T", np.eye(2), **axes))
    )
    first = to_csv(everywhere(view.charts["physics/field"])).splitlines()[0]
    assert first.startswith("iteration,'=HYPERLINK(1),'+y,")


def test_whose_ballots_did_not_count_is_told_with_the_reason(tmp_path):
    view = PageState(tmp_path)
    for step, faults in enumerate(({"learner-7": "lie"}, {}, {"learner-7": "lie", "b": "late"})):
        view.take(event("vote/fault", step=step, faults=faults))
    assert view.news(0, 1000.0)["faults"] == [["learner-7", "lie", 2], ["b", "late", 1]]
