"""Small sources and configs, and a transform that records the samples of every command."""

import json
from collections import defaultdict
from pathlib import Path

import numpy as np
import xarray as xr

import billow
from workflow.commands.cli.app import main

NEXT = {"use": "transforms.fields:NextStep", "records": ["u"]}
PARAMETERS = {"use": "transforms.fields:Parameters", "append_to": "input"}
SPY = {"use": f"{__name__}:spy", "records": ["u"], "outputs": []}
LAZY = {"use": "torch.nn:LazyConv2d", "out_channels": 1, "kernel_size": 3, "padding": 1}
SEEN = defaultdict(list)  # by the name of the stream, without its number


def spy(frame):
    arrays = [np.asarray(frame.arrays[name], np.float32) for name in ("input", "target")]
    SEEN[frame.stream.partition("-")[0]].append(b"".join(array.tobytes() for array in arrays))
    return frame


spy.augments = False


def waves(seed, speed=1.0, outputs=6, shape=(4, 6)):
    u = np.random.default_rng(seed).normal(size=shape)
    for step in range(outputs):
        yield {"u": speed * np.roll(u, step, axis=-1)}


def write(path, outputs, parameters=None, **options):
    with billow.Writer(path, **options) as writer:
        for step, fields in enumerate(outputs):
            writer.write(step, fields, parameters=parameters or {})
    return path


def climate(first_hour=0, hours=8):
    """Two levels on a globe of 4 x 6 cells. No two values are equal."""
    coordinates = {
        "time": ("time", first_hour + np.arange(hours) * 1.0, {"units": "hours since 2000-01-01"}),
        "level": ["low", "high"],
        "lat": ("lat", np.linspace(-45, 45, 4), {"units": "degrees_north"}),
        "lon": ("lon", 60.0 * np.arange(6), {"units": "degrees_east"}),
    }
    values = np.random.default_rng(0).normal(280, 5, (24, 2, 4, 6))[first_hour:][:hours]
    return xr.Dataset({"u": (list(coordinates), values, {"units": "K"})}, coordinates)


CLIMATE = {
    "time": "time",
    "fields": {"u": {"axes": ["time", "component", "y", "x"]}},
    "coordinates": {"x": "lon", "y": "lat"},
}


def config(source, *chain, network=LAZY, **model):
    return {
        "source": {"name": "run", **source},
        "transforms": {"chain": list(chain or [NEXT]), "count": 1},
        "replay": {"batches_per_sample": 1, "batch_size": 2},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network, **model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
        },
    }


def save(path, settings):
    Path(path).write_text(json.dumps(settings))
    return path


def run(settings, *overrides, out="run"):
    return billow.run(settings, *overrides, out=out, inline=True).summary


def command(*words):
    """Run a command that writes to a new place, and return its exit code."""
    suffix = {"infer": ".bp5", "export": ".safetensors"}.get(words[0], "")
    return main([*words, "--out", f"out{len([*Path().glob('out*')])}{suffix}"])
