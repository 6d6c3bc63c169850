"""Seeds and draws of a stochastic surrogate, its scores, and the evaluation of exports."""

import math
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from tests.integration.research import kit
from tests.integration.research.kit import NEXT, config, evaluated, exported, run, write_set
from workflow.commands.cli.app import main


def walk(seed):
    rng = np.random.default_rng(seed)
    u = 20 * rng.normal(size=(48, 48))
    for _ in range(6):
        yield {"u": (u := u + rng.normal(size=u.shape))}


class Walker(nn.Module):
    """The exact distribution of `walk`."""

    def __init__(self):
        super().__init__()
        self.idle = nn.Parameter(torch.zeros(()))

    def forward(self, x):
        return x + torch.randn_like(x) + 0 * self.idle


@pytest.mark.medium
def test_an_exact_distribution_is_calibrated_and_its_draws_follow_the_seed():
    settings = config(NEXT, network=Walker) | {"source": {"producer": walk}}
    run(settings, "transforms.normaliser=null")
    Path("test.yaml").write_text(f"source: {{producer: {{use: '{__name__}:walk'}}}}")
    results = evaluated("run", "--on", "test.yaml", "--draws", "6")
    assert results == evaluated("run", "--on", "test.yaml", "--draws", "6", "--plot", out="again")
    for steps in (1, 4):
        scores, sigma = results["steps"][str(steps)], math.sqrt(steps) / 20
        assert scores["crps"] == pytest.approx(sigma / math.sqrt(math.pi), rel=0.06)
        assert scores["model"] == pytest.approx(sigma * math.sqrt(2), rel=0.06)
        assert scores["spread"] == pytest.approx(scores["mean_error"], rel=0.04)

    model, state = exported(), np.zeros((2, 1, 48, 48))
    before = torch.get_rng_state()
    first, same, other = (model.rollout(state, 4, seed=seed, draws=3) for seed in (1, 1, 2))
    assert first.shape == (2, 3, 4, 1, 48, 48)
    assert (np.array_equal(first, same), np.array_equal(first, other)) == (True, False)
    assert first[:, :, -1].var(axis=1, ddof=1).mean() == pytest.approx(4, rel=0.05)
    drawn = model.predict({"input": state}, seed=1, draws=2)["target"]
    np.testing.assert_array_equal(drawn[:, 0], first[:, 0, 0])
    assert torch.equal(before, torch.get_rng_state())


def wide():
    return nn.Sequential(nn.Conv2d(2, 32, 1), nn.Conv2d(32, 32, 3, padding=1), nn.Conv2d(32, 1, 1))


INT8 = ["--quantize", "int8", "--inline", "--calibration-steps", "2"]


@pytest.mark.parametrize(
    ("file", "options"),
    [("m.safetensors", []), pytest.param("m.onnx", INT8, marks=pytest.mark.slow)],
)
def test_an_export_is_scored_with_its_own_predictions(file, options, capsys):
    run(config(network=wide, loss=kit.physics))
    frames = write_set()[:, None]
    inputs = np.concatenate([frames[:-1], np.full_like(frames[:-1], 0.1)], axis=1)
    model = exported("run", file, *options)
    outputs = [model.predict({"input": x[None]})["target"][0] for x in inputs]
    errors = np.sqrt(np.square(outputs - frames[1:]).mean((1, 2, 3))) / frames[1:].std((1, 2, 3))
    scores = evaluated(file, "--on", "set.bp5", "--trust", "tests")["one_step"]
    assert scores["model"] == pytest.approx(errors.mean(), rel=1e-4)
    assert "crps" not in scores
    assert main(["evaluate", file, "--on", "set.bp5"]) != 0
    assert "--trust tests" in capsys.readouterr().err


@pytest.mark.medium
def test_an_export_of_a_point_cloud_model_scores_like_its_run(reference_run, small_yaml):
    folder = reference_run().folder
    exported(folder)
    Path("test.yaml").write_text(small_yaml)
    for source, out in ((str(folder), "a"), ("model.safetensors", "b")):
        assert main(["evaluate", source, "--on", "test.yaml", "--out", out, "--draws", "1"]) == 0
    tables = [{f.name: f.read_text() for f in Path(out).glob("*.csv")} for out in "ab"]
    assert tables[0] == tables[1] != {}
