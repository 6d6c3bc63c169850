"""A run names the stage that was made slow."""

from contextlib import ExitStack

import numpy as np
import pytest

import billow
from tests.integration.dataset.test_dataset import python
from tests.support.plugins.slow_parts import SECONDS, open_slow_stream
from workflow.commands.cli.display.final_block import print_summary
from workflow.state.bottleneck import STAGES

pytestmark = pytest.mark.slow

WRITER = f"""
import itertools, time, numpy, billow
with billow.Writer("live.sst") as writer:
    for step in itertools.count():
        writer.write(step, {{"u": numpy.arange(8.0) + step}})
        time.sleep({SECONDS})
"""


@pytest.fixture
def config(tmp_path, monkeypatch, stage):
    """A run in which `stage` takes SECONDS for each step, and all others a few milliseconds."""
    monkeypatch.chdir(tmp_path)
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    model = {"use": "learners.supervised:Supervised", "network": network}
    chain = [{"use": "transforms.fields:NextStep", "records": ["u"]}]
    config = {
        "source": {"contact": "live.sst" if stage == "simulation" else "u.bp5"},
        "transforms": {"chain": chain, "count": 1, "prefetch": 1},
        "validation": {"every": 1000},
        "replay": {"batch_size": 2, "recent": 1, "batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": model,
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
        },
        "limits": {"max_steps": 10},
    }
    with billow.Writer("u.bp5") as writer:
        for step in range(60):
            writer.write(step, {"u": np.arange(8.0) + step})
    if stage == "transfer":
        monkeypatch.setattr("workflow.driver.source.sources.open_stream", open_slow_stream)
    if stage == "transforms":
        chain.insert(0, {"use": "tests.support.plugins.slow_stage:Slow", "seconds": SECONDS})
    if stage == "batches":
        config["replay"]["draw"] = {"use": "tests.support.plugins.slow_parts:SlowDraw"}
    if stage == "learners":
        model["loss"] = {"use": "tests.support.plugins.slow_parts:slow_loss"}
    with ExitStack() as stack:
        if stage == "simulation":
            stack.enter_context(python("-c", WRITER))
        yield config


@pytest.mark.parametrize("stage", STAGES)
def test_an_inline_run_names_its_slow_stage(config, stage, capsys):
    run = billow.run(config, out="run", inline=True)
    found = run.summary["bottleneck"]
    assert found["stage"] == stage, found
    assert sum(found["shares"].values()) == pytest.approx(1)
    assert run.tally.bottleneck.startswith(f"{stage}. Shares of time: simulation")
    print_summary(run.summary, run.folder)
    assert f"bottleneck: {stage}" in capsys.readouterr().out


@pytest.mark.parametrize("stage", ["simulation", "transforms"])
def test_a_run_on_ray_names_its_slow_stage(config, stage, ray_session):
    found = billow.run(config, "limits.max_steps=24", out="run").summary["bottleneck"]
    assert found["stage"] == stage, found


@pytest.mark.parametrize("stage", ["transforms"])
def test_the_shares_of_a_resumed_run_cover_all_of_it(config, stage):
    billow.run(config, out="run", inline=True)
    resumed = billow.resume("run", "limits.max_steps=11", inline=True)
    assert resumed.summary["bottleneck"]["stage"] == stage


@pytest.mark.parametrize("stage", ["batches"])
def test_a_dataset_names_its_slow_stage(config, stage):
    with billow.dataset(config) as data:
        assert len(list(data)) == 10
    assert data.summary["bottleneck"]["stage"] == stage
