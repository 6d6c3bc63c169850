"""Fields that span orders of magnitude, and have bounds and sums, from `init` to every export."""

import contextlib
import io
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

import billow
from tests.integration.local_physics import kit
from workflow.commands.cli.app import main

pytestmark = pytest.mark.medium
LAYER, DELAY = f"{kit.__name__}:layer", f"{kit.__name__}:delay"
OUTPUTS = [*kit.layer(99)]
STATES = np.array([[*one["Y"], one["dye"] / 1000] for one in OUTPUTS])


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    folder = tmp_path_factory.mktemp("layer")
    with contextlib.chdir(folder):
        with contextlib.redirect_stdout(io.StringIO()) as text:
            assert main(["init", "--from", LAYER]) == 0
        Path("study.yaml").write_text(text.getvalue())
        quantity = f"validation.quantities={DELAY}"
        run = billow.run("study.yaml", *kit.SHORT, quantity, out="run", inline=True)
    return folder, run.summary, billow.load_model(folder / "run")


def assert_kept(later, earlier, tolerance):
    assert later[..., :3, :].min() >= 0
    np.testing.assert_allclose(later[..., :3, :].sum(axis=-2), 1, atol=tolerance, rtol=0)
    mass = later[..., 3, :].sum(axis=-1) / earlier[..., 3, :].sum(axis=-1)
    np.testing.assert_allclose(mass, 1, atol=tolerance, rtol=0)


def test_init_says_what_it_has_found(study):
    folder, summary, model = study
    text = (folder / "study.yaml").read_text()
    assert "# Y/y spans" in text
    assert "# Y/x is never negative" in text
    np.testing.assert_allclose(model.model.sums, [[1, 1, 1]], atol=1e-6)
    assert model.model.conserved == (3,)
    assert summary["status"] == "ended"


def test_a_rollout_keeps_everything(study):
    *_, model = study
    future = model.rollout(STATES[:20:5], 30)
    assert_kept(future, STATES[:20:5, None], 1e-7)
    assert abs(future[:, 0] - STATES[:20:5]).max() > 1e-3


@pytest.mark.parametrize(
    ("kind", "suffix"),
    [
        ("safetensors", "safetensors"),
        ("onnx", "onnx"),
        pytest.param("pt2", "pt2", marks=pytest.mark.medium),
        pytest.param("torchscript", "pt", marks=pytest.mark.torchscript),
    ],
)
def test_every_export_has_the_scaling_and_the_constraints(study, kind, suffix):
    folder, _, model = study
    billow.export(folder / "run", f"model.{suffix}", format=kind, allow_failing=True)
    states = STATES.astype(np.float32)
    if suffix == "pt":
        later = torch.jit.load("model.pt")(torch.tensor(states)).detach().numpy()
    elif suffix == "pt2":
        later = torch.export.load("model.pt2").module()(torch.tensor(states)).detach().numpy()
    else:
        later = billow.load_model(f"model.{suffix}")(states)
    np.testing.assert_allclose(later, model(states), rtol=2e-3, atol=1e-6)
    np.testing.assert_allclose(later[:4, 1], model(states)[:4, 1], rtol=2e-3)  # the trace
    assert_kept(later, states, 1e-6)


def test_parts_of_the_grid_give_the_values_of_the_whole(study):
    *_, model = study
    barrier, shares = threading.Barrier(2, timeout=60), [None, None]

    def predict(rank):
        def all_reduce(own):
            shares[rank] = own
            barrier.wait()
            total = shares[0] + shares[1]
            barrier.wait()
            return total

        part = model.part([24], [slice(12 * rank, 12 * rank + 12)])
        return part(STATES[..., part.cells[0]], all_reduce=all_reduce)

    with ThreadPoolExecutor(2) as ranks:
        joined = np.concatenate([*ranks.map(predict, range(2))], axis=-1)
    np.testing.assert_allclose(joined, model(STATES), rtol=1e-4, atol=1e-7)


