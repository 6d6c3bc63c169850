"""An error in a model or a transform stops the run, shows its line and loses no training."""

import json
import sys

import numpy as np
import pytest

import billow
from workflow.driver import resume
from workflow.errors import RunFailed

MODULE = """
import os
import torch
from torch import nn
from workflow.errors import DataError

def broken():
    return os.path.exists(os.path.join(os.path.dirname(__file__), "broken"))

class Net(nn.Conv1d):
    def __init__(self, fault=""):
        super().__init__(1, 1, 3, padding=1)
        self.fault = fault
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls += self.training
        y = super().forward(x)
        if self.calls < 12 or not broken():
            return y
        if self.fault == "shape":
            return y[..., ::2]
        if self.fault == "nan":
            return y * float("nan")
        if self.fault == "data":
            raise DataError("no such sensor")  # here
        if self.fault == ("train" if self.training else "validate"):
            return {}["calibration"]  # here
        return y

def transform(frame):
    if frame.iteration == 30 and broken():
        return {}["calibration"]  # here
    return frame

def batch_norm():
    first, last = nn.Conv1d(1, 8, 3, padding=1), nn.Conv1d(8, 1, 3, padding=1)
    return nn.Sequential(first, nn.BatchNorm1d(8), nn.SiLU(), last)
"""
NEXT = {"use": "transforms.fields:NextStep", "records": ["u"]}
OWN = {"use": "erring:transform"}


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    folder = tmp_path_factory.mktemp("erring")
    (folder / "erring.py").write_text(MODULE)
    with billow.Writer(folder / "u.bp5") as writer:
        for step in range(50):
            writer.write(step, {"u": np.sin(np.arange(32) / 5 + step / 10)})
    yield folder
    sys.modules.pop("erring", None)


@pytest.fixture
def config(place, monkeypatch):
    monkeypatch.chdir(place)
    monkeypatch.syspath_prepend(place)
    (place / "broken").touch()

    def make(chain=(NEXT,), use="erring:Net", **network):
        return {
            "source": {"contact": "u.bp5"},
            "transforms": {"chain": [*chain]},
            "held_out": {"evaluate_every": 5},
            "replay": {"batch_size": 4, "batches_per_sample": 2},
            "learners": {
                "optimizer": {"use": "torch.optim:Adam", "lr": 0.01},
                "model": {
                    "use": "learners.supervised:Supervised",
                    "network": {"use": use, **network},
                },
            },
        }

    return make


def failed(config, out, *settings, inline=True):
    with pytest.raises(RunFailed):
        billow.run(config, *settings, out=out, inline=inline)
    return json.loads((out / "summary.json").read_text())


CASES = {
    "model": {"fault": "train"},
    "validation": {"fault": "validate"},
    "data error": {"fault": "data"},
    "shape": {"fault": "shape"},
    "transform": {"chain": [OWN, NEXT]},
    "transform after a window": {"chain": [NEXT, OWN]},
}
VOTES = "learners.count=3", "reducer.redundancy=3"
MEAN = "{use: 'learners.reducers:mean'}"
ON_RAY = ("model", "data error", "transform")


@pytest.mark.parametrize(
    ("case", "settings", "inline"),
    [
        *((case, (), True) for case in CASES),
        ("model", VOTES, True),
        ("shape", VOTES, True),
        *(pytest.param(case, (), False, marks=pytest.mark.slow) for case in ON_RAY),
    ],
)
def test_the_run_stops_with_a_checkpoint_and_resumes_once_the_error_is_fixed(
    config, place, tmp_path, case, settings, inline
):
    summary = failed(config(**CASES[case]), tmp_path / "run", *settings, inline=inline)
    assert summary["restarts"] == 0
    assert summary["suspects"] == {}
    assert "shape" in summary["reason"] if case == "shape" else "# here" in summary["reason"]
    saved = [path.name for path in (tmp_path / "run" / "checkpoints").glob("step-*")]
    assert saved == [f"step-{summary['training_steps']:06}"] * bool(summary["training_steps"])
    if not saved:  # on Ray, the transforms may fail before the learners have started
        assert not inline
        return
    (place / "broken").unlink()
    resumed = billow.resume(tmp_path / "run", inline=True).summary
    whole = billow.run(
        config(**CASES[case]), *settings, out=tmp_path / "whole", inline=True
    ).summary
    for key in ("weights_digest", "training_steps", "ledger"):
        assert resumed[key] == whole[key]


@pytest.mark.parametrize(
    "settings", [(), VOTES, ("learners.count=3", "reducer.rule=median"), ("reducer.count=2",)]
)
def test_a_nan_loss_is_named_and_blames_no_learner(config, tmp_path, settings):
    summary = failed(config(fault="nan"), tmp_path / "run", "reducer.max_skipped=3", *settings)
    assert summary["reason"].startswith("NonFiniteLoss")
    assert "NaN or infinite" in summary["reason"]
    assert "more learners" not in summary["reason"]
    assert summary["suspects"] == {}


@pytest.mark.parametrize(
    ("rule", "settings"),
    [
        ("centred_clipping", ()),
        ("centred_clipping", ("reducer.count=2",)),
        ("geometric_median", ()),
        (f"{{use: 'learners.reducers:AdaptiveClipping', liars: 1, rule: {MEAN}}}", ()),
    ],
)
def test_an_attacker_cannot_move_batch_norm_statistics(config, tmp_path, rule, settings):
    attack = "learners.attacks={1: {use: 'learners.attacks:Constant', value: -1000}}"
    settings = *settings, attack, "learners.count=3", f"reducer.rule={rule}"
    billow.run(config(use="erring:batch_norm"), *settings, out=tmp_path / "run", inline=True)
    state = resume.find(tmp_path / "run").state
    tracked, variance = (
        next(array for name, array in state.items() if name.endswith(ending))
        for ending in ("num_batches_tracked", "running_var")
    )
    assert tracked == 16  # the steps of the run
    assert variance.min() > 0.9**16  # the initial variance of 1 decays no faster than this
