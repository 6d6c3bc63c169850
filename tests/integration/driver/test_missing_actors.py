"""Nodes that are missing for a while: who comes back is waited for, what cannot come is told."""

import os
import signal

import pytest
import yaml

from tests.support.fake_clock import ShiftedClock
from tests.support.runs import SMALL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_session")]

MEDIAN = ("learners.count=3", "reducer.rule=median", "reducer.quorum=3")


def test_batches_are_not_spent_while_a_learner_that_the_quorum_needs_starts_anew(run_small):
    """Its own step is without it: with this rule nobody has two voices."""
    kill = "faults=[{at_step: 5, actor: learner-2}]"
    run = run_small(*MEDIAN, kill, inline=False)
    assert run.summary["status"] == "ended", run.explain()
    assert run.summary["restarts"] == 1
    assert run.summary["updates_skipped"] <= 1


def test_a_machine_that_is_too_small_is_told(run_light):
    run = run_light("cluster.gpus={learner: 1}", "learners.count=3", inline=False)
    assert run.summary["status"] == "failed"
    assert "this machine is too small. The run needs 3 GPUs (0 available)" in run.summary["reason"]


def slow_flow(**producer):
    """The small workflow with frames at a steady pace."""
    config = yaml.safe_load(SMALL)
    config["source"]["producer"] = {
        "use": "producers.flow:VortexFlow",
        "grid": [32, 32],
        "rows": 2,
        "ranks": 2,
        "particles_per_cell": 2,
        **producer,
    }
    config["transforms"]["chain"][1]["change"] = "never"
    config["transforms"]["normaliser"]["groups"] = {"particles": [[0, 1, 2]]}
    config["learners"]["model"]["features"] = 3
    return config


def test_the_only_transform_may_die_long_after_the_stream_was_opened(run_light, monkeypatch):
    config = slow_flow(last_step=60, pace_s=0.05)
    advanced, struck = [], []

    def strike(run):
        if advanced and not struck:  # one turn later, so the run has seen the new time
            (reader,) = run.ingest.readers.values()
            struck.append(os.kill(reader.node.pid, signal.SIGKILL))
        elif run.ingest.in_flight.begun and not advanced:
            offset_s = run.config.source.stream.open_timeout_s + 1
            advanced.append(ShiftedClock(offset_s).install(monkeypatch, type(run.supervisor)))

    run = run_light("transforms.count=1", text=yaml.safe_dump(config), inline=False, on_turn=strike)
    assert struck
    assert run.summary["status"] == "ended", run.explain()
    assert len(run.events("transform/lost")) == 1
    assert run.summary["ledger_closed"]


def test_what_the_only_transform_computes_of_a_slow_simulation_is_not_given_up(run_light):
    """It is silent for longer than the stream may be before each output, and then at once over."""
    config = slow_flow(last_step=4, pace_s=2.5)
    config["transforms"]["chain"].insert(
        0, {"use": "tests.support.plugins.slow_stage:Slow", "seconds": 0.4}
    )
    how = (
        "transforms.count=1",
        "source.stream.idle_timeout_s=0.5",
        "replay.batch_size=2",
        "replay.recent=1",
    )
    run = run_light(*how, text=yaml.safe_dump(config), inline=False)
    assert run.summary["status"] == "ended", run.explain()
    assert run.summary["frames_lost"] == 0, run.explain()


def test_boxes_that_are_computed_when_the_simulation_has_gone_are_not_given_up(run_light):
    slow = SMALL.replace(
        "  chain:\n", '  chain:\n    - {use: "tests.support.plugins.slow_stage:Slow", seconds: 2}\n'
    )
    few = ("source.producer.last_step=16", "replay.batch_size=2", "replay.recent=1")
    run = run_light(*few, "source.stream.idle_timeout_s=0.8", text=slow, inline=False)
    assert run.summary["status"] == "ended", run.explain()
    assert run.summary["frames_lost"] == 0


def test_the_last_checkpoint_is_written_though_a_shard_died_unnoticed(run_light):
    struck = []

    def strike(run):
        over = run.training.steps >= 10 and run.training.between_steps()
        if over and not struck:
            while run.dispatcher.waits_for(run.feed.shards):  # this is the loop's last turn
                run.dispatcher.turn(0.1)
            struck.append(os.kill(run.feed.shards[0].pid, signal.SIGKILL))

    run = run_light("limits.max_steps=10", inline=False, on_turn=strike)
    assert struck
    assert run.summary["status"] == "stopped", run.explain()
    assert [e["step"] for e in run.events("checkpoint/written")] == [10]
