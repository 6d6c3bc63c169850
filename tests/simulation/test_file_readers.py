"""A reader that fails on a file costs no sample, because its replacement reads the boxes again."""

import json
import random
from dataclasses import replace

import numpy as np
import pytest

import billow
from tests.simulation.schedules import Fault, clean_run
from tests.simulation.test_leases import BOXES, CALM, OUTPUTS, SAMPLES, SETTINGS, run
from workflow.errors import NodeLost
from workflow.ingest.actors.transform_actor import TransformActor


def sample(arrays):
    return {"x": arrays["u"][0]}


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    path = tmp_path_factory.mktemp("file") / "u.bp5"
    rng = np.random.default_rng(0)
    with billow.Writer(path) as writer:
        for i in range(OUTPUTS):
            writer.write(i, {"u": rng.normal(size=(BOXES, 3))})
    stage = {"use": f"{__name__}:sample", "records": ["u"], "outputs": ["x"]}
    return (
        "source.producer=null",
        f"source.contact={path}",
        f"source.tiles.y={BOXES}",
        f"transforms.chain={json.dumps([stage])}",
        *(setting for setting in CALM.work if not setting.startswith("source")),
    )


def schedule(work, readers, **changes):
    return replace(CALM, work=work, settings=(*SETTINGS, f"transforms.count={readers}"), **changes)


@pytest.mark.medium
@pytest.mark.parametrize("readers", [2, 6], ids=["assignments", "leases"])
@pytest.mark.parametrize("seed", range(4))
def test_killed_and_frozen_readers_change_no_result(tmp_path, work, readers, seed):
    rng = random.Random(seed)
    faults = tuple(
        Fault(rng.randrange(1, 10), rng.uniform(0, 0.1), f"transform-{i}", rng.choice([None, 60.0]))
        for i in rng.sample(range(readers), 1 + seed % 2)
    )
    summary, _ = run(schedule(work, readers, seed=seed, faults=faults), tmp_path)
    assert summary["restarts"] == len(faults)
    for key in ("ledger", "weights_digest", "loss_last"):
        assert summary[key] == clean_run(work, SAMPLES)[key], key


def crash_at(monkeypatch, iteration, times):
    """Let the reader of box 0 fail so many times in one iteration."""
    transform, left = TransformActor.transform, [None] * times

    def crashing(actor, request):
        if left and request.iteration == iteration and 0 in [box.index for box in request.boxes]:
            left.pop()
            raise NodeLost("it crashed")
        return transform(actor, request)

    monkeypatch.setattr(TransformActor, "transform", crashing)


@pytest.mark.medium
@pytest.mark.parametrize("readers", [2, 6])
def test_the_stream_does_not_end_before_the_last_output_is_read_again(
    tmp_path, monkeypatch, work, readers
):
    expected = clean_run(work, SAMPLES)
    crash_at(monkeypatch, OUTPUTS - 1, times=1)
    summary, events = run(schedule(work, readers), tmp_path)
    assert (summary["restarts"], summary["ledger"]) == (1, expected["ledger"])
    assert [e["value"] for e in events if e["event"] == "stream/state"].count("ended") == 1


@pytest.mark.medium
@pytest.mark.parametrize("readers", [2, 6])
def test_a_box_that_crashes_every_reader_is_given_up(tmp_path, monkeypatch, work, readers):
    crash_at(monkeypatch, 9, times=100)
    summary, _ = run(schedule(work, readers), tmp_path)
    assert 2 <= summary["restarts"] <= 4
    assert 0 < summary["ledger"]["lost"] <= 2 * BOXES
