"""Small outputs of member processes are read far ahead of training, which changes no result."""

import sys

import pytest

import billow
from workflow.state.journal import read_journal

MEMBER = """
import billow, numpy as np
with billow.Writer() as writer:
    for step, u in enumerate(np.random.default_rng({member}).random((20, %d), "f4")):
        writer.write(step, dict(u=u))
"""


def config(cells=8):
    command = [sys.executable, "-c", MEMBER % cells]
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    return {
        "source": {"ensemble": {"command": command, "members": 3, "concurrency": 2}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": 2, "batches_per_sample": 4},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
        },
    }


def most_ahead(folder):
    """Return the most outputs that were read after one that was yet to enter replay."""
    ahead = []
    for event in read_journal(folder):
        if event["event"] == "stream/iteration":
            newest = event["step"]
        elif event["event"] == "sample/insert":
            ahead.append(newest - event["step"])
    return max(ahead)


@pytest.mark.slow
def test_a_run_that_stops_with_a_backlog_resumes_to_the_same_weights(tmp_path, monkeypatch):
    billow.run(config(), "limits.max_steps=50", out=tmp_path / "a", inline=True)
    assert most_ahead(tmp_path / "a") > 4
    resumed = billow.resume(tmp_path / "a", "limits.max_steps=null", inline=True).summary
    monkeypatch.setattr("workflow.ingest.scheduling.members.MAX_BACKLOG", 1)
    plain = billow.run(config(), out=tmp_path / "b", inline=True).summary
    assert resumed["ledger_closed"]
    for key in ("samples", "training_steps", "weights_digest"):
        assert resumed[key] == plain[key]


@pytest.mark.slow
@pytest.mark.parametrize(("cells", "rate"), [(2**15, "4"), (8, "{min: 4, max: 5}")])
def test_large_outputs_and_adaptive_rates_keep_the_prefetch_limit(tmp_path, cells, rate):
    overrides = f"replay.batches_per_sample={rate}", "limits.max_steps=50"
    billow.run(config(cells), *overrides, out=tmp_path, inline=True)
    assert most_ahead(tmp_path) < 4
