"""A run judges its rollouts, and its model keeps its domain and notices unfamiliar input."""

import numpy as np
import pytest
import torch

import billow
from workflow.commands.cli.display.final_block import print_summary
from workflow.driver.launch import load_plan
from workflow.monitor.page.run_table import RunTable, table_lines
from workflow.training.validation import rollout_monitor, work_budget

pytestmark = pytest.mark.medium

UNET = {"use": "learners.unet:UNet", "channels": 1, "width": 2, "periodic": [False, True]}


def simulate(seed):
    """A wave along x, between two walls."""
    rng, (y, x) = np.random.default_rng(seed), np.ogrid[:16, :16]
    u = 3 + np.sin(np.pi * x / 8 + rng.random()) + y / 8 + 0.002 * rng.normal(size=(16, 16))
    for t in range(13):
        yield {"u": np.roll(u, t, axis=1).astype(np.float32)}


def outputs(seed):
    return np.array([output["u"] for output in simulate(seed)])


class Sharpening(torch.nn.Module):
    """The exact step, and antidiffusion."""

    def __init__(self):
        super().__init__()
        self.bias = torch.nn.Parameter(torch.zeros(1))

    def forward(self, u):
        u = u.roll(1, -1)
        return u - 0.3 * (u.roll(1, -1) - 2 * u + u.roll(-1, -1)) + self.bias


def config(**model):
    return {
        "source": {"producer": {"use": f"{__name__}:simulate"}, "ensemble": {"members": 3}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batches_per_sample": 1, "batch_size": 4},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", **model},
            "optimizer": {"use": "learners.optimizers:Soap", "lr": "auto"},
        },
    }


def train(folder, *overrides):
    model = {"network": UNET, "conserved": [0], "predict_change": True, "relative_noise": 4}
    return billow.run(config(**model), *overrides, out=folder, inline=True)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(tmp_path_factory.mktemp("trained") / "run")


def own_rollout(run):
    """Return the held-out member's frames, 100 predicted ones, and both VRMSEs by step."""
    truth = outputs(next(m["seed"] for m in run.summary["ensemble"]["members"] if m["held_out"]))
    predicted = billow.load_model(run, trust="tests").rollout(truth[None, :1], 100)[0, :, 0]
    errors = [
        np.sqrt(np.square(guess - truth[1:]).mean((1, 2)) / truth[1:].var((1, 2)))
        for guess in (predicted[:12], truth[0])
    ]
    return truth, predicted, *errors


def test_every_display_has_the_verdict_that_numpy_gives(tmp_path, capsys, caplog):
    settings = config(network={"use": f"{__name__}:Sharpening"})
    run = billow.run(settings, out=tmp_path / "run", inline=True)
    truth, predicted, model, persistence = own_rollout(run)
    useful = int((model >= np.minimum(persistence, 1)).argmax())
    beyond = np.abs(predicted - (truth.max() + truth.min()) / 2) > 1.5 * np.ptp(truth)
    in_range = int(beyond.any((1, 2)).argmax())
    assert caplog.text.count("far outside the training data") == 1

    for verdict in (run.summary["rollout"], billow.evaluate(run, out=tmp_path / "e")["verdict"]):
        assert (verdict["beats"]["steps"], verdict["steps_in_range"]) == (useful, in_range)
        assert verdict["loses"]["model"] == pytest.approx(model[useful], rel=1e-3)
    capsys.readouterr()
    print_summary(run.summary, run.folder)
    for text in (capsys.readouterr().out, repr(run)):
        assert f"beats persistence for {useful} steps" in text
        assert f"DIVERGES from the data's range at step {in_range + 1}" in text
        assert "transforms.chain.0.unroll=4" in text
    assert f"{in_range}, then diverges" in [*table_lines(RunTable([run.folder]).read())][1]


def test_the_verdict_is_on_the_weights_that_are_exported(tmp_path):
    climbing = "learners.optimizer={use: torch.optim:SGD, lr: 0.002, maximize: true}"
    run = train(tmp_path, climbing, "validation.keep_best=true", "learners.checkpoint_every=5")
    assert run.summary["best"]["step"] < run.summary["training_steps"]
    model = own_rollout(run)[2]
    loss = run.summary["rollout"]["loses"]
    assert loss["model"] == pytest.approx(model[loss["steps"] - 1], rel=1e-4)
    assert "learners.optimizer.lr=0.0002" in run.summary["remedy"]


def test_neither_rollouts_nor_a_stall_budget_change_the_weights(trained, tmp_path, monkeypatch):
    monkeypatch.setattr(work_budget, "PERIODIC", work_budget.FINAL)
    run = train(tmp_path, "validation.evaluate_every=3", "replay.stall_budget=0")
    assert run.summary["weights_digest"] == trained.summary["weights_digest"]


