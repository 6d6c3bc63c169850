"""A fixed validation set, the share of held-out members, and the comparison of the last weights."""

from pathlib import Path

import h5py
import numpy as np
import pytest

import billow
from tests.integration.research import kit
from tests.integration.research.kit import ALPHA, NEXT, config, events, run, write_set
from workflow.commands.evaluation.checkpoint_samples import held_out_samples
from workflow.driver.checks.dry_run import dry_run
from workflow.driver.launch import load_plan
from workflow.state.checkpoint import best_or_all, list_checkpoints


def kept():
    return held_out_samples(list_checkpoints(Path("run"))[0])


@pytest.mark.medium
@pytest.mark.parametrize("file", ["set.bp5", "set.h5", "set.yaml"])
@pytest.mark.parametrize("source", [[], ["source={contact: train.bp5}"]])
def test_the_curve_is_the_loss_on_the_whole_set_and_nothing_is_held_out(file, source):
    write_set("train.bp5", seed=1, outputs=12)
    frames = write_set(outputs=80)
    with h5py.File("set.h5", "w") as plain:
        plain["u"], plain["time"] = frames, kit.DT * np.arange(80)
    Path("set.yaml").write_text("source: {contact: set.bp5}")
    summary = run(config(NEXT), f"validation.data={file}", *source)
    assert (summary["held_out_samples"], summary["samples"]) == (0, 11 if source else 21)
    frames = frames[79 - len(kept()) :, None]  # without a time step, the first pair is not used
    assert len(frames) >= 79
    errors = kit.exported().predict({"input": frames[:-1]})["target"] - frames[1:]
    loss = np.square(errors).mean() / frames[1:].reshape(len(errors), -1).var(axis=1).mean()
    assert events("learner/heldout_loss")[-1]["value"] == pytest.approx(loss, rel=1e-4)
    assert kit.evaluated("run")["samples"] == len(kept())


@pytest.mark.medium
def test_configs_are_simulated_and_unrolled_and_a_resume_is_exact(caplog):
    ensemble = {"parameters": {"alpha": [0.1, 0.2]}}
    source = {"producer": {"use": f"{kit.__name__}:heat"}, "ensemble": ensemble}
    for seed in (5, 6):
        Path(f"{seed}.yaml").write_text(f"seed: {seed}\nsource: {source}")
    settings = config({**NEXT, "validation_unroll": 4}, ALPHA)
    settings["validation"] |= {"data": ["5.yaml", "6.yaml"], "patience": 5, "max_samples": 14}
    settings["learners"] |= {"checkpoint_every": 5, "keep_checkpoints": 1}
    whole = run(settings, out="whole")
    assert "has 16 samples, of which a random 14" in caplog.text
    run(settings, "limits.max_steps=8")
    resumed = billow.resume("run", "limits={}", inline=True).summary
    for key in ("weights_digest", "loss_last", "best"):
        assert resumed[key] == whole[key]
    assert {(s.member.index, len(s.arrays["target"])) for s in kept()} == {(i, 4) for i in range(4)}
    with pytest.raises(billow.ConfigError, match=r"validation\.data"):
        billow.resume("run", "validation={}", inline=True)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"dt": 0.1}, r"0\.25 s .* these outputs are 0\.1 s"),
        ({"units": {"u": "m"}}, "has the unit m"),
        ({"outputs": 1}, "no frame produced a sample"),
        ({"path": "other.bp5"}, "no such recording"),
    ],
)
def test_a_set_of_other_physics_is_refused(options, message):
    write_set("train.bp5", units={"u": "K"})
    write_set(**options)
    with pytest.raises(billow.BillowError, match=rf"validation\.data: .*{message}"):
        run(config(NEXT), "source={contact: train.bp5}", "validation.data=set.bp5")


def test_a_run_without_a_training_step_is_not_validated():
    write_set()
    with pytest.raises(billow.RunFailed, match=r"(?i)no (training step|sample)"):
        run(config(NEXT, producer={"outputs": 1}), "validation.data=set.bp5")


@pytest.mark.medium
def test_a_dataset_returns_the_set():
    frames = write_set()
    with billow.dataset(
        config(NEXT), "validation.data=set.bp5", "source={contact: set.bp5}"
    ) as data:
        next(iter(data))
        np.testing.assert_allclose(data.held_out().denormalise("target")[:, 0], frames[1:], 1e-5)


@pytest.mark.medium
@pytest.mark.parametrize(("members", "each"), [(2, 29), (6, 8)])
def test_held_out_members_share_the_whole_budget(members, each):
    settings = config(members=members, producer={"outputs": 30})
    run(settings, "validation={every: 2, max_samples: 32}", "replay.batches_per_sample=0.1")
    _, counts = np.unique([sample.member.index for sample in kept()], return_counts=True)
    assert counts.tolist() == [each] * (members // 2)


def test_the_weights_at_max_steps_can_be_the_best():
    options = ("validation.keep_best=true", "learners.checkpoint_every=8", "limits.max_steps=12")
    assert run(config(), *options)["best"]["step"] == 12
    assert best_or_all(Path("run")).name == "step-000012"


def test_the_dry_run_finds_a_missing_set_and_tries_the_context():
    plan = load_plan(config(loss=kit.physics), "validation.data=set.bp5")
    with pytest.raises(billow.ConfigError, match=r"validation\.data: .*no such recording"):
        dry_run(plan)
    write_set()
    assert dry_run(plan).endswith("on input (2, 4, 6), target (1, 4, 6).")
