"""The trained model as one file: used without the run, Ray or ADIOS2, and with the same numbers."""

import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file, save_file

from learners.inference.loading import load
from learners.state.snapshots import copy_weights
from tests.support.runs import SMALL, run_in
from workflow.commands.cli.app import main
from workflow.data.arrays.digests import digest_of
from workflow.errors import CheckpointError, DataError

ROOT = Path(__file__).parents[3]
BLOCKED = "import sys; sys.modules.update(ray=None, adios2=None, zarr=None)\n"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A short run that learns from light to particles, and its export."""
    config = yaml.safe_load(SMALL)
    config["source"]["producer"] |= {"radiation": {"frequencies": 16}, "last_step": 40}
    config["transforms"]["chain"].append(
        {"use": "transforms.spectrum:LogSpectrum", "frequencies": 16}
    )
    sizes = {k: v for k, v in config["learners"]["model"].items() if k != "use"}
    config["learners"]["model"] = {
        "use": "learners.inversion:SpectrumInversion",
        "spectra": {"spectrum": 16},
        "autoencoder": sizes,
    }
    place = tmp_path_factory.mktemp("trained")
    finished = run_in(place, inline=True, text=yaml.safe_dump(config))
    assert finished.summary["status"] == "ended", finished.explain()
    assert (
        main(
            [
                "export",
                str(finished.folder),
                "--out",
                str(place / "khi.safetensors"),
                "--allow-failing",
            ]
        )
        == 0
    )
    return finished, place / "khi.safetensors"


@pytest.mark.slow
def test_the_example_of_the_docs_runs_without_ray_adios2_and_run_folder(trained):
    _, file = trained
    page = (ROOT / "docs/particles.md").read_text()
    (example,) = re.findall(r"```python\n(.*?)```", page, re.S)
    command = [sys.executable, "-c", f"{BLOCKED}sys.path.insert(0, {str(ROOT)!r})\n{example}"]
    done = subprocess.run(command, cwd=file.parent, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    units, _, numbers = done.stdout.partition("[m c], their change in a step [m c]")
    assert units == "u_x, u_y, u_z "
    assert np.isfinite([float(n) for n in numbers.strip(" []\n").split()]).sum() == 4


@pytest.mark.medium
def test_it_has_the_weights_the_normalisation_and_the_loss_of_the_run(trained):
    finished, file = trained
    surrogate = load(file)
    assert digest_of(copy_weights(surrogate.network)) == finished.summary["weights_digest"]
    held = finished.run.validator.state()
    arrays = {n: held[f"data/{n}"] for n in surrogate.examples}
    assert surrogate.losses(arrays)["total"] == pytest.approx(finished.summary["loss_last"])
    there_and_back = surrogate.array("particles", surrogate.tensors(arrays)["particles"])
    assert there_and_back == pytest.approx(arrays["particles"], abs=1e-5)
    predicted = surrogate.predict(surrogate.examples)["spectrum"]
    assert predicted.shape == surrogate.examples["spectrum"].shape == (4, 16)


@pytest.mark.medium
def test_what_does_not_fit_is_refused_by_name(trained, tmp_path, capsys):
    _, file = trained
    surrogate = load(file)
    with pytest.raises(DataError, match="got 'spektrum'"):
        surrogate.predict({"spektrum": np.zeros((1, 16))})
    with pytest.raises(DataError, match=r"'particles' must have .* shape \(None, 6\)"):
        surrogate.predict({"particles": np.zeros((1, 16, 3, 6))})
    assert main(["export", str(tmp_path), "--out", str(tmp_path / "x"), "--allow-failing"]) == 2
    assert "has no usable checkpoint" in capsys.readouterr().err
    other = tmp_path / "other.safetensors"
    save_file({"a": np.zeros(3)}, other)
    with pytest.raises(CheckpointError, match="is not a `billow export` file"):
        load(other)


@pytest.mark.medium
def test_others_may_read_what_is_exported_as_any_file_of_the_user(trained, tmp_path):
    finished, _ = trained
    old = os.umask(0o027)
    try:
        out = tmp_path / "new" / "folder" / "khi.safetensors"
        assert main(["export", str(finished.folder), "--out", str(out), "--allow-failing"]) == 0
    finally:
        os.umask(old)
    assert out.stat().st_mode & 0o777 == 0o640
    (weights,) = (finished.folder / "checkpoints").glob("step-*/weights.safetensors")
    assert weights.stat().st_mode & 0o777 == 0o666 & ~old


@pytest.mark.medium
@pytest.mark.parametrize(
    ("about", "says"),
    [
        (None, "damaged"),
        ("{", "damaged"),
        ("{}", "damaged"),
        (
            '{"model": {"use": "learners.inference.surrogate:Path"}, "normaliser": null}',
            "is not a model",
        ),
    ],
)
def test_a_damaged_header_is_told(trained, tmp_path, about, says):
    _, file = trained
    torn = tmp_path / "torn.safetensors"
    header = {} if about is None else {"about": about}
    save_file(load_file(file), torn, metadata={"format": "billow surrogate 1", **header})
    with pytest.raises(CheckpointError, match=says):
        load(torn)


@pytest.mark.medium
def test_a_file_has_only_plug_ins_built_that_its_user_trusts(trained, tmp_path):
    _, file = trained
    header = {"about": '{"model": {"use": "antigravity:fly"}, "normaliser": null}'}
    strange = tmp_path / "strange.safetensors"
    save_file(load_file(file), strange, metadata={"format": "billow surrogate 1", **header})
    with pytest.raises(CheckpointError, match=r"'antigravity:fly'.*trust=\('antigravity',\)"):
        load(strange)
    assert "antigravity" not in sys.modules


WITHOUT_BILLOW = """
import sys
sys.modules.update(dict.fromkeys(["billow", "learners", "workflow", "transforms", "torch", "onnx"]))
import numpy as np, onnxruntime
session = onnxruntime.InferenceSession("m.onnx")
np.save("out.npy", session.run(["spectrum"], {"particles": np.load("in.npy")})[0])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "tolerance"),
    [("--format onnx", 1e-3), ("--quantize int8 --inline --calibration-steps 8", 0.1)],
)
def test_onnx_runs_without_billow(trained, tmp_path, capsys, flags, tolerance):
    finished, file = trained
    out = str(tmp_path / "m.onnx")
    assert (
        main(["export", str(finished.folder), "--out", out, *flags.split(), "--allow-failing"]) == 0
    )
    assert re.search("original.*exported.*size.*latency.*validation", capsys.readouterr().out, re.S)
    surrogate = load(file)
    np.save(tmp_path / "in.npy", surrogate.examples["particles"])
    command = [sys.executable, "-I", "-c", WITHOUT_BILLOW]
    subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"ORT_DISABLE_TELEMETRY": "1"}, check=True
    )
    expected = surrogate.predict(surrogate.examples)["spectrum"]
    assert np.load(tmp_path / "out.npy") == pytest.approx(
        expected, abs=tolerance * float(expected.std())
    )


@pytest.mark.medium
def test_a_plain_export_prints_the_validation_loss_of_the_run(trained, tmp_path, capsys):
    finished, _ = trained
    assert (
        main(["export", str(finished.folder), "--out", str(tmp_path / "m"), "--allow-failing"]) == 0
    )
    printed = re.search(r"validation loss in torch +(\S+) +(\S+)", capsys.readouterr().out).groups()
    assert [*map(float, printed)] == pytest.approx([finished.summary["loss_last"]] * 2, rel=1e-3)
