"""`billow evaluate --coarse` scores a cheaper solver from the same start, at the same times."""

import time

import numpy as np
import pytest
import torch

import billow
from workflow.commands.cli.app import main

FINE, COARSE = (16, 24), (8, 12)
OUTPUTS, DT = 13, 0.5


def flow(grid, t, speed=1.0, phase=0.0):
    """A cubic between the walls in y, times a wave in x. Both are interpolated exactly."""
    y, x = np.meshgrid(*((np.arange(n) + 0.5) / n for n in grid), indexing="ij")
    return (1 + y**3) * np.sin(2 * np.pi * (2 * x - 0.1 * speed * t) + phase)


def simulate(grid=FINE, speed=1.0, phase=0.0, times=None, length=6.0, name="u", sleep_s=0.0):
    for t in DT * np.arange(OUTPUTS) if times is None else times:
        time.sleep(sleep_s)
        yield {name: flow(grid, t, speed, phase), "time": t, "spacing": length / np.array(grid)}


def source(**arguments):
    return {"producer": {"use": f"{__name__}:simulate", **arguments}}


def write(path, **arguments):
    outputs = [*simulate(**arguments)]
    with billow.Writer(path, spacing=tuple(outputs[0]["spacing"])) as writer:
        for step, output in enumerate(outputs):
            del output["spacing"]
            writer.write(step, time=output.pop("time"), fields=output)
    return path


class Stencil(torch.nn.Conv2d):
    traits = billow.NetworkTraits(periodic=[False, True])

    def __init__(self, frames=1):
        super().__init__(frames, 1, 3, padding=1)


def train(folder, *overrides, **window):
    stage = {"use": "transforms.fields:NextStep", "records": ["u"], **window}
    network = {"use": f"{__name__}:Stencil", "frames": window.get("history", 1)}
    model = {"use": "learners.supervised:Supervised", "network": network}
    config = {
        "source": source(phase=1.0),
        "transforms": {"chain": [stage]},
        "replay": {"batches_per_sample": 0.5, "batch_size": 2},
        "learners": {"count": 1, "model": model, "optimizer": {"use": "torch.optim:Adam"}},
    }
    return billow.run(config, *overrides, out=folder, inline=True)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("coarse") / "run")


def vrmse(guess, truth):
    return np.sqrt(np.mean((guess - truth) ** 2) / truth.var())


def test_both_errors_are_those_of_numpy(run, tmp_path, capsys):
    fine, coarse = write(tmp_path / "f.bp5"), write(tmp_path / "c.bp5", grid=COARSE, speed=0.95)
    found = billow.evaluate(run, fine, coarse=coarse, rollout=8, out=tmp_path / "e")["coarse"]
    start = flow(FINE, 0)[None, None].astype(np.float32)
    predicted = billow.load_model(run, trust="tests").rollout(start, 8)[0, :, 0]
    assert found["start"] < 1e-6
    assert [*found["steps"]] == [*range(1, 9)]
    for n, errors in found["steps"].items():
        truth = flow(FINE, n * DT)
        assert errors["coarse"] == pytest.approx(vrmse(flow(FINE, n * DT, 0.95), truth), rel=1e-4)
        assert errors["model"] == pytest.approx(vrmse(predicted[n - 1], truth), rel=1e-4)
    assert "The model LOSES to: coarse solver." in capsys.readouterr().out
    flags = "--on", str(fine), "--coarse", str(coarse), "--out", str(tmp_path / "cli")
    assert main(["evaluate", str(run.folder), *flags, "--trust", "tests"]) == 0
    assert "VRMSE after 12 steps" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("window", "overrides", "outputs"),
    [
        ({"stride": 3}, [], [3, 6, 9, 12]),
        ({"history": 2}, [], range(2, OUTPUTS)),
        ({}, ["source.tiles={x: 2}"], range(1, OUTPUTS)),
    ],
    ids=["stride", "history", "boxes"],
)
def test_the_solver_is_scored_at_the_times_of_the_model(tmp_path, window, overrides, outputs):
    trained = train(tmp_path / "run", *overrides, **window)
    often = (DT / 2 * np.arange(2 * OUTPUTS)).tolist()
    coarse = {"source": source(grid=COARSE, speed=0.9, times=often)}
    found = billow.evaluate(trained, {"source": source()}, coarse=coarse)
    expected = [vrmse(flow(FINE, n * DT, 0.9), flow(FINE, n * DT)) for n in outputs]
    errors = [errors["coarse"] for errors in found["coarse"]["steps"].values()]
    assert errors == pytest.approx(expected, rel=1e-4)


def test_a_coarse_solver_that_is_given_as_a_config_is_timed(run):
    coarse = {"source": source(grid=COARSE, sleep_s=0.005)}
    assert billow.evaluate(run, {"source": source()}, coarse=coarse)["cost"]["coarse"]["seconds"]


def test_each_member_has_its_own_coarse_run(run):
    def members(**arguments):
        ensemble = {"parameters": {"phase": [0.0, 2.0, 4.0]}}
        return {"source": {**source(**arguments), "ensemble": ensemble}}

    found = billow.evaluate(run, members(), coarse=members(grid=COARSE))["coarse"]
    assert found["steps"][12]["coarse"] < 1e-5


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"times": [0.5, 1.0, 1.5]}, "starts at time 0.5, but the test data at 0"),
        ({"times": [0.0, 0.5, 1.5]}, "no output at time 1; its next one is at 1.5"),
        ({"times": [0.0, 0.5, 1.0]}, "ends at time 1, .*rollout. to 2"),
        ({"name": "v"}, "needs the fields u in every output, but has v"),
        ({"length": 3.0}, "covers x from 0 to 3, but the test data from 0 to 6"),
        ({"grid": (32, 12)}, "has 32x12 cells, .* none of them finer"),
        ({"phase": 2.0}, "starts from another state"),
    ],
)
def test_output_that_does_not_fit_is_refused(run, tmp_path, arguments, words):
    coarse = write(tmp_path / "c.bp5", **{"grid": COARSE} | arguments)
    with pytest.raises(billow.DataError, match=words):
        billow.evaluate(run, {"source": source()}, coarse=coarse, out=tmp_path / "e")
    assert not (tmp_path / "e").exists()


@pytest.mark.parametrize(("fine", "coarse"), [(0, 1), (1, 2), (2, 1)])
def test_each_simulation_needs_one_coarse_run(run, fine, coarse):
    on, cheap = {"source": source()}, {"source": source(grid=COARSE)}
    with pytest.raises(billow.ConfigError, match="--coarse needs"):
        billow.evaluate(run, [on] * fine, coarse=[cheap] * coarse)


def test_the_coarse_solver_may_have_another_unit(run, tmp_path):
    fine, coarse = write(tmp_path / "f.bp5"), tmp_path / "c.bp5"
    units = {"u": billow.Unit(si=0.01)}
    with billow.Writer(coarse, spacing=tuple(6 / np.array(COARSE)), units=units) as writer:
        for step in range(OUTPUTS):
            writer.write(step, time=step * DT, fields={"u": 100 * flow(COARSE, step * DT)})
    found = billow.evaluate(run, fine, coarse=coarse, out=tmp_path / "e")["coarse"]
    assert found["steps"][12]["coarse"] < 1e-5
