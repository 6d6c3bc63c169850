"""Runs whose time windows are with window actors end like those of a single reader."""

import json
import os
import signal

import pytest

import billow
from tests.integration.ingest.test_large_frames import CASES, outcome
from tests.support.plugins.large_frames import TALL, write_config
from tests.support.runs import run_in
from workflow.ingest.scheduling.ordered import OrderedStages

pytestmark = pytest.mark.slow

OUTPUTS = 16
BOXES = ("source.tiles={y: 8}", "replay.batches_per_sample=0.25")
DIVIDED, SINGLE = "transforms.count=4", "transforms.count=1"


@pytest.fixture(scope="module")
def texts(tmp_path_factory):
    grids = {"small": (32, 32), "large": TALL}
    return {
        size: write_config(tmp_path_factory.mktemp(size), OUTPUTS, grid).read_text()
        for size, grid in grids.items()
    }


@pytest.fixture
def train(tmp_path, texts):
    def train(size, *overrides, inline=True, **options):
        done = run_in(tmp_path, *BOXES, *overrides, text=texts[size], inline=inline, **options)
        assert done.summary["status"] in ("ended", "stopped"), done.summary["reason"]
        return done

    return train


@pytest.fixture
def opened(monkeypatch):
    """The iterations whose frames the driver has seen."""
    iterations, finish = set(), OrderedStages._finish

    def noting(stages, frame):
        iterations.add(frame.iteration)
        return finish(stages, frame)

    monkeypatch.setattr(OrderedStages, "_finish", noting)
    return iterations


@pytest.mark.parametrize(
    ("size", "case"),
    [
        *(("large", case) for case in ("given", "appended", "no window", "other normaliser")),
        *(("small", case) for case in ("window", "patch", "function")),
    ],
)
def test_the_number_of_readers_changes_no_result(train, opened, size, case):
    settings = [setting.replace('"size": 16', '"size": 4') for setting in CASES[case]]
    divided = train(size, *settings, DIVIDED)
    assert opened <= {0, 1, 2}  # which establish the time step
    assert outcome(divided.summary) == outcome(train(size, *settings, SINGLE, name="one").summary)


@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("size", ["small", "large"])
def test_killed_actors_and_a_resume_on_ray_change_no_result(train, opened, size):
    settings = (*CASES["given"], "learners.count=1", "replay.micro_batches=2")
    settings += ("replay.batches_per_sample=1",)
    victims = ["window-1", "shard-0"]

    def kill(run):
        if victims and run.ingest.iterations >= 6 and (pid := run._pid(victims[0])):
            os.kill(pid, signal.SIGKILL)
            victims.pop(0)

    limits = ("limits.max_steps=6", "transforms.prefetch=2")
    first = train(size, *settings, *limits, DIVIDED, inline=False, on_turn=kill)
    assert (first.summary["restarts"], opened) == (2, {0, 1, 2})
    checkpoint = json.loads((first.folder / "checkpoints/step-000006/resume.json").read_text())
    assert checkpoint["position"]["ahead"]  # so its tracks are not the newest
    last = billow.resume(first.folder, "limits.max_steps=null", inline=True)
    assert outcome(last.summary) == outcome(train(size, *settings, SINGLE, name="one").summary)
