"""ONNX files against the torch models that they were made from."""

import numpy as np
import onnx
import pytest
import torch

from learners.inference import loading
from learners.inference.normalisation import Scaling
from learners.inference.onnx_file import open_session
from tests.support.deploy_kit import Case, relative, supervised
from workflow.errors import CheckpointError, ConfigError, DataError

pytestmark = pytest.mark.slow
CHANNELS = {"use": "transforms.channel_normaliser:ChannelNormaliser"}
SPECTRA = {"spectra": {"spectrum": 32}}
INVERSIONS = ["inversion:SpectrumInversion", "posterior:CalibratedInversion"]
MIXTURE = {"autoencoder": {"use": "learners.mixture:CloudMixture"}}
SHAPES = {"mlp": (), "convolutions": ((48, 9, 8), (2, 6, 10)), "Sequence": ((3, 64),)}


@pytest.mark.parametrize("use", ["mixture:CloudMixture", *INVERSIONS])
def test_cloud_models_take_any_number_of_rows_and_points(use, tmp_path):
    case = Case({"use": f"learners.{use}", **(SPECTRA if use in INVERSIONS else {})})
    loaded, report = case.export(tmp_path / "m.onnx")
    assert ("error in the network's units, draws in torch (W1)" in report.table) == (
        use in INVERSIONS
    )
    assert loaded.about["onnx"]["inputs"] == {"particles": [None, 6]}
    clouds = {"particles": case.held_out["particles"][:3, :23].copy()}
    assert relative(loaded.reconstruct(clouds), case.original.reconstruct(clouds)) < 1e-3
    if use in INVERSIONS:
        found, expected = (one.predict(clouds)["spectrum"] for one in (loaded, case.original))
        assert relative(found, expected) < 1e-3
    clouds["particles"][0, 0, 0] = 1e9  # the normaliser clips it
    assert relative(loaded.encode(clouds), case.original.encode(clouds)) < 1e-2
    assert loaded.losses(case.held_out) == case.original.losses(case.held_out)


@pytest.mark.parametrize(
    ("use", "fields"), [*((use, {}) for use in INVERSIONS), (INVERSIONS[0], MIXTURE)]
)
def test_draws_take_their_noise_as_an_input(use, fields, tmp_path, monkeypatch):
    case = Case({"use": f"learners.{use}", **SPECTRA, **fields})
    case.export(tmp_path / "m.onnx", method="draw")
    spectra, drawn, randn = {"spectrum": case.held_out["spectrum"][:3]}, [], torch.randn
    monkeypatch.setattr(torch, "randn", lambda *a, **k: drawn.append(randn(*a, **k)) or drawn[-1])
    expected = case.original.draw(spectra, clouds=1, seed=4)[:, 0]
    noise = torch.cat([values.reshape(3, -1) for values in drawn], dim=1).numpy()
    session = open_session((tmp_path / "m.onnx").read_bytes())
    assert relative(session.run(["particles"], spectra | {"noise": noise})[0], expected) < 1e-3


def test_history_model(tmp_path):
    case = Case({"use": "learners.temporal:CloudFromHistory", "steps": 6, "values": 5})
    torch_model, given = case.original, {"history": case.held_out["history"]}
    clouds = torch_model.network(torch_model.tensors(given)["history"])
    found = case.export(tmp_path / "m.onnx")[0].predict(given)["particles"]
    assert relative(found, torch_model.array("particles", clouds)) < 1e-4


def test_unet_trained_on_patches_in_bfloat16_takes_whole_boxes(tmp_path):
    network = {"use": "learners.unet:UNet", "channels": 2, "levels": 1, "periodic": True}
    model = {"use": "learners.supervised:Supervised", "network": network}
    shapes = {"input": (2, 8, 8), "target": (2, 8, 8)}
    case = Case(model | {"autocast": "bf16"}, CHANNELS, **shapes)
    case.about["transforms"] = [{"use": "transforms.fields:Patch"}]
    loaded, report = case.export(tmp_path / "m.onnx")
    assert loaded.about["onnx"]["inputs"] == {"input": [2, None, None]}, report.notes
    boxes = {"input": np.random.default_rng(0).normal(300, 40, (2, 2, 21, 30))}
    expected = Case(model, CHANNELS, **shapes).original.predict(boxes)["target"]
    assert relative(loaded.predict(boxes)["target"], expected) < 1e-4


