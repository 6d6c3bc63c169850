"""Whole runs draw every box equally often, in the configured shares, and evenly after the end."""

from collections import Counter

import numpy as np
import pytest

import billow
from learners.replay import Shard
from workflow.state.checkpoint import list_checkpoints, read_resume_state

DRAWN = []  # the batches of `Recording`, without their arrays


class Recording(Shard):
    def __init__(self, **arguments):
        super().__init__(**arguments)

    def batch(self, step, moments):
        manifest, batch = super().batch(step, moments)
        DRAWN.append(manifest)
        return manifest, batch


def config(folder, *, boxes, outputs, **replay):
    with billow.Writer(folder / "data.bp5") as writer:
        for step in range(outputs):
            writer.write(step, {"u": np.sin(np.arange(2.0 * boxes) + step)})
    channels = {"use": "transforms.fields:Channels", "records": ["u"]}
    network = {"use": "torch.nn:Linear", "in_features": 2, "out_features": 2}
    DRAWN.clear()
    return {
        "source": {"contact": str(folder / "data.bp5"), "tiles": {"x": boxes}},
        "transforms": {"count": 1, "chain": [channels | {"name": "input"}, channels]},
        "replay": {"use": f"{__name__}:Recording", **replay},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:SGD", "lr": 0.01},
        },
    }


@pytest.mark.medium
@pytest.mark.parametrize(("shards", "recent"), [(1, None), (3, None), (2, 4)])
def test_no_part_of_the_domain_is_preferred(tmp_path, shards, recent):
    replay = {"micro_batches": shards, "recent": recent, "batches_per_sample": 0.1}
    run = billow.run(
        config(tmp_path, boxes=120, outputs=14, **replay), inline=True, out=tmp_path / "run"
    )
    quarters = Counter(key.box // 30 for manifest in DRAWN for key in manifest["rows"])
    shares = [count / quarters.total() for count in quarters.values()]
    assert shares == pytest.approx([0.25] * 4, abs=0.08)
    state = read_resume_state(list_checkpoints(run.folder)[0]).arrays
    assert state["replay/0/counts"][0] == (recent or 120 // shards)


@pytest.mark.medium
@pytest.mark.parametrize("fraction", [0.2, 1])
def test_after_the_end_all_samples_are_drawn_evenly(tmp_path, fraction):
    replay = {"micro_batches": 2, "replay_fraction": fraction, "batches_per_sample": 0.5}
    settings = config(tmp_path, boxes=2, outputs=30, **replay)
    run = billow.run(settings, "limits.steps_after_end=200", inline=True, out=tmp_path / "run")
    first = run.summary["training_steps"] - 200
    counts = Counter(key for m in DRAWN if m["step"] >= first for key in m["rows"])
    assert len(counts) == run.summary["ledger"]["trained"] == 50
    assert [*counts.values()] == pytest.approx([200 * 2 * 8 / 50] * 50, rel=0.4)


@pytest.mark.medium
@pytest.mark.parametrize("stop", [20, 50])
def test_a_resumed_run_draws_the_same_before_and_after_the_end(tmp_path, stop):
    settings = config(tmp_path, boxes=40, outputs=5, batches_per_sample=0.25, reservoir=30)
    settings["limits"] = {"steps_after_end": 30}
    whole = billow.run(settings, inline=True, out=tmp_path / "whole")
    billow.run(settings, f"limits.max_steps={stop}", inline=True, out=tmp_path / "run")
    resumed = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=True)
    assert 20 < whole.summary["training_steps"] - 30 < 50
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]
