"""`init` offers to fold the smooth fields of a large grid, and all exports predict alike."""

import os
import re

import numpy as np
import pytest
import torch
import yaml

import billow
from workflow.commands.cli.app import main

Y, X = np.ogrid[:264, :264]


def smooth(t):
    return np.sin(2 * np.pi * (X - 3 * t) / 44) + np.cos(2 * np.pi * (Y + t) / 33)


def shock(t):
    return smooth(t) + 2 * ((X - 3 * t) % 264 < 40)


def on_rough_ground(t):
    return smooth(t) * (1 + 0.2 * np.random.default_rng(0).normal(size=(264, 264)))


def beside_land(t):
    return np.where((X - 100) ** 2 + (Y - 100) ** 2 < 900, np.nan, smooth(t))


@pytest.fixture
def init(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def generate(field, *flags, outputs=6):
        np.save("u.npy", np.array([field(t) for t in range(outputs)], np.float32))
        os.utime("u.npy", (0, 0))
        assert main(["init", "--from", "u.npy", "--axes", "time,y,x", *flags]) == 0
        return capsys.readouterr().out

    return generate


def with_offer(text):
    return re.sub(r"^    network: .*\n.*\n    # (network: )", r"    \1", text, flags=re.MULTILINE)


def network_of(text):
    return yaml.safe_load(text)["learners"]["model"]["network"]


@pytest.mark.parametrize(
    ("field", "fold"),
    [
        (smooth, 2),
        (beside_land, 2),
        (lambda t: 1e5 + 10 * smooth(t)[1:, 3:], 2),
        (shock, 1),
        (on_rough_ground, 1),
        (lambda t: smooth(t)[:132, :132], 1),
    ],
    ids=["smooth", "land", "odd, with an offset", "shock", "rough", "small"],
)
def test_a_fold_is_only_offered_and_only_for_smooth_fields_on_a_large_grid(init, field, fold):
    text = init(field)
    assert "fold" not in network_of(text)
    assert network_of(with_offer(text)).get("fold", 1) == fold


@pytest.mark.medium
def test_a_longer_step_gets_the_reach_and_the_patches_for_it(init):
    single, longer = init(smooth, outputs=40), init(smooth, "--stride", "4", outputs=40)
    assert "`billow init --stride 4`" in single
    assert "--stride" not in longer
    assert network_of(single)["reach"] < 4 * 3 + 4 <= network_of(longer)["reach"]
    config = yaml.safe_load(longer)
    assert min(config["replay"]["augment"][0]["size"]) >= 5 * 4 * 3
    settings = "limits.max_steps=2", "replay.batches_per_sample=1", "learners.threads=1"
    run = billow.run(config, *settings, out="run", inline=True)
    assert billow.load_model(run).contract.stride == 4


def test_a_stride_is_refused_where_nothing_advances(tmp_path, capsys):
    with billow.Writer(tmp_path / "cloud.bp5") as writer:
        for step in range(12):
            writer.write(step, particles={"e": {"position": np.random.rand(300, 3)}})
    assert main(["init", "--from", str(tmp_path / "cloud.bp5"), "--stride", "2"]) == 2
    assert "--stride needs fields that change in time" in capsys.readouterr().err
    assert main(["init", "--stride", "2"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize("trained_on", [np.s_[:, :], np.s_[1:, :]], ids=["even", "odd"])
@pytest.mark.torchscript
def test_the_exports_of_a_folded_model_take_even_and_odd_grids(init, trained_on):
    config = yaml.safe_load(with_offer(init(lambda t: beside_land(t)[trained_on], outputs=30)))
    config["learners"]["model"] |= {"conserved": []}
    config["learners"]["model"]["network"] |= {"periodic": [False, True]}
    run = billow.run(config, "limits.max_steps=20", "learners.threads=1", out="run", inline=True)
    model = billow.load_model(run)
    onnx = billow.load_model(billow.export(run, "model.onnx", allow_failing=True))
    script = torch.jit.load(
        billow.export(run, "model.pt", format="torchscript", allow_failing=True)
    )
    for part in (np.s_[:, :], np.s_[3:, :], np.s_[:131, :77], np.s_[:5, :2]):
        state = beside_land(0)[part][None, None].astype(np.float32)
        expected = model(state)
        assert np.nanmax(np.abs(expected - state)) > 0.01
        np.testing.assert_allclose(onnx(state), expected, atol=1e-4)
        np.testing.assert_allclose(script(torch.tensor(state)).detach(), expected, atol=1e-4)
