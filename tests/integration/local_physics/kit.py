"""A fuel and a radical that feeds on it, on a grid, in a table, and in one reactor."""

from pathlib import Path

import numpy as np

from workflow.commands.cli.app import main

SHORT = "source.ensemble.members=6", "limits.steps_after_end=10", "replay.batches_per_sample=1"


def react(fractions, heat):
    """The last axis has the fuel, the radical and the ash."""
    fuel, radical, ash = np.moveaxis(fractions, -1, 0)
    burnt, lost = fuel * -np.expm1(-5 * heat * radical), 0.3 * radical
    return np.stack([fuel - burnt, radical + burnt - lost, ash + lost], axis=-1)


def start(rng, cells):
    radical = 10 ** (rng.uniform(-11, -9) + np.sin(2 * np.pi * (cells + rng.random())))
    ash = rng.uniform(0, 0.2) * (1 + np.cos(2 * np.pi * cells)) / 2
    return np.stack([1 - radical - ash, radical, ash], axis=-1)


def mixed(values):
    return 0.8 * values + 0.1 * (np.roll(values, 1, 0) + np.roll(values, -1, 0))


def layer(seed, leak=0):
    """The dye, in grams, only diffuses. The last members `leak`."""
    rng, x = np.random.default_rng(seed), np.arange(24) / 24
    fractions, dye = start(rng, x), 1000 * (2 + np.sin(2 * np.pi * (x + rng.random())))
    for step in range(24):
        yield {"Y": tuple(fractions.T), "dye": dye, "dt": 0.5, "units": {"dye": "g"}}
        fractions, dye = mixed(react(fractions, 1.0)), mixed(dye)
        if leak == 1 and step == 9:  # no mean over the cells shows it
            fractions[[3, 15], 0] += [0.01, -0.01]
        if leak == 2 and step == 20:
            fractions[5] += [-0.5, 0, 0.5]


def table(seed, leak=0):
    rng = np.random.default_rng(seed)
    fractions = start(rng, rng.random(90))
    for _ in range(24):
        heat = rng.uniform(0.8, 1.2, 90)
        rows, after = rng.integers(30, 90), react(fractions, heat)
        before = {"Y": fractions[:rows], "heat": heat[:rows], "pressure": 2.0}
        yield {"before": before, "after": {"Y": after[:rows] * (1 - 0.01 * leak)}}
        fractions = after


def reactor(seed, t0=300.0):
    fractions, temperature = start(np.random.default_rng(seed), 0.0), t0
    for _ in range(24):
        yield {"T": temperature, "Y": fractions}
        later = react(fractions, temperature / 300)
        fractions, temperature = later, temperature + 50 * (fractions[0] - later[0])


def delay(run):
    """The time at which half of the fuel is gone."""
    fuel = run["Y"][:, 0].reshape(len(run["time"]), -1).mean(axis=1)
    return np.interp(0.5, 1 - np.minimum.accumulate(fuel / fuel[0]), run["time"], right=99)


def init(source, capsys, *flags):
    """Write study.yaml, and return its text."""
    capsys.readouterr()
    assert main(["init", "--from", source, *flags]) == 0
    text = capsys.readouterr().out
    Path("study.yaml").write_text(text)
    return text
