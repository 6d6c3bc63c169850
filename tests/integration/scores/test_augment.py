"""The transforms of `replay.augment` are drawn anew, and reproducibly, at each use of a sample."""

from pathlib import Path

import numpy as np
import pytest

import billow
from tests.integration.contract.kit import NEXT, command, config, run, waves, write
from tests.integration.scores.kit import evaluated
from transforms.augmentation import Augmenter
from transforms.fields import Patch
from workflow.commands.cli.app import main
from workflow.commands.evaluation.checkpoint_samples import stored_held_out_samples
from workflow.data.arrays import stored

PATCH = {"use": "transforms.fields:Patch", "size": 4}


def flip(arrays, rng):
    return {name: array[..., ::-1] for name, array in arrays.items()} if rng.random() < 0.5 else {}


def mean_square(output, target, context):
    return (context.physical(output) - context.physical(target)).square().mean()


def augmented(*stages, window=NEXT, **model):
    source = {"contact": write("train.bp5", waves(0, outputs=24, shape=(12, 30)))}
    settings = config(source, window, **model)
    settings["replay"]["augment"] = list(stages)
    return settings


@pytest.mark.medium
def test_the_generated_config_trains_on_all_cells_of_a_large_grid(capsys):
    index = np.arange(600.0 * 700, dtype="f4").reshape(600, 700)
    write("large.bp5", ({"u": index + step / 16} for step in range(6)))
    assert main(["init", "--from", "large.bp5"]) == 0
    Path("my.yaml").write_text(capsys.readouterr().out)
    seen = {}
    with billow.dataset("my.yaml", "limits.steps_after_end=80") as data:
        for batch in data:
            inputs, targets = (np.asarray(batch.denormalise(name)) for name in ("input", "target"))
            assert np.abs(targets - inputs[:, None]).max() < 0.5  # they show the same place
            for key, patch in zip(batch.sample_keys, inputs, strict=True):
                y, x = divmod(int(patch[0, 0, 0] + 0.3), 700)
                seen.setdefault(key[1], np.zeros(index.shape, bool))[y : y + 256, x : x + 256] = (
                    True
                )
    assert min(mask.mean() for mask in seen.values()) > 0.95


def test_edges_are_drawn_as_often_as_the_interior_of_stored_frames():
    cells = np.arange(40.0, dtype="f4")
    frames = [stored.in_memory(np.array([cells + 100 * i])) for i in range(2)]
    raw = {"input": stored.stack([stored.concatenate(frames)] * 2000)}
    augmenter = Augmenter([Patch(size=8)], normaliser=None, history=0)
    patches = augmenter(raw, {}, np.random.default_rng(0))["input"]
    np.testing.assert_array_equal(patches[:, 1], patches[:, 0] + 100)
    shares = np.bincount(patches[:, 0].astype(int).ravel()) / 2000
    assert shares.min() > 0.8 * 8 / 47  # the uniform corners of `Patch` give the edge 1 / 33


def test_a_patch_has_valid_cells_if_it_can():
    coast = np.where(np.arange(40) < 20, np.nan, 1.0)[None, None].repeat(50, axis=0)
    augmenter = Augmenter([Patch(size=4)], normaliser=None, history=0)
    patches = augmenter({"target": coast}, {}, np.random.default_rng(0))["target"]
    assert np.isfinite(patches).any(axis=2).all()


@pytest.mark.medium
def test_an_augmented_run_resumes_exactly_and_works_with_all_commands():
    window = {**NEXT, "unroll": 2}
    settings = augmented(PATCH, {"use": flip}, window=window, loss={"use": mean_square})
    whole = run(settings, out="whole")
    run(settings, "limits.max_steps=7")
    resumed = billow.resume("run", "limits.max_steps=null", inline=True).summary
    for key in ("weights_digest", "loss_last"):
        assert resumed[key] == whole[key]
    frames = np.array([output["u"] for output in waves(0, outputs=24, shape=(12, 30))], "f4")
    for sample in stored_held_out_samples(max(Path("run/checkpoints").glob("step-*"))):
        patches = np.lib.stride_tricks.sliding_window_view(frames[sample.iteration], (4, 4))
        assert (patches == sample.arrays["target"][-1, 0]).all(axis=(2, 3)).any()  # not flipped
    assert evaluated("run")["verdict"]["compared_steps"] == whole["rollout"]["compared_steps"]
    assert evaluated("run", "--on", "train.bp5")["samples"] == 23
    assert (
        command("export", "run", "--allow-failing")
        == command("infer", "run", "--on", "train.bp5")
        == 0
    )
    with pytest.raises(billow.ConfigError, match=r"replay\.augment"):
        billow.resume("run", "replay.augment=[]", "limits.steps_after_end=5", inline=True)


def test_only_random_changes_of_a_sample_belong_there():
    channels = {"use": "transforms.fields:Channels", "records": ["u"], "name": "more"}
    with pytest.raises(billow.ConfigError, match=r"replay\.augment\.0: .*transforms\.chain"):
        run(augmented(channels))
