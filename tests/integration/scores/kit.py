"""Data whose scale drifts, and scores that are computed with NumPy alone."""

import json
from pathlib import Path

import numpy as np
import torch

import billow
from tests.integration.contract.kit import config, write
from workflow.commands.cli.app import main
from workflow.state.journal import read_journal, run_file

PAIRS = [
    {"use": "transforms.fields:Mask", "detect": False},
    {"use": "transforms.fields:Channels", "records": ["x"], "name": "input"},
    {"use": "transforms.fields:Channels", "records": ["y", "z"]},
]
DRIFTS = {  # the amplitude and the offset of an output, by the share of the run before it
    "steady": lambda share: (1.0, 0.0),
    "grows": lambda share: (20.0**share, 0.0),
    "shrinks": lambda share: (20.0**-share, 0.0),
    "shifts": lambda share: (1.0, 12.0 * share),
}


def pairs(seed, outputs, drift="steady"):
    rng = np.random.default_rng(seed)
    for step in range(outputs):
        amplitude, offset = DRIFTS[drift](step / outputs)
        x = offset + amplitude * rng.uniform(-1, 1, 32)
        yield {"x": x, "y": np.sin(2 * x) + x, "z": 1e4 * (x - offset) ** 2}


def perceptron():
    return torch.nn.Sequential(torch.nn.Conv1d(1, 8, 1), torch.nn.Tanh(), torch.nn.Conv1d(8, 2, 1))


def identity():
    layer = torch.nn.Conv1d(1, 1, 1, bias=False)
    torch.nn.init.ones_(layer.weight)
    return layer


def pair_config(outputs, name="train.bp5", **model):
    return config({"contact": write(name, outputs)}, *PAIRS, network={"use": perceptron}, **model)


def stacked(outputs):
    """Return the inputs and the targets of `PAIRS`."""
    x = np.array([[output["x"]] for output in outputs])
    return x, np.array([[output["y"], output["z"]] for output in outputs])


def scaled_mse(prediction, truth):
    """Each channel's mean squared error over its mean variance within a sample."""
    return np.mean(np.square(prediction - truth).mean(axis=(0, 2)) / truth.var(axis=2).mean(axis=0))


def vrmse(prediction, truth):
    """The samples are in the order of their outputs."""
    spread = truth.std(axis=2)
    spread = np.maximum(spread, 0.01 * np.maximum.accumulate(spread))
    return np.mean(np.sqrt(np.square(prediction - truth).mean(axis=2)) / spread)


def exported(place):
    out = f"model{len([*Path().glob('model*')])}.safetensors"
    assert main(["export", str(place), "--out", out, "--allow-failing"]) == 0
    return billow.load_model(out, trust="tests")


def events(name, folder="run"):
    return [event for event in read_journal(run_file(Path(folder))) if event["event"] == name]


def evaluated(*words):
    """Return vrmse.json of `billow evaluate`."""
    out = Path(f"scores{len([*Path().glob('scores*')])}")
    assert main(["evaluate", *words, "--out", str(out)]) == 0
    return json.loads((out / "vrmse.json").read_text())