@pytest.mark.parametrize(("network", "shape"), [("Spectral", (2, 9, 11)), ("fno", (2, 8, 12))])
def test_spectral_convolutions(network, shape, tmp_path):
    case = supervised(network, shape, shape, CHANNELS)
    loaded, _ = case.export(tmp_path / "m.onnx")
    found, expected = (one.predict(case.held_out)["target"] for one in (loaded, case.original))
    assert relative(found, expected) < 1e-4
    assert loaded.losses(case.held_out) == case.original.losses(case.held_out)


def test_channels_are_not_clipped():
    case = supervised("residual", (16, 64), (16, 64), CHANNELS)
    fields = case.held_out["input"]
    scaling = Scaling(case.original, "input", fields)
    fields[0, 0, 0] = 1e9
    expected = case.original.normalised("input", fields)
    assert np.array_equal(scaling.normalise(torch.tensor(fields)).numpy(), expected)


def test_an_output_without_units_allows_only_a_plain_export(tmp_path):
    case = supervised("mlp", target=(32,))
    with pytest.raises(ConfigError, match="mean and a variance"):
        case.export(tmp_path / "m.onnx")
    assert "not measured" in case.export(tmp_path / "m.safetensors")[1].notes[0]


@pytest.mark.parametrize(
    ("network", "options", "kernel", "count", "tolerance"),
    [
        ("convolutions", {"quantize": "int4"}, "Conv", 2, 1e-4),
        ("mlp", {"quantize": "int4"}, "MatMulNBits", 3, 0.02),
        ("convolutions", {"quantize": "int8"}, "MatMulInteger", 1, 0.02),
        ("Sequence", {"quantize": "int8"}, "MatMulInteger", 6, 0.03),
        ("Sequence", {"tensor_train": 8}, "LSTM", 1, 1e-4),
    ],
)
def test_kernels_compute_what_torch_does_with_the_same_weights(
    network, options, kernel, count, tolerance, tmp_path
):
    case, out = supervised(network, *SHAPES[network]), tmp_path / "m.onnx"
    loaded, report = case.export(out, calibration_steps=4, **options)
    onnx.checker.check_model(out)
    assert [node.op_type for node in onnx.load(out).graph.node].count(kernel) == count
    sizes = report.table["size [bytes]"]
    assert sizes["exported"] == out.stat().st_size < 0.5 * sizes["original"]
    inputs = case.held_out["input"].copy()
    expected = loaded.array("target", loaded.network(loaded.tensors({"input": inputs})["input"]))
    inputs[0] *= 1000  # other rows must not lose precision
    inputs[1].flat[5] = np.nan
    found = loaded.predict({"input": inputs})["target"]
    assert relative(found[2:], expected[2:]) < tolerance
    assert np.isnan(found[1]).all()


def test_a_file_predicts_without_trust_and_refuses_bad_input(tmp_path):
    case = supervised("residual", normaliser={"use": "tests.support.deploy_kit:Fixed"})
    case.export(out := tmp_path / "m.onnx", skip_blocks=4)
    assert b"deploy_kit.py" not in out.read_bytes()
    loaded = loading.load(out)
    del case.original.network[3]
    found, expected = (one.predict(case.held_out)["target"] for one in (loaded, case.original))
    assert relative(found, expected) < 1e-4
    with pytest.raises(CheckpointError, match="trust="):
        loaded.losses(case.held_out)
    for arrays, says in [
        ({}, "missing"),
        ({"input": np.ones(64)}, "samples"),
        ({"x": 1}, "got 'x'"),
    ]:
        with pytest.raises(DataError, match=says):
            loaded.predict(arrays)
    out.write_bytes(out.read_bytes()[:5000])
    with pytest.raises(CheckpointError, match="cannot be read"):
        loading.load(out)


@pytest.mark.parametrize("how", ["branch", "loop", "operator", "random", "numpy"])
def test_a_refusal_names_the_layer(how, tmp_path):
    with pytest.raises(ConfigError, match=r"Cannot export layer '1\.1' \(Awkward\)"):
        supervised("awkward", how=how).export(tmp_path / "m.onnx", quantize="int8")
    assert not list(tmp_path.iterdir())


def test_a_graph_that_differs_from_torch_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"does not reproduce torch.*batch of shape \(1, "):
        supervised("awkward", how="one row").export(tmp_path / "m.onnx")
    with pytest.raises(ConfigError, match=r"batch of shape \(41, "):
        supervised("awkward", how="many rows").export(tmp_path / "m.onnx")
    case = supervised("mlp", normaliser={"use": "tests.support.deploy_kit:Compressing"})
    with pytest.raises(ConfigError, match="normaliser Compressing"):
        case.export(tmp_path / "m.onnx")
