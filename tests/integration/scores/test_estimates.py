"""A field model is compared with its input, and with the arrays that the user names."""

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch

import billow
from workflow.scoring.estimates import estimates_of

pytestmark = pytest.mark.medium

X = 2 * np.pi * (np.arange(32) + 0.5) / 32


def simulate(seed):
    rng = np.random.default_rng(seed)
    for _ in range(8):
        u = np.sin(X + 6 * rng.random())
        noisy, other = u + 0.1 * rng.normal(size=32), 5 + rng.normal(size=32)
        yield {"u": u, "noisy": noisy, "other": other, "classical": 0.8 * u}


class Halving(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.unused = torch.nn.Parameter(torch.zeros(1))

    def forward(self, field):
        return 0.5 * field + 0 * self.unused


def config(given, *baselines):
    arrays = {"input": given, "target": "u", "closure": "classical"}
    chain = [
        {"use": "transforms.fields:Channels", "records": [record], "name": name}
        for name, record in arrays.items()
    ]
    return {
        "source": {"producer": {"use": f"{__name__}:simulate"}, "ensemble": {"members": 3}},
        "transforms": {"chain": chain, "normaliser": None},
        "validation": {"baselines": [*baselines]},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": Halving},
            "optimizer": {"use": "torch.optim:SGD", "lr": 1e-9},
        },
    }


@pytest.mark.parametrize(("given", "better"), [("noisy", ["input"]), ("other", ["mean"])])
def test_the_input_is_a_baseline_only_if_it_estimates_the_target(tmp_path, given, better):
    scores = billow.run(config(given), out=tmp_path, inline=True).summary["baselines"]
    assert scores["beaten_by"] == better
    assert {*scores["baselines"]} == {"mean", *better}


def test_a_named_array_is_a_baseline_of_the_run_and_of_evaluate(tmp_path):
    run = billow.run(config("noisy", "closure"), out=tmp_path / "run", inline=True)
    errors = run.summary["baselines"]["baselines"]
    again = billow.evaluate(run, out=tmp_path / "scores")["one_step"]
    assert errors["closure"] == pytest.approx(0.2, rel=1e-4)
    assert (again["closure"], again["input"]) == pytest.approx((0.2, errors["input"]), rel=1e-4)


@pytest.mark.parametrize(("name", "cause"), [("clsoure", "but not"), ("target", "already use")])
def test_a_baseline_that_cannot_be_scored_is_refused_before_the_run(tmp_path, name, cause):
    with pytest.raises(billow.ConfigError, match=cause):
        billow.run(config("noisy", name), out=tmp_path, inline=True)


@pytest.mark.parametrize("centred", [True, False])
def test_a_coarser_input_is_interpolated_where_its_values_lie(centred):
    fine = np.sin(X)[None]
    coarse = fine.reshape(1, -1, 2).mean(-1) if centred else fine[:, ::2]
    found = estimates_of({"input": coarse, "target": fine}, "target", (), with_input=True)
    np.testing.assert_allclose(found["input"][:, 4:-4], fine[:, 4:-4], atol=0.01)


@pytest.mark.slow
def test_the_subgrid_example_beats_the_gradient_model(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(billow.__file__).parents[1] / "examples")
    example = importlib.import_module("subgrid_closure")
    shorter = "source.ensemble.members=12", "limits.steps_after_end=100"
    scores = billow.run(example.config, *shorter, out=tmp_path, inline=True).summary["baselines"]
    assert scores["value"] < 0.8 * scores["baselines"]["gradient"]
