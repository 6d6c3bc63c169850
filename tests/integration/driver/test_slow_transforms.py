"""Whole runs whose transforms are slower than the simulation, with every choice for full queues;
and with a frozen transform. The producer, SST, the pump and Ray are real."""

import os
import signal
import time

import pytest
import yaml

ITERATIONS, BOXES = 24, 2


@pytest.fixture
def run_slow(run_light, small_yaml, ray_session):
    """run_slow(on_full=..., ...): a fast producer of 24 iterations in front of slow transforms."""

    def _run(*overrides, seconds=0.1, pace_s=0.0, iterations=ITERATIONS, on_turn=None, **stream):
        config = yaml.safe_load(small_yaml)
        config["source"] |= {
            "name": "flow",
            "stream": stream,
            "producer": {
                "use": "producers.flow:VortexFlow",
                "grid": [32, 32],
                "rows": 2,
                "ranks": BOXES,
                "particles_per_cell": 2,
                "last_step": iterations - 1,
                "pace_s": pace_s,
            },
        }
        stages = config["transforms"]["chain"]
        stages[1]["change"] = "never"
        stages.insert(0, {"use": "tests.support.plugins.slow_stage:Slow", "seconds": seconds})
        config["transforms"]["prefetch"] = 1
        config["transforms"]["normaliser"]["groups"] = {"particles": [[0, 1, 2]]}
        config["learners"]["model"]["features"] = 3
        looks = {"on_turn": on_turn} if on_turn else {}
        return run_light(*overrides, inline=False, text=yaml.safe_dump(config), **looks)

    return _run


def check(finished):
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["ledger_closed"], summary["ledger"]["open"]
    return summary


def learnt_from(finished):
    return [e["step"] for e in finished.events("stream/iteration")]


@pytest.mark.slow
def test_a_slow_transform_loses_nothing_where_the_choice_is_to_spill(run_slow):
    finished = run_slow(on_full="spill", queue=2)
    summary = check(finished)
    assert learnt_from(finished) == list(range(ITERATIONS))
    assert summary["frames_seen"] == summary["frames_produced"] == ITERATIONS * BOXES
    assert summary["frames_dropped"] == summary["frames_lost"] == 0
    assert finished.events("producer/dropped") == []
    queue = summary["stream_queue"]
    assert queue["spilled"] > 0
    assert queue["drained"] == ITERATIONS
    assert list((finished.folder / "stream").glob("spool*")) == []


@pytest.mark.slow
@pytest.mark.parametrize("on_full", ["drop_oldest", "latest"])
def test_a_slow_transform_leaves_every_dropped_iteration_in_journal_and_ledger(run_slow, on_full):
    bound = {} if on_full == "latest" else {"queue": 2}
    finished = run_slow(on_full=on_full, **bound)
    summary = check(finished)
    dropped = finished.events("producer/dropped")
    assert dropped
    assert {e["why"] for e in dropped} == {f"on_full {on_full}"}
    seen = learnt_from(finished)
    assert sorted(seen + [e["step"] for e in dropped]) == list(range(ITERATIONS))
    assert seen == sorted(seen)
    assert seen[-1] == ITERATIONS - 1
    assert summary["frames_produced"] == ITERATIONS * BOXES
    assert summary["frames_dropped"] == BOXES * len(dropped)
    reason = f"dropped: stream: on_full {on_full}"
    assert summary["ledger"]["reasons"][reason] == BOXES * len(dropped)
    assert summary["stream_queue"]["dropped"] == len(dropped)


@pytest.mark.slow
def test_b10_a_frozen_transform_is_evicted_and_the_simulation_goes_on(run_slow):
    struck, last = [], 349

    def freeze(run):
        if run.ingest.iterations >= 4 and not struck:
            os.kill(run.ingest.readers["transform-1"].node.pid, signal.SIGSTOP)
            struck.append(time.time())

    finished = run_slow(
        "transforms.timeout_s=4",
        "transforms.prefetch=1000",  # nobody waits for the learners to start
        on_full="block",
        queue=2,
        max_stall_s=0.5,
        seconds=0.0,
        pace_s=0.04,
        iterations=last + 1,
        on_turn=freeze,
    )
    summary = check(finished)
    (lost,) = finished.events("transform/lost")
    assert lost["node"] == "transform-1"
    assert "unresponsive for more than 4 s" in lost["why"]
    dropped = finished.events("producer/dropped")
    assert summary["frames_dropped"] == BOXES * len(dropped)
    why = "on_full block, and readers stalled for more than 0.5 s"
    assert {e["why"] for e in dropped} == {why}
    put = {e["step"]: e["t"] for e in finished.events("producer/iteration")}
    meanwhile = [step for step, t in put.items() if struck[0] < t < lost["t"]]
    assert len(meanwhile) > 2 + 2  # the queues hold less
    after = max(meanwhile) + 2 + 2
    learnt = [step for step in learnt_from(finished) if step > after]
    assert learnt  # by the other, and later by its successor
    passed_by = [e["step"] for e in dropped if e["step"] > after]
    assert sorted(learnt + passed_by) == list(range(after + 1, last + 1))


def test_readers_wait_for_replay_however_many_they_are(run_light):
    waiting = []

    def look(run):
        waiting.append(len(run.ingest.ready))

    several = ("transforms.count=2", "transforms.prefetch=4", "limits.max_steps=40")
    run = run_light(*several, "source.producer.last_step=600", inline=True, on_turn=look)
    assert run.summary["training_steps"] == 40, run.explain()
    assert 0 < max(waiting) <= 4
