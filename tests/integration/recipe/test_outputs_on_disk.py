"""`evaluate`, `infer` and `validation.data` on outputs that are too large for memory.

The limits are lowered, so that a small grid stands for a large one.
"""

import errno
import os

import adios2
import numpy as np
import pytest

import billow
from learners.inference.function import PhysicalFunction
from tests.support.parts import config_of, wave
from workflow.commands.cli.app import main
from workflow.commands.evaluation.checkpoint_samples import whole_outputs
from workflow.data import tiles
from workflow.data.arrays import scratch

pytestmark = pytest.mark.medium

SMALL, LARGE = (48, 40), (600, 500)
CASES = "plain", "land", "history, a given field and a parameter", "float64"


def write(path, case, grid, outputs):
    with billow.Writer(path) as writer:
        for step in range(outputs):
            u = wave(3 * step, grid)
            fields = {"u": u + 1e6 if case == "float64" else np.float32(u)}
            fields["v"] = np.float32(u * u)
            if case == "land":
                for values in fields.values():
                    values[: grid[0] // 3, : grid[1] // 2] = 1e20
            fields["depth"] = np.float32(wave(0, grid))
            writer.write(step, fields, parameters={"nu": 0.5})
    return path


def config_for(path, case):
    config = config_of(path, {"x": 1}, conserved=[])
    window = config["transforms"]["chain"][0]
    window["records"] = ["u", "v"]
    network = config["learners"]["model"]["network"]
    network["channels"] = 2
    if case.startswith("history"):
        window |= {"history": 2, "given": ["depth"]}
        stage = {"use": "transforms.fields:Parameters", "names": ["nu"], "append_to": "input"}
        config["transforms"]["chain"].append(stage)
        network |= {"history": 2, "extra_channels": 2}
    if case == "plain":
        config["learners"]["model"]["conserved"] = [0]
    return config


@pytest.fixture(scope="module", params=CASES)
def study(request, tmp_path_factory):
    """A config, its run, and a file with a larger grid."""
    folder = tmp_path_factory.mktemp("on-disk")
    config = config_for(write(folder / "small.bp5", request.param, SMALL, 20), request.param)
    run = billow.run(config, out=folder / "run", inline=True)
    return config, run.folder, write(folder / "large.bp5", request.param, LARGE, 5)


@pytest.fixture
def on_disk(monkeypatch):
    """Return a function that makes a call with low limits, in which the model gets only tiles."""
    sizes, predict = [], PhysicalFunction.on_arrays

    def on_arrays(self, arrays, *others):
        sizes.append(arrays["input"][0, 0].size)
        return predict(self, arrays, *others)

    def call(function):
        monkeypatch.setattr(tiles, "SLAB_CELLS", 2**16)
        monkeypatch.setattr(scratch, "BLOCK", 2**16)
        monkeypatch.setattr(PhysicalFunction, "on_arrays", on_arrays)
        result = function()
        assert 0 < max(sizes) < LARGE[0] * LARGE[1] / 3
        return result

    return call


def test_evaluate_gives_the_scores_of_the_whole_grid(study, on_disk, tmp_path):
    _, run, large = study
    whole = billow.evaluate(run, large, rollout=3, out=tmp_path / "whole")
    tiled = on_disk(lambda: billow.evaluate(run, large, rollout=3, out=tmp_path / "tiled"))
    for name in ("one_step", "rollout"):
        assert tiled[name] == pytest.approx(whole[name], rel=1e-4)
    spreads = [one["verdict"]["spread"]["regions"] for one in (tiled, whole)]
    assert spreads[0] == pytest.approx(spreads[1], rel=1e-4)
    drifts = [one["drift_and_power"]["channels"]["u"]["drift"] for one in (tiled, whole)]
    assert drifts[0] == pytest.approx(drifts[1], abs=1e-6)


def test_infer_writes_the_values_of_the_whole_grid(study, on_disk, tmp_path):
    _, run, large = study
    export = billow.export(run, tmp_path / "model.safetensors", allow_failing=True)

    def infer(name):
        assert main(["infer", str(export), "--on", str(large), "--out", str(tmp_path / name)]) == 0
        return str(tmp_path / name)

    def last_step(path):
        with adios2.Stream(path, "r") as stream:
            return [
                {name: stream.read(name) for name in stream.available_variables()}
                for _ in stream.steps()
            ][-1]

    whole, tiled = map(last_step, (infer("whole.bp5"), on_disk(lambda: infer("tiled.bp5"))))
    assert tiled.keys() == whole.keys() >= {"prediction/target", "forecast/target", "anomaly"}
    assert np.isfinite(tiled["anomaly"]).all()
    for name, values in whole.items():
        np.testing.assert_allclose(tiled[name], values, rtol=1e-5, atol=1e-5, err_msg=name)


@pytest.mark.parametrize("study", ["plain"], indirect=True)
def test_validation_data_keeps_patches_and_one_tile(study, monkeypatch, tmp_path):
    config, _, large = study
    monkeypatch.setattr(tiles, "SLAB_CELLS", 2**16)
    monkeypatch.setattr(scratch, "BLOCK", 2**16)
    settings = f"validation.data=[{large}]", "source.tiles={x: 2, y: 2}", "validation.max_samples=2"
    run = billow.run(config, *settings, out=tmp_path, inline=True)
    assert run.summary["rollout"]["compared_steps"] > 1
    kept = whole_outputs(max((run.folder / "checkpoints").glob("step-*")))[0]
    assert kept.box.offset == kept.box.extent == (250, 300)
    true = wave(3 * (kept.iteration - 2), LARGE)[300:, 250:]
    np.testing.assert_allclose(kept.arrays["input"][0], true, rtol=1e-6)


@pytest.mark.parametrize("study", ["plain"], indirect=True)
def test_a_full_disk_is_named(study, monkeypatch, tmp_path):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    _, run, large = study
    monkeypatch.setattr(tiles, "SLAB_CELLS", 2**17)
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with pytest.raises(billow.BillowError, match=r"No space left on device\. Set TMPDIR"):
        billow.evaluate(run, large, out=tmp_path / "scores")
