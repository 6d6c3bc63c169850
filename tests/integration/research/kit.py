"""A heat equation whose update rule a loss can check, and the code that a researcher writes."""

import json
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn

import billow
from workflow.commands.cli.app import main
from workflow.state.journal import read_journal

DT = 0.25
SPACING = (2.0, 0.5)
NEXT = {"use": "transforms.fields:NextStep", "records": ["u"]}
ALPHA = {"use": "transforms.fields:Parameters", "names": ["alpha"], "append_to": "input"}
LAZY = {"use": "torch.nn:LazyConv2d", "out_channels": 1, "kernel_size": 3, "padding": 1}
CONV = {**LAZY, "use": "torch.nn:Conv2d", "in_channels": 2}


def laplacian(u, spacing):
    axes = zip((-2, -1), spacing, strict=True)
    return sum((u.roll(1, axis) - 2 * u + u.roll(-1, axis)) / size**2 for axis, size in axes)


def heat(seed, alpha=0.1, shape=(4, 6), outputs=8, offset=30.0, dt=DT):
    u = torch.tensor(offset + 5 * np.random.default_rng(seed).normal(size=shape))
    for step in range(outputs):
        rare = {} if step % 3 == 2 else {"energy": float(step)}
        yield {"u": u.numpy(), "spacing": SPACING, "dt": dt, **rare}
        u = u + dt * alpha * laplacian(u, SPACING)


def physics(output, target, ctx):
    before = ctx.physical(ctx.inputs["input"][:, :1])
    rule = before + ctx.dt * ctx.parameters["alpha"] * laplacian(before, ctx.spacing)
    appended = ctx.physical(ctx.inputs["input"][:, 1:])
    noise = torch.rand((), generator=ctx.generator, device=output.device)
    return {
        "total": (1 + noise) * (ctx.physical(output) - rule).square().mean().float(),
        "truth": (ctx.physical(target) - rule).abs().max(),
        "alpha": (appended - ctx.parameters["alpha"]).abs().max(),
        "step": output.new_ones(()) * ctx.step,
    }


@dataclass(frozen=True)
class OwnModel:
    def needs(self):
        return {"input": None, "target": None}

    def build(self):
        return nn.Conv2d(2, 1, 3, padding=1)

    def predict(self, network, arrays):
        return {"target": network(arrays["input"])}

    def losses(self, network, arrays, generator, context):
        return physics(network(arrays["input"]), arrays["target"], context)


def config(*chain, members=3, producer=None, **model):
    network = CONV if "predict_change" in model else LAZY
    ensemble = {"parameters": {"alpha": {"min": 0.05, "max": 0.3}}, "members": members}
    return {
        "seed": 1,
        "source": {"producer": {"use": heat, **(producer or {})}, "ensemble": ensemble},
        "transforms": {"chain": list(chain or (NEXT, ALPHA)), "count": 1},
        "validation": {"evaluate_every": 5},
        "replay": {"batches_per_sample": 1, "batch_size": 4},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network, **model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
        },
    }


def write_set(path="set.bp5", seed=9, dt=DT, units=None, **options):
    """Write a simulation, and return its frames."""
    frames = [output["u"] for output in heat(seed, dt=dt, **options)]
    with billow.Writer(path, dt=dt, spacing=SPACING, units=units or {}) as writer:
        for step, u in enumerate(frames):
            writer.write(step, {"u": u}, parameters={"alpha": 0.1})
    return np.array(frames)


def run(settings, *overrides, out="run", inline=True):
    return billow.run(settings, *overrides, out=out, inline=inline).summary


def events(name, folder="run"):
    return [event for event in read_journal(Path(folder)) if event["event"] == name]


def exported(source="run", file="model.safetensors", *options):
    assert main(["export", str(source), "--out", file, *options, "--allow-failing"]) == 0
    return billow.load_model(file, trust="tests")


def evaluated(source, *options, out="scores"):
    assert main(["evaluate", source, *options, "--out", out, "--plain"]) == 0
    return json.loads(Path(out, "vrmse.json").read_text())