def test_a_resume_with_relative_noise_is_exact(trained, tmp_path):
    train(tmp_path, "limits.max_steps=9")
    run = billow.resume(tmp_path, "limits.max_steps=null", inline=True)
    assert run.summary["weights_digest"] == trained.summary["weights_digest"]


def test_a_single_simulation_reports_the_steps_that_its_budget_skipped(tmp_path, capsys):
    single = "source.ensemble=null", "replay.batches_per_sample=5"
    whole = train(tmp_path / "whole", *single).summary
    run = train(tmp_path / "short", *single, "replay.stall_budget=0", "limits.steps_after_end=1")
    skipped = whole["training_steps"] + 1 - run.summary["training_steps"]
    print_summary(run.summary, run.folder)
    assert f"stall_budget skipped {skipped} steps" in capsys.readouterr().out


@pytest.mark.parametrize(
    "kind",
    [
        "safetensors",
        pytest.param("onnx", marks=pytest.mark.slow),
        pytest.param("torchscript", marks=pytest.mark.torchscript),
    ],
)
def test_every_export_keeps_the_integral_and_the_edges(trained, tmp_path, kind):
    file = tmp_path / f"model.{kind}"
    billow.export(trained, out=file, format=kind, allow_failing=True)
    state = outputs(99)[:3, None]
    if kind == "torchscript":
        predicted = torch.jit.load(file)(torch.tensor(state)).detach().numpy()
    else:
        predicted = billow.load_model(file)(state)
    assert np.abs(predicted - state).max() > 0.1
    np.testing.assert_allclose(predicted.mean((2, 3)), state.mean((2, 3)), rtol=1e-6)
    np.testing.assert_allclose(predicted, billow.load_model(trained)(state), rtol=1e-5)


IN_CHAIN = (
    "{use: 'transforms.fields:NextStep', records: [u]}, {use: 'transforms.fields:Patch', size: 8}"
)


@pytest.mark.parametrize("parts", [f"transforms.chain=[{IN_CHAIN}]", "source.tiles={x: 2}"])
def test_parts_of_the_domain_contradict_both_declarations(trained, tmp_path, parts):
    assert not trained.summary["warnings"]
    with pytest.raises(billow.BillowError, match=r"learners.model.conserved.* Patch"):
        train(tmp_path / "a", parts)
    unclosed = "learners.model.conserved=[]", "learners.model.network.periodic=false"
    summary = train(tmp_path / "b", parts, *unclosed).summary
    assert rollout_monitor.OF_PARTS in summary["rollout"]["notes"]


@pytest.mark.parametrize("convert", [np.asarray, torch.tensor])
def test_a_call_warns_once_of_a_state_in_other_units(trained, caplog, convert):
    model, states = billow.load_model(trained), outputs(99)[:, None]
    model(convert(states))
    assert not caplog.text
    states[5] *= 2
    for _ in range(2):
        model(convert(states))
    assert caplog.text.count("far outside the training data") == 1


def test_a_rollout_from_a_file_checks_its_time_step(trained, tmp_path, caplog):
    for every in (1, 3):
        with billow.Writer(tmp_path / f"{every}.bp5") as writer:
            for step in range(0, 7, every):
                writer.write(step, {"u": outputs(99)[step]})
        billow.load_model(trained).rollout(tmp_path / f"{every}.bp5", 1)
        assert ("keeps the time step of its training" in caplog.text) == (every > 1)
    two = train(
        tmp_path / "run", "transforms.chain.0.history=2", "learners.model.network.history=2"
    )
    with pytest.raises(billow.DataError, match="3 iterations apart"):
        billow.load_model(two).rollout(tmp_path / "3.bp5", 1)


def test_the_rate_follows_the_network_and_its_weights(trained, caplog):
    def rate(*overrides, **model):
        return load_plan(config(**model), *overrides).config.learners.optimizer["lr"]

    assert rate(network=UNET) == 0.08
    assert rate("replay.batch_size=2", network=UNET, predict_change=True) == 0.02
    assert rate(network={"use": f"{__name__}:Sharpening"}) == 0.01
    tuned = {"network": UNET, "predict_change": True, "init_from": str(trained.folder)}
    assert rate(**tuned) == 0.002
    assert rate("learners.optimizer.lr=0.08", **tuned) == 0.08
    assert caplog.text.count("can erase") == 1
    with pytest.raises(billow.ConfigError, match="auto only for"):
        rate("learners.optimizer.use=torch.optim:Adam", network=UNET)


def test_a_changed_setting_is_named_as_the_cause_of_another_output(trained, tmp_path):
    changes = f"learners.model.init_from={trained.folder}", "learners.model.network.periodic=false"
    (warning,) = train(tmp_path, *changes).summary["warnings"]
    assert "with another learners.model.network.periodic" in warning
