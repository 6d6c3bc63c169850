"""Encodings against their formulas, and calibration against plain rounding."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from learners.deploy.reconstruction import partition, teacher_forcing, within_memory
from learners.inference import loading
from learners.inference.encodings import Encoding, contract, modes, train_size, tt_svd
from learners.state.snapshots import copy_weights
from tests.support.deploy_kit import Case, relative, supervised
from workflow.commands.evaluation.export import ExportOptions
from workflow.data.arrays.digests import digest_of
from workflow.errors import ConfigError


def matrix(*shape):
    return torch.tensor(np.random.default_rng(0).normal(size=shape))


@pytest.mark.parametrize(("kind", "levels", "row_bytes"), [("int8", 64, 124), ("int4", 7, 72)])
def test_rounding_errs_by_half_a_step_at_most(kind, levels, row_bytes):
    weight = matrix(10, 40, 3).float()
    weight[0] = 0
    form = Encoding(kind).start(weight)
    stored = form.encoded()
    assert sum(part.nbytes for part in stored.parts.values()) == 10 * row_bytes
    assert np.array_equal(stored.decode(), form().detach().numpy())
    errors = (torch.tensor(stored.decode()) - weight).abs().amax(dim=(1, 2))
    assert (errors <= 0.501 * weight.abs().amax(dim=(1, 2)) / levels).all()


@pytest.mark.parametrize("shape", [(24, 36), (13, 50), (1, 8)])
@pytest.mark.parametrize("rank", [3, 1000])
def test_tensor_train_error_is_that_of_the_discarded_singular_values(shape, rank):
    weight = matrix(*shape)
    cores, discarded = tt_svd(weight.reshape(modes(shape)), rank)
    assert float((contract(cores) - weight).norm()) == pytest.approx(discarded, abs=1e-12)
    assert rank == 3 or discarded == 0
    assert sum(core.numel() for core in cores) == train_size(shape, rank)


def test_size_of_an_lstm_as_a_tensor_train():
    assert modes((2048, 512)) == [16, 8, 16, 8, 8, 8]
    assert train_size((2048, 512), 8) == 16 * 8 + 8 * (8 + 16 + 8 + 8) * 8 + 8 * 8


def test_teacher_forcing_anneals():
    assert [teacher_forcing(step, 100) for step in (0, 20, 40, 99)] == [1, 0.5, 0, 0]


def test_calibration_samples_are_limited_by_their_activations():
    case = supervised("mlp", width=64)
    parts = partition(case.original, case.held_out, ["0.weight", "3.weight"], 2)
    kept = within_memory(case.original, [case.held_out] * 10**5, parts)
    assert len(kept) == 2**30 // (2 * 3 * 32 * 64 * 4)


def test_modules_keep_their_activations():
    case, names = supervised("mlp", width=64), ["0.weight", "3.weight", "6.weight"]
    spans = [[p.span for p in partition(case.original, case.held_out, names, n)] for n in (1, 3)]
    assert spans == [[None], [(0, 3), (3, 6), (6, 7)]]


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"quantize": "int4"}, {"tensor_train": 12}], ids=str)
@pytest.mark.parametrize(("network", "inputs"), [("mlp", (64,)), ("Sequence", (2, 64))])
def test_calibration_lowers_the_deviation_on_held_out_samples(network, inputs, options, tmp_path):
    case, deviations = supervised(network, inputs), []
    expected = case.original.predict(case.held_out)["target"]
    for steps in (0, 40):
        out = tmp_path / f"{steps}.safetensors"
        loaded, report = case.export(out, calibration_steps=steps, **options)
        deviations.append(relative(loaded.predict(case.held_out)["target"], expected))
    assert deviations[1] < 0.85 * deviations[0]
    printed = report.table["error in the network's units, target (MSE)"]
    assert printed["exported"] == pytest.approx(loaded.losses(case.held_out)["total"], 1e-4)
    assert printed["original"] == pytest.approx(case.original.losses(case.held_out)["total"], 1e-4)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_ray_and_inline_give_the_same_weights(tmp_path):
    case, digests = supervised("residual"), []
    for i, (inline, steps) in enumerate([(False, 20), (True, 20), (True, 0)]):
        options = {"quantize": "int4", "calibration_steps": steps, "inline": inline}
        loaded, _ = case.export(tmp_path / f"{i}.safetensors", **options)
        digests.append(digest_of(copy_weights(loaded.network)))
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.medium
def test_a_quantized_inversion_still_draws(tmp_path):
    case = Case({"use": "learners.inversion:SpectrumInversion"})
    loaded, _ = case.export(tmp_path / "m.safetensors", quantize="int8", calibration_steps=4)
    found, expected = (m.draw(case.held_out, clouds=2, seed=0) for m in (loaded, case.original))
    assert 0 < relative(found, expected) < 0.1


def test_skipped_blocks_leave_the_file(tmp_path):
    case = supervised("residual")
    loaded, _ = case.export(tmp_path / "m.safetensors", skip_blocks=2)
    assert loaded.about["parameters"] == 2 * 64 * 65
    del case.original.network[1::2]
    assert loaded.losses(case.held_out) == case.original.losses(case.held_out)


@pytest.mark.parametrize(
    ("layer", "encoding", "says"),
    [
        (nn.Conv1d(32, 32, 3), Encoding("tensor-train", 4), r"\(Conv1d\), is not a linear"),
        (nn.Linear(32, 32), Encoding("tensor-train", 64), "would not shrink at rank 64"),
        (nn.Linear(32, 32, dtype=torch.cfloat), Encoding("int8"), "complex64"),
        (nn.Linear(3, 32), Encoding("int4"), "fewer than 16 inputs"),
    ],
)
def test_a_network_that_cannot_be_compressed_is_refused(layer, encoding, says):
    with pytest.raises(ConfigError, match=f"layer '1' .*{says}"):
        encoding.choose(nn.Sequential(nn.Tanh(), layer))


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"format": "onnx"}, "contradicts"),
        ({"method": "draw"}, "requires --format onnx"),
        ({"tensor_train": 0}, "at least 1"),
        ({"skip_blocks": 1}, "at least 2"),
        ({"modules": 2}, "requires --quantize"),
        ({"quantize": "int8", "tensor_train": 4}, "Choose one"),
    ],
)
def test_contradictory_options_are_refused(options, says):
    with pytest.raises(ConfigError, match=says):
        ExportOptions(**options).for_file(Path("m.safetensors"))


@pytest.mark.parametrize("name", ["int8.onnx", "int4.safetensors", "train.safetensors"])
def test_released_files_give_their_recorded_predictions(name):
    folder = Path(__file__).parents[3] / "released" / "export-format-2"
    loaded = loading.load(folder / name, trust="tests")
    with np.load(folder / "predictions.npz") as recorded:
        assert relative(loaded.predict(loaded.examples)["target"], recorded[name]) < 5e-3
