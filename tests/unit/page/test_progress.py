"""Axes, the time remaining, the best checkpoint and the panels that apply, from events."""

import math
import os
import time

import pytest

from workflow.monitor.loggers.metrics import StepMetrics
from workflow.monitor.page.state import PageState
from workflow.monitor.run_stats import RunStats


def feed(page, kind, t=1.0, **fields):
    page.take({"t": t, "source": "run", "event": kind, **fields})


def drawn(page, name):
    return page.charts[name].drawn(-math.inf, math.inf, width=100, mean=1)


@pytest.mark.parametrize(
    ("losses", "log"), [((1, 0.09), True), ((1, 0.1), False), ((9, 0), False), ((-1, -90), False)]
)
def test_positive_losses_over_a_decade_are_logarithmic(tmp_path, losses, log):
    page = PageState(tmp_path)
    for step, value in enumerate(losses):
        feed(page, "learner/heldout_loss", step=step, value=value)
        feed(page, "learner/lr", step=step, value=value)
    assert drawn(page, "learning/total")["decades"] is log
    assert not drawn(page, "learning/learning rate")["decades"]


@pytest.mark.parametrize(
    ("limits", "words"),
    [
        ({}, ""),
        ({"max_steps": 500}, "at most 40 s"),
        ({"iterations": 70}, "about 60 s"),
        ({"iterations": 70, "steps_after_end": 200}, "about 80 s"),
        ({"iterations": 70, "max_steps": 500}, "about 40 s"),
        ({"iterations": 7210}, "about 2.0 h"),
        ({"iterations": 5, "steps_after_end": 3050}, "about 5 min"),
        ({"iterations": "many", "max_steps": math.nan}, ""),
    ],
)
def test_time_remaining_after_ten_seconds_of_one_iteration_and_ten_steps(limits, words):
    stats = RunStats()
    stats.add({"t": -100.0, "source": "run", "event": "run/start", **limits})
    for t in range(1, 11):
        for name in ("stream/iteration", "reduce/update", "run/heartbeat"):
            stats.add({"t": float(t), "source": "run", "event": name, "step": 10 * t - 1})
    assert stats.remaining.words() == words


def test_steps_after_the_end_count_at_their_own_speed_and_across_a_resume():
    stats = RunStats()

    def add(t, steps, *names):
        for name in (*names, "reduce/update", "run/heartbeat"):
            limits = {"iterations": 3, "steps_after_end": 1000}
            stats.add({"t": t, "source": "run", "event": name, "step": steps - 1, **limits})

    add(0, 1, "run/start", "stream/iteration")
    add(50, 5, "stream/iteration")
    add(100, 10, "stream/iteration")
    add(110, 210)
    assert stats.remaining.words() == "about 40 s"
    add(500, 610, "run/start")
    add(510, 810)
    assert stats.remaining.words() == "about 10 s"


def test_only_a_running_run_has_time_remaining(tmp_path):
    page = PageState(tmp_path)
    feed(page, "run/start", max_steps=100)
    for t in (10, 20):
        feed(page, "reduce/update", t, step=t - 1)
        feed(page, "run/heartbeat", t, pid=os.getpid())
    assert page.news(0, time.time())["remaining"] == "at most 80 s"
    (tmp_path / "summary.json").write_text('{"status": "failed"}')
    assert page.news(0, time.time())["remaining"] == ""


def test_the_best_checkpoint_is_named_and_marked(tmp_path):
    page = PageState(tmp_path)
    feed(page, "checkpoint/written", step=400, best={"step": 200, "loss": 0.5})
    rows = {label: text for label, text, _ in page.news(0, 1.0)["words"]["scores"]}
    assert rows["best checkpoint"] == "step 200, validation loss 0.5"
    assert drawn(page, "learning/total")["best"] == 200


def test_the_reducer_is_hidden_until_a_second_learner_joins(tmp_path):
    page = PageState(tmp_path)
    feed(page, "learner/join", learner="learner-0")
    assert page.news(0, 1.0)["hidden"] == ["reducer"]
    feed(page, "learner/join", learner="learner-1")
    feed(page, "learner/lost", learner="learner-1")
    assert page.news(0, 1.0)["hidden"] == []


def test_an_alert_comes_from_the_values_and_not_from_a_name(tmp_path):
    page = PageState(tmp_path)
    for value, alerts in ((2.0, ["baselines"]), (0.5, [])):
        scores = {"metric": "a LOSES b", "value": value, "baselines": {"mean": 1}}
        feed(page, "validation/baselines", step=5000, **scores)
        assert page.news(0, 1.0)["alerts"] == alerts


def test_a_rollout_that_diverges_says_where(tmp_path):
    page = PageState(tmp_path)
    feed(page, "validation/rollout", step=7, model=[0.5, "Infinity"], persistence=[1.0, 2.0])
    chart = drawn(page, "rollout/error")
    assert [(c["x"], c["y"]) for c in chart["curves"]] == [([1], [0.5]), ([1, 2], [1.0, 2.0])]
    assert chart["caption"] == "step 7, not finite from horizon 2"


def test_a_long_rollout_is_whole_and_undefined_errors_are_no_divergence(tmp_path):
    page = PageState(tmp_path)
    errors = [1.0, "NaN", *[1.0] * 1500]
    feed(page, "validation/rollout", step=7, model=[*errors, "Infinity"], persistence=[*errors, 1])
    chart = drawn(page, "rollout/error")
    assert [curve["x"][-1] for curve in chart["curves"]] == [1502, 1503]
    assert chart["caption"] == "step 7, not finite from horizon 1503"


@pytest.mark.parametrize(
    "votes", [(1,), (1, 1), (1, 1, 9), (0, 1, 1), (1, 1, "NaN"), ("NaN", 1), (9, 1, 9, 1, 1)]
)
def test_a_micro_batch_counts_once_with_the_loss_of_its_majority(tmp_path, votes):
    events = [
        {"event": "learner/loss", "learner": f"learner-{i}", "part": part, "value": value}
        for i, (part, value) in enumerate([(0, 3), *((1, vote) for vote in votes)])
    ]
    page, stats, metrics = PageState(tmp_path), RunStats(), StepMetrics()
    for event in (*events, {"event": "reduce/update"}, {"event": "run/end"}):
        event.update(t=1.0, source="run", step=0)
        page.take(event)
        stats.add(event)
        if event["event"] != "run/end":
            logged = metrics.take(event)
    assert (logged.step, logged.metrics) == (0, {"train/loss": 2})
    assert drawn(page, "learning/total")["curves"][0]["y"] == [2] == [stats.loss.last]
