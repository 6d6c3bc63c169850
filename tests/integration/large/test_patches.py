"""A model of patches is a model of the whole domain."""

import os
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from torch import nn

import billow
from learners.supervised import Supervised
from learners.unet import UNet
from tests.integration.large import kit
from tests.integration.pytorch.kit import events, load, torchscript
from transforms.augmentation import Augmenter
from transforms.fields import Patch
from transforms.patches import WALL_SHARE
from workflow.commands.cli.app import main
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.data.abilities.patches import RIM, inside_rim
from workflow.data.types import Box, Sample
from workflow.driver.checkpoints.resume import as_begun, fixed_settings
from workflow.driver.launch import load_plan
from workflow.errors import ConfigError


def draw(arrays, size, count, *later, reach=3, periodic=(False, True)):
    traits = billow.NetworkTraits(reach=reach, periodic=periodic)
    sampler = Augmenter([Patch(size=size), *later], normaliser=None, history=0, traits=traits)
    raw = {name: np.broadcast_to(a, (count, *a.shape)) for name, a in arrays.items()}
    return sampler(raw, {}, np.random.default_rng(0))


@pytest.mark.parametrize(("wall_share", "least"), [(0.0, 0.5), (WALL_SHARE, 0.3)])
def test_patches_cross_the_seam_and_have_no_rim_at_a_wall(wall_share, least, monkeypatch):
    monkeypatch.setattr("transforms.augmentation.WALL_SHARE", wall_share)
    places = np.indices((40, 50), np.float32)
    batch = draw({"target": places}, 20, 2000)
    trained = np.zeros((40, 50))
    for (y, x), rim in zip(batch["target"].astype(int), batch[RIM], strict=True):
        assert (np.diff(y, axis=0) == 1).all()
        assert (np.diff(x, axis=1) % 50 == 1).all()
        assert (20 * rim).round().tolist() == [2 * (y[0, 0] > 0), 2 * (y[-1, 0] < 39), 2, 2]
        inside = inside_rim(rim, (20, 20))
        trained[y[inside], x[inside]] += 1
    assert trained.min() > least * np.median(trained)
    assert np.ptp(trained.sum(axis=0)) < 0.25 * trained.sum(axis=0).mean()


@pytest.mark.parametrize("periodic", [(False, True), (False, False), (True, True)])
def test_training_favours_the_walls_and_scores_do_not(periodic):
    places = {"target": np.indices((400, 400), np.float32)}
    traits = billow.NetworkTraits(reach=3, periodic=periodic)
    sampler = Augmenter([Patch(size=10)], normaliser=None, history=0, traits=traits)
    box = Box(index=0, offset=(0, 0), extent=(400, 400))
    outputs = [
        Sample(stream="s", iteration=i, time_s=0.0, box=box, arrays=places) for i in range(600)
    ]
    scored = np.array([sampler.cut(output).arrays["target"] for output in outputs])
    trained = draw(places, 10, 600, periodic=periodic)["target"]

    def share_at_each_side(patches):
        corners = patches[:, :, 0, 0]
        return np.stack([corners == 0, corners == 390], axis=-1).mean(axis=0)

    walls = np.logical_not([periodic, periodic]).T
    assert share_at_each_side(scored).max() < 0.05
    expected = walls * WALL_SHARE / max(1, walls.sum())
    np.testing.assert_allclose(share_at_each_side(trained), expected, atol=0.06)


def test_a_wall_that_a_later_transform_may_mirror_keeps_its_axis_without_a_rim():
    batch = draw({"target": np.zeros((1, 40, 50))}, 20, 20, Patch(size=20).for_each_use())
    assert not batch[RIM][:, :2].any()
    assert batch[RIM][:, 2:].all()