def test_it_takes_and_returns_the_solvers_own_dict(study):
    *_, model = study
    fields, wanted = OUTPUTS[12], model(STATES[12:13])[0]
    later = model(fields)
    assert (later.keys(), type(later["Y"])) == ({"Y", "dye"}, tuple)
    np.testing.assert_allclose([*later["Y"], later["dye"] / 1000], wanted, rtol=1e-6)
    stacked = model({"Y": np.array(fields["Y"]), "dye": fields["dye"]})
    np.testing.assert_array_equal(stacked["Y"], later["Y"])
    named = model({"Y": dict(zip("xyz", fields["Y"], strict=True)), "dye": fields["dye"]})
    np.testing.assert_array_equal(named["Y"]["z"], later["Y"][2])
    future = model.rollout(fields, 3)
    assert (future["dye"].shape, future["Y"][0].shape) == ((3, 24), (3, 24))
    np.testing.assert_allclose(future["dye"][1], model(later)["dye"], rtol=1e-6)
    with pytest.raises(billow.DataError, match=r"needs the fields \['dye'\]"):
        model({"Y": fields["Y"]})
    with pytest.raises(billow.DataError, match="'Y' needs the 3 components"):
        model({**fields, "Y": np.array(fields["Y"]).T})


def test_a_dict_of_tensors_is_differentiable(study):
    *_, model = study
    dye = torch.tensor(OUTPUTS[12]["dye"], requires_grad=True)
    model.rollout({**OUTPUTS[12], "dye": dye}, 2)["dye"][-1].sum().backward()
    np.testing.assert_allclose(dye.grad, 1, atol=1e-5)  # its mass is kept


def test_the_verdict_compares_the_users_quantity_and_each_channel(study):
    folder, summary, model = study
    assert summary["rollout"]["quantities"]["delay"]["rollouts"] == 1
    assert "delay is " in str(model.verdict)
    with billow.Writer("test.bp5", dt=0.5, units={"dye": "g"}) as writer:
        for step, fields in enumerate(OUTPUTS):
            writer.write(step, {name: fields[name] for name in ("Y", "dye")})
    verdict = billow.evaluate(folder / "run", "test.bp5", out="scores")["verdict"]
    future = np.concatenate([STATES[:1], model.rollout(STATES[:1], 23)[0]])
    delays = [kit.delay({"Y": run, "time": 0.5 * np.arange(24)}) for run in (future, STATES)]
    found = verdict["quantities"]["delay"]
    np.testing.assert_allclose([found["model"], found["solver"]], delays, rtol=1e-2)
    assert found["error"] == pytest.approx(abs(found["model"] / found["solver"] - 1))

    own = model.about["normaliser"]["scaling"]["target"][1]
    low, high, *runs = (
        (1 + values / own["floor"]) ** own["power"]
        for values in (own["low"], own["high"], future[1:, 1], STATES[1:, 1])
    )
    error = np.sqrt(np.mean(np.subtract(*runs) ** 2)) / (high - low)
    assert verdict["channels"]["Y/y"] == pytest.approx(error, rel=2e-2)
    assert [*verdict["channels"].values()] == sorted(verdict["channels"].values(), reverse=True)


@pytest.mark.parametrize(
    ("leak", "message"),
    [(1, r"do not keep sum 0.*iteration 10"), (2, r"channel 0 of the data reaches -0\.")],
)
def test_data_that_contradicts_a_constraint_ends_the_run(study, leak, message):
    shutil.copy(study[0] / "study.yaml", ".")
    with pytest.raises(billow.BillowError, match=message):
        billow.run("study.yaml", *kit.SHORT, f"source.producer.leak={leak}", out="run", inline=True)


def test_a_run_resumes_without_a_constraint_and_a_new_one_keeps_its_scaling(study):
    folder, _, model = study
    shutil.copytree(folder / "run", "run")
    changes = "learners.model.sums=[]", "learners.model.bounds.2=null", "limits.steps_after_end=12"
    billow.resume("run", *changes, inline=True)
    assert billow.load_model("run").model.bounds[2] is None
    other = "transforms.normaliser.scaling.target.1.power=0.5", "learners.model.init_from=run"
    billow.run(folder / "study.yaml", *kit.SHORT, *other, out="tuned", inline=True)
    assert billow.load_model("tuned").normaliser.scaling == model.normaliser.scaling
    assert billow.evaluate("tuned", rollout=2)["one_step"]["model"] < 3


def in_physical_units(output, target, context):
    """In an unrolled step, the input is the model's own."""
    for fields in (target, context.inputs["input"]) if context.training else ():
        fractions = context.physical(fields)[:, :3]
        assert fractions.min() > -1e-9
        assert abs(fractions.sum(dim=1) - 1).max() < 1e-4
    return (output - target).square().mean()


def test_a_loss_sees_physical_values_that_keep_the_sums(study):
    loss = f"learners.model.loss={{use: '{__name__}:in_physical_units'}}"
    config = study[0] / "study.yaml"
    run = billow.run(config, *kit.SHORT, loss, "limits.max_steps=12", out="run", inline=True)
    assert run.summary["training_steps"] == 12
