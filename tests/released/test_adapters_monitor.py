"""The released curves and page cache, used under their old names."""

import math
from pkgutil import resolve_name

import pytest

from workflow.state.journal import Journal
from workflow.state.journal_reader import tail


def test_a_curve_stores_means():
    values = [math.exp(-i / 300) for i in range(64 * 16)]
    curve = resolve_name("workflow.curve:Curve")(points=64)
    for value in values:
        curve.add(value)
    assert (curve.first, curve.last) == (values[0], values[-1])
    means = [sum(values[i : i + 16]) / 16 for i in range(0, len(values), 16)]
    assert curve.points == pytest.approx(means, rel=1e-12)


def test_a_series_clamps_x_and_keeps_its_spikes():
    series = resolve_name("workflow.page.series:Series")(kept=16)
    for step in range(100):
        series.add(0 if step == 50 else step, 9.0 if step == 50 else 1.0)
    x, y = series.thinned(width=100)
    assert len(series) <= 16
    assert (x[y.index(9.0)], series.latest, series.newest) == (49, 1.0, 99)


def test_the_page_is_saved_and_loaded(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        journal.write("learner/heldout_loss", step=3, value=0.5)
    assert resolve_name("workflow.page.kept:load")(tmp_path, tail(tmp_path)) is None
    page, follower = resolve_name("workflow.page.picture:Picture")(tmp_path), tail(tmp_path)
    for event in follower.each():
        page.take(event)
    assert resolve_name("workflow.page.kept:save")(folder=tmp_path, known=page, tail=follower) > 0
    follower = tail(tmp_path)
    loaded = resolve_name("workflow.page.kept:load")(tmp_path, follower)
    assert loaded.news(0, 0.0) == page.news(0, 0.0)
    assert loaded.overview.tally.held_out.points == (0.5,)
    assert not follower.new()