@pytest.mark.parametrize("periodic", [True, False])
def test_a_coarse_and_a_fine_grid_are_cut_at_the_same_place(periodic):
    fine = np.random.default_rng(0).normal(size=(2, 48, 60)).astype(np.float32)

    def coarsened(a):
        return a.reshape(*a.shape[:-2], -1, 2, a.shape[-1] // 3, 3).mean(axis=(-3, -1))

    arrays = {"input": coarsened(fine), "target": fine}
    batch = draw(arrays, (20, 30), 50, periodic=periodic)
    assert batch["target"].shape == (50, 2, 20, 30)
    np.testing.assert_allclose(batch["input"], coarsened(batch["target"]), atol=1e-6)
    with pytest.raises(ConfigError, match=r"must be a multiple of \(2, 3\)"):
        draw(arrays, 20, 1)
    with pytest.raises(ConfigError, match="or on whole multiples of one"):
        draw(arrays | {"input": fine[:, :20]}, 20, 1)


@pytest.mark.parametrize("unroll", [1, 2, 3])
def test_the_exact_step_of_the_domain_has_no_loss_on_patches(unroll):
    """Neither the cut sides nor the flow across them count against it."""
    config = kit.config(outputs=24, unroll=unroll, relative_noise=4)
    summary = billow.run(config, out="run", inline=True).summary
    assert max(event["value"] for event in events("learner/loss")) < 1e-11
    assert summary["loss_last"] < 1e-11
    assert summary["baselines"]["metric"] == "VRMSE of target (in random patches of 16x16 cells)"
    assert summary["baselines"]["value"] < 1e-5
    assert not summary["warnings"]


@pytest.mark.parametrize("periodic", [True, [False, True]])
def test_a_unet_wraps_only_the_axes_that_a_patch_has_whole(periodic):
    model = Supervised(network=UNet(1, width=2, periodic=periodic))
    network, expected = model.build(), UNet(1, width=2, periodic=[periodic is True, False])
    nn.init.normal_(network.last.weight)
    expected.load_state_dict(network.state_dict())
    arrays = {"input": torch.randn(1, 1, 12, 20), RIM: torch.tensor([[0, 0, 0.1, 0.1]])}
    torch.testing.assert_close(model.predict(network, arrays)["target"], expected(arrays["input"]))


def initial_config(grid):
    np.save("u.npy", kit.frames(8, grid))
    os.utime("u.npy", (0, 0))
    source = take_inventory(Path("u.npy"), ["time", "y", "x"])
    return yaml.safe_load(suggest_config(source))


@pytest.mark.parametrize(("grid", "budget"), [((258, 262), None), ((514, 516), 0.05)])
def test_init_finds_the_domain_at_any_size(grid, budget):
    config = initial_config(grid)
    model, replay = config["learners"]["model"], config["replay"]
    assert (model["network"]["periodic"], model["conserved"]) == ([False, True], [0])
    assert replay["augment"][0]["size"] == [40, 40]
    assert replay.get("checkpoint_budget") == budget


@pytest.mark.medium
@pytest.mark.torchscript
def test_every_export_wraps_and_conserves_on_the_whole_grid():
    cheap = "limits.max_steps=3", "learners.model.network.width=2", "learners.ema=null"
    billow.run(initial_config((260, 264)), *cheap, out="run", inline=True)
    assert main(["export", "run", "--out", "model.onnx", "--allow-failing"]) == 0
    state = kit.frames(1, (400, 264), seed=1)[None]
    script = torchscript()
    ways = [load(), load("model.onnx"), lambda x: script(torch.from_numpy(x)).numpy()]
    change = ways[0](state) - state
    assert abs(change.mean(dtype=float)) < 1e-4 * change.std()
    for predict in ways:
        shifted = np.roll(state, 32, -1)
        other = np.roll(predict(shifted) - shifted, -32, -1)
        assert np.abs(other - change).max() < 1e-2 * change.std()


def wrapped():
    return nn.Sequential(UNet(1, width=2, periodic=True), nn.Identity())


def test_the_traits_of_a_wrapped_network_count():
    network = {"use": f"{__name__}:wrapped"}
    config = kit.config(outputs=12, predict_change=True, network=network)
    config["learners"]["optimizer"] = {"use": "learners.optimizers:Soap", "lr": "auto"}
    plan = load_plan(config)
    assert plan.config.learners.optimizer["lr"] == 0.04
    assert plan.model.traits().periodic == [True, True]
    assert not plan.model.build()[0].adds_input
    kept = fixed_settings(plan)
    del kept["learners.model"]["inner_changes"]  # as in a run that began without this field
    assert as_begun(plan, {"kept": kept}).model.build()[0].adds_input
