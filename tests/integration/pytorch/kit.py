"""A drifting wave with a known update rule, and short runs on it."""

import warnings
from pathlib import Path

import numpy as np
import torch
from torch import nn

import billow
from workflow.commands.cli.app import main
from workflow.state.journal import read_journal

NEXT = {"use": "transforms.fields:NextStep", "records": ["u"]}


def advance(u):
    return 0.7 * u + 0.3 * np.roll(u, 1, -1)


def wave(seed, outputs=24, cells=16, start=0.0):
    u = 300 + 10 * np.random.default_rng(seed).normal(size=cells)
    for step in range(outputs):
        yield {"u": u, "time": start + 0.5 * step}
        u = advance(u)


def conv(channels=1, out=1):
    return nn.Conv1d(channels, out, 3, padding=1, padding_mode="circular")


def config(network=conv, *chain, producer=wave, **model):
    return {
        "source": {"producer": producer},
        "transforms": {"chain": list(chain or [NEXT]), "count": 1},
        "replay": {"batches_per_sample": 1, "batch_size": 4},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network, **model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
        },
    }


def run(settings, *overrides, out="run", inline=True):
    return billow.run(settings, *overrides, out=out, inline=inline).summary


def events(name, folder="run"):
    return [event for event in read_journal(Path(folder)) if event["event"] == name]


def load(path="run"):
    return billow.load_model(path, trust=("tests", "__main__"))


def program(source="run", file="model.pt2"):
    """Return a .pt2 export as a function, which converts tensors to the types that it takes."""
    loaded = torch.export.load(billow.export(source, file, allow_failing=True))
    examples, _ = loaded.example_inputs
    return lambda *given: loaded.module()(*map(torch.Tensor.type_as, given, examples)).detach()


def torchscript(source="run", file="model.pt"):
    assert (
        main(["export", source, "--format", "torchscript", "--out", file, "--allow-failing"]) == 0
    )
    with warnings.catch_warnings(action="ignore"):  # torch.jit is deprecated
        module = torch.jit.load(file)
    for parameter in module.parameters():
        parameter.requires_grad_(False)
    return module
