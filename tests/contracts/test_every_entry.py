"""Each kind of model gives one result, however it is called."""

from pathlib import Path

import adios2
import numpy as np
import onnx
import pytest
import torch

import billow
from learners.inference.onnx_file import open_session
from tests.integration.pytorch import kit
from tests.support import entries
from tests.support.entries import KINDS
from workflow.commands.cli.app import main

pytestmark = pytest.mark.medium


def in_python(model, frames, inputs, keywords, history):
    named = {"parameters": keywords["parameters"]}
    tensors = [*map(torch.tensor, inputs.values())]
    yield "call", model(*inputs.values(), **named)
    yield "tensors", model(*tensors, **named).detach()
    yield "module", model.module()(*tensors, **named).detach()
    yield "file", model.predict("start.bp5", **named)["target"]
    if history:
        yield "rollout", model.rollout(frames, 1, **keywords)[:, 0]
        yield (
            "rollout of tensors",
            model.rollout(torch.tensor(frames), 1, **keywords)[:, 0].detach(),
        )
        yield "rollout of a file", model.rollout("start.bp5", 1, **named)[:, 0]


def inferred(source, parameters):
    flags = [f"--parameter={name}={value}" for name, value in (parameters or {}).items()]
    out = f"{source}.out.bp5"
    assert main(["infer", source, "--on", "next.bp5", "--out", out, "--trust=tests", *flags]) == 0
    with adios2.Stream(out, "r") as stream:
        steps = (s for s in stream.steps() if "prediction/target" in s.available_variables())
        return [step.read("prediction/target") for step in steps][-1]


def inputs_of(name):
    frames, keywords = entries.arguments(name)
    given = keywords.get("given", frames[:, :0])
    return {"input": np.hstack([frames, given]), **keywords.get("mesh", {})}


def with_parameters(inputs, parameters):
    constants = [np.full_like(inputs["input"][:, :1], v) for v in (parameters or {}).values()]
    return inputs | {"input": np.hstack([inputs["input"], *constants])}


def in_onnxruntime(inputs):
    assert "ScatterND" not in {node.op_type for node in onnx.load("m.onnx").graph.node}
    session = open_session(Path("m.onnx").read_bytes())
    types = {put.name: "f8" if "double" in put.type else "f4" for put in session.get_inputs()}
    return session.run(None, {n: inputs[n].astype(t) for n, t in types.items()})[0]


@pytest.mark.parametrize(
    "exported",
    [
        pytest.param(kit.program, marks=pytest.mark.slow),
        pytest.param(kit.torchscript, marks=pytest.mark.torchscript),
    ],
)
@pytest.mark.parametrize("name", KINDS)
def test_the_formats_of_pytorch_agree(tmp_path, monkeypatch, name, exported):
    monkeypatch.chdir(tmp_path)
    inputs, parameters = inputs_of(name), KINDS[name].parameters
    expected = entries.train(name, "run").predict(inputs, parameters=parameters)["target"]
    found = exported()(*map(torch.tensor, with_parameters(inputs, parameters).values())).detach()
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-3 * np.nanstd(expected))


@pytest.mark.parametrize("name", KINDS)
def test_all_entries_agree(tmp_path, monkeypatch, caplog, name):
    monkeypatch.chdir(tmp_path)
    kind = KINDS[name]
    model = entries.train(name, "run")
    entries.write(name, "start.bp5", max(1, kind.history))
    entries.write(name, "next.bp5", kind.history + 1)
    frames, keywords = entries.arguments(name)
    inputs = inputs_of(name)
    for file in ("m.safetensors", "m.onnx"):
        billow.export("run", file, allow_failing=True)
    caplog.clear()

    expected = model.predict(inputs, parameters=kind.parameters)["target"]
    assert np.isnan(expected).sum() == 2 * (name == "fill values")
    assert (expected == entries.WALL).sum() == 3 * (name == "walls")
    results = {"onnxruntime": in_onnxruntime(with_parameters(inputs, kind.parameters))}
    for source in ("run", "m.safetensors", "m.onnx"):
        for entry, result in in_python(kit.load(source), frames, inputs, keywords, kind.history):
            results[f"{source}: {entry}"] = result
        results[f"{source}: infer"] = inferred(source, kind.parameters)
    tolerance = 1e-3 * np.nanstd(expected)
    for entry, result in results.items():
        np.testing.assert_allclose(result, expected, rtol=0, atol=tolerance, err_msg=entry)
    assert "but the model uses" not in caplog.text
