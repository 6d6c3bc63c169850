"""A dataset serves no step beyond limits.max_steps, however many are requested at once."""

import json

import numpy as np
import pytest

import billow
from workflow.driver.dataset.exchange import BatchExchange
from workflow.driver.dataset.run import DatasetRun
from workflow.driver.folder import make_run_folder
from workflow.driver.launch import load_plan


@pytest.mark.parametrize("limit", [4, 5, 6])
def test_ranks_that_read_ahead_get_exactly_the_limit(tmp_path, monkeypatch, limit):
    with billow.Writer(tmp_path / "wave.bp5") as writer:
        for step in range(20):
            writer.write(step, {"u": np.sin(np.arange(16) - step)})
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    config = {
        "source": {"contact": str(tmp_path / "wave.bp5")},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": 2, "batches_per_sample": 20},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:Adam"},
        },
        "limits": {"max_steps": limit},
    }
    (tmp_path / "c.yaml").write_text(json.dumps(config))
    monkeypatch.setattr(BatchExchange, "wanted", lambda self, timeout_s=0.0: True)
    run = DatasetRun(load_plan(tmp_path / "c.yaml"), make_run_folder(tmp_path / "r", ""), ray=False)
    summary = run.go()
    assert (summary["status"], run.exchange.served()) == ("stopped", limit)
