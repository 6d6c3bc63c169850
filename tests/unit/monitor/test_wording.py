"""What the console, the page and their files say about a run."""

import io
import json
import time

import numpy as np
import pytest

from workflow.data.windows import FILLING
from workflow.monitor.csv_files import format_cell
from workflow.monitor.page.charts import parse_image
from workflow.monitor.page.state import PageState
from workflow.monitor.terminal import LiveView
from workflow.monitor.thumbnails import momentum_thumbnails
from workflow.state.journal import Journal
from workflow.system.csv_cells import write_table


def event(name, **fields):
    return {"t": 0.0, "source": "run", "event": name, **fields}


@pytest.mark.parametrize(("boxes", "noun"), [(1, "outputs"), (4, "frames")])
def test_the_first_input_of_a_window_is_not_called_dropped(tmp_path, boxes, noun):
    view = LiveView(tmp_path)
    view.feed(event("stream/iteration", value=boxes))
    view.feed(event("frame/dropped", value=boxes, by="NextStep", why=FILLING))
    assert dict(view.rows())[noun] == f"{boxes} seen, {boxes} only inputs, 0 lost"


def test_the_start_says_what_it_waits_for(tmp_path):
    view = LiveView(tmp_path)
    for name, awaited in {
        "run/start": "Ray",
        "producer/load": "load or compile",
        "transform/join": "load or compile",
        "producer/start": "first output",
        "stream/iteration": "first training step",
    }.items():
        view.feed(event(name, inline=False))
        assert awaited in view.state(time.time()).why
    view.feed(event("reduce/update", step=0))
    assert "waiting" not in view.one_line()


@pytest.mark.parametrize(("inline", "state"), [(True, "waiting"), (False, "lost")])
def test_an_inline_run_is_not_lost_while_it_computes(tmp_path, inline, state):
    (tmp_path / "manifest.json").write_text(json.dumps({"inline": inline}))
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        journal.heartbeat()
    assert LiveView(tmp_path).state(time.time() + 45).state == state


def test_charts_define_their_metric_and_say_that_the_validation_set_grew(tmp_path):
    page = PageState(tmp_path)
    for step in (4, 8):
        page.take(event("learner/heldout_loss", step=step, value=1.0, samples=step))
    page.take(event("validation/baselines", step=8, metric="W1 of u[2]", value=1.0))
    assert "grew from 4 to 8" in page.charts["learning/total"].caption
    assert "column 2 of 'u'" in page.charts["learning/baselines W1 of u[2]"].about.definition


def test_both_phase_spaces_have_one_colour_scale():
    truth = np.random.default_rng(0).normal(size=(500, 2))
    images = map(parse_image, momentum_thumbnails(truth, 0 * truth, window="", way=""))
    assert [(image["low"], image["high"]) for image in images] == [(0, 100)] * 2


def test_formulas_are_escaped_after_any_whitespace():
    for text in (" =1+1", "\t@x", "\u00a0+1", "  -x", "\ufeff=1"):
        assert format_cell(text) == f"'{text}"
        file = io.StringIO()
        write_table(file, [text, " a"], [{text: -1.5, " a": text}])
        assert file.getvalue() == f"'{text}, a\r\n-1.5,'{text}\r\n"
