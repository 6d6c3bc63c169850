"""A model of patches is validated where something happens, on the scale of the whole grid."""

import numpy as np
import pytest

import billow
from tests.integration.large import kit
from transforms.augmentation import Augmenter
from transforms.fields import Patch
from workflow.commands.evaluation.checkpoint_samples import stored_held_out_samples
from workflow.data.types import Box, Sample
from workflow.state.checkpoint import list_checkpoints

GRID = (96, 128)
NETWORK = {"use": "learners.gated_net:GatedNet", "width": 4, "reach": 3}


def pulse(*centre, grid=GRID):
    """A Gaussian, which is tiny but not zero far from its centre."""
    squares = sum((axis - at) ** 2 for axis, at in zip(np.indices(grid), centre, strict=True))
    return np.exp(-squares / 8)


EVENTS = {
    "pulse": lambda t: {"u": pulse(30, 20 + t)},
    "on a background": lambda t: {"u": 300 + 50 * pulse(30, 20 + t)},
    "two places": lambda t: {"u": pulse(30, 20 + t), "v": 1e-3 * pulse(60 + t / 2, 100)},
    "late": lambda t: {"u": 1e5 * pulse(30, 20 + t) * (t > 25)},
    "growing": lambda t: {"u": pulse(30, 20 + t) * min(1, 3.0 ** (t - 34))},
}


def simulate(event):
    yield from map(EVENTS[event], range(40))


def train(event, *overrides):
    records = [*EVENTS[event](0)]
    config = kit.config(unroll=1)
    config["source"]["producer"] = {"use": f"{__name__}:simulate", "event": event}
    config["transforms"]["chain"][0]["records"] = records
    config["validation"]["every"] = 24
    config["learners"]["optimizer"] = {"use": "torch.optim:Adam", "lr": 0.003}
    config["learners"]["model"] = {
        "use": "learners.supervised:Supervised",
        "network": NETWORK | {"channels": len(records)},
        "predict_change": True,
    }
    return billow.run(config, *overrides, out="run", inline=True)


@pytest.mark.parametrize("periodic", [False, True])
@pytest.mark.parametrize("grid", [(90, 200), (40, 30, 50)])
def test_a_validation_patch_has_the_moving_pulse_and_not_the_one_at_rest(grid, periodic):
    traits = billow.NetworkTraits(reach=1, periodic=periodic)
    sampler = Augmenter(
        [Patch(size=16)], normaliser=None, history=1, traits=traits, has_states=True
    )
    at_rest = 5 * pulse(*np.subtract(grid, 12), grid=grid)
    before, after = (pulse(at, *[3] * (len(grid) - 1), grid=grid) for at in (10, 11))
    arrays = {"input": (at_rest + before)[None], "target": (at_rest + after)[None]}
    box = Box(index=0, offset=(0,) * len(grid), extent=grid[::-1])
    for i in range(10):
        patch = sampler.cut(Sample(stream="s", iteration=i, time_s=0.0, box=box, arrays=arrays))
        assert patch.arrays["target"].max() == pytest.approx(1, abs=0.01)
        assert patch.whole_spread == pytest.approx([arrays["target"].std()])


@pytest.mark.medium
@pytest.mark.parametrize("event", ["pulse", "on a background", "two places"])
def test_a_local_event_is_compared_with_persistence(event):
    run = train(event, "validation.keep_best=true", "learners.checkpoint_every=10")
    summary = run.summary
    assert (summary["status"], summary["divergence"]) == ("ended", None)
    assert summary["loss_last"] < 2 * summary["loss_first"]

    errors = []
    for sample in stored_held_out_samples(list_checkpoints(run.folder)[0]):
        wholes = EVENTS[event](sample.iteration).values()
        pairs = zip(sample.arrays["input"], sample.arrays["target"], wholes, strict=True)
        for before, after, whole in pairs:
            before, after = before[1:-1, 1:-1], after[1:-1, 1:-1]  # without the rim
            if after.any():
                errors.append(
                    np.sqrt(np.mean((after - before) ** 2) / max(after.var(), whole.var()))
                )
    persistence = summary["baselines"]["baselines"]["persistence"]
    assert persistence == pytest.approx(np.mean(errors), rel=1e-3)
    assert persistence > 0.1
    assert summary["baselines"]["value"] < 2 * persistence


@pytest.mark.medium
@pytest.mark.parametrize("event", ["late", "growing"])
def test_an_event_after_the_validation_samples_is_no_divergence(event):
    summary = train(event, "limits.steps_after_end=20").summary
    assert (summary["status"], summary["divergence"]) == ("ended", None)


@pytest.mark.medium
def test_an_exact_model_that_training_disturbs_has_not_diverged():
    config = kit.config(outputs=24)
    config["learners"]["optimizer"] = {"use": "torch.optim:Adam", "lr": 0.01}
    summary = billow.run(config, out="run", inline=True).summary
    assert summary["loss_last"] > 100 * summary["loss_first"]
    assert summary["divergence"] is None


@pytest.mark.medium
def test_a_divergence_on_a_local_event_is_found():
    with pytest.raises(billow.RunFailed, match="diverged"):
        train("pulse", "learners.optimizer.lr=30")
