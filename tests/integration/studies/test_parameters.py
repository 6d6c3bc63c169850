"""Parameters reach a model by name, and it knows where it was trained."""

import numpy as np
import pytest
import torch

import billow
from tests.support.sources.studies import (
    NEXT,
    SINGLE,
    SPEED,
    simulate,
    source,
    states,
    study,
    vrmse,
)
from workflow.monitor.page.reader import PageReader

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return billow.run(study(), "validation.every=2", out=tmp_path_factory.mktemp("r"), inline=True)


def with_channel(u, values):
    return np.concatenate([u, np.reshape(values, (-1, 1, 1)) + 0 * u], axis=1)


def test_every_call_takes_them_by_name(run):
    model, u, speeds = billow.load_model(run), states(1)[:2], [0.4, 0.7]
    expected = pytest.approx(model(with_channel(u, speeds)), abs=1e-4)
    named = {"speed": speeds}
    assert model(u, parameters=named) == expected
    assert model.predict({"input": u}, parameters=named)["target"] == expected
    assert model({"input": u, **named})["target"] == expected
    assert model.rollout(u, 1, parameters=named)[:, 0] == expected
    assert model.module()(torch.tensor(u), parameters=named).detach().numpy() == expected
    losses = model.losses({"input": with_channel(u, speeds), "target": u})
    assert model.losses({"input": u, "target": u}, parameters=named) == losses


def test_a_prediction_is_differentiable_in_a_parameter(run):
    model, u = billow.load_model(run), states(1)[:1]
    speed = torch.tensor(0.5, requires_grad=True)
    model(u, parameters={"speed": speed}).sum().backward()
    low, high = (model(u, parameters={"speed": s}).sum(dtype=float) for s in (0.3, 0.8))
    assert speed.grad == pytest.approx((high - low) / 0.5, abs=0.01)


def test_mistakes_name_the_remedy(run):
    model, u = billow.load_model(run), states(1)[:1]
    for call, message in [
        (lambda: model(u), "parameters={'speed'"),
        (lambda: model(torch.tensor(u)), "parameters={'speed'"),
        (lambda: model(u, parameters={"sped": 1}), r"needs the parameters \['speed'\]"),
        (lambda: model.rollout(u[0], 4, parameters={"speed": 1}), r"state\[None\]"),
        (lambda: model.rollout(u, 4, parameters={"speed": np.ones(4)}), r"\(1, 4\), with one"),
    ]:
        with pytest.raises(billow.DataError, match=message):
            call()


def test_a_model_warns_far_outside_the_range_of_its_training(run, tmp_path, caplog):
    members = run.summary["ensemble"]["members"]
    speeds = [member["parameters"]["speed"] for member in members if not member["held_out"]]
    model = billow.load_model(billow.export(run, tmp_path / "m.safetensors", allow_failing=True))
    caplog.clear()  # of its verdict
    assert model.parameter_ranges == {"speed": (min(speeds), max(speeds))}
    model(states(1), parameters={"speed": 1.02 * max(speeds)})
    assert not caplog.text
    model.rollout(states(1), 3, parameters={"speed": 5})
    model(with_channel(states(1), -2))
    billow.evaluate(run, on={"source": {"producer": {"use": simulate, "speed": 3}}})
    assert [text.split("'speed' is ")[1].split(",")[0] for text in caplog.messages] == [
        "5",
        "-2",
        "3",
    ]


def test_the_page_and_evaluate_give_each_members_error(run, tmp_path):
    model, errors = billow.load_model(run), {}
    for member in run.summary["ensemble"]["members"]:
        if member["held_out"]:
            u = states(member["seed"], **member["parameters"])
            predicted = model(u[:-1], parameters=member["parameters"])
            errors[member["parameters"]["speed"]] = vrmse(predicted, u[1:])
    results = billow.evaluate(run, out=tmp_path / "scores", plot=True)
    found = {one["parameters"]["speed"]: one["errors"]["model"] for one in results["members"]}
    assert found == pytest.approx(errors, rel=1e-3)
    assert (results["folder"] / "parameters.png").exists()
    page = PageReader(run.folder)
    page._read()
    curve = page.chart({"name": "ensemble/error speed"})["curves"][0]
    assert dict(zip(curve["x"], curve["y"], strict=True)) == pytest.approx(errors, rel=1e-3)
    assert ", time 5, speed 0." in page.chart({"name": "fields/u prediction"})["caption"]


@pytest.mark.parametrize(
    ("overrides", "speed"),
    [
        ((*SINGLE, "source.producer.speed=0.7"), 0.7),
        (SINGLE, 0.5),
        (("source.ensemble={members: 4}", "source.producer.speed=0.7"), 0.7),
    ],
    ids=["given", "default", "ensemble"],
)
def test_an_argument_is_a_parameter(tmp_path, overrides, speed):
    run = billow.run(study(), *overrides, "limits.max_steps=4", out=tmp_path, inline=True)
    model = billow.load_model(billow.resume(run, "limits.max_steps=9", inline=True))
    assert model.parameter_ranges == {"speed": (speed, speed)}
    assert model.examples["input"][:, 1] == pytest.approx(speed)


def test_other_arguments_do_not_become_inputs(tmp_path):
    config = study([NEXT, SPEED | {"names": None}])
    config["validation"] = {"data": {"seed": 5, "source": source()}}
    run = billow.run(config, "source.producer.outputs=4", out=tmp_path, inline=True)
    assert [*billow.load_model(run).parameter_ranges] == ["speed"]
    assert run.summary["validation"]["samples"] == 5


def profile():
    return torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.Unflatten(1, (1, 16)))


def test_a_field_from_parameters_and_time_needs_no_array(tmp_path):
    chain = [
        {"use": "transforms.fields:Parameters", "time": True},
        {"use": "transforms.fields:Channels", "records": ["u"]},
    ]
    run = billow.run(study(chain, network=profile), out=tmp_path, inline=True)
    model = billow.load_model(run, trust="tests")
    expected = model(np.array([[0.5, 1], [0.5, 2]]))
    assert model(parameters={"speed": 0.5}, time_s=[1, 2]) == pytest.approx(expected)
    with pytest.raises(billow.DataError, match="needs time_s"):
        model.predict({"speed": 0.5})


@pytest.mark.torchscript
def test_a_model_with_parameters_exports_as_torchscript(run, tmp_path):
    billow.export(run, out=tmp_path / "model.pt", format="torchscript", allow_failing=True)
    inputs = with_channel(states(1)[:2], [0.4, 0.7])
    found = torch.jit.load(tmp_path / "model.pt")(torch.tensor(inputs)).detach()
    np.testing.assert_allclose(found, billow.load_model(run)(inputs), atol=1e-4)
