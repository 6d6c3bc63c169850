"""A model is right on every grid that it accepts, also as an export."""

import itertools
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.inference.onnx_file import open_session
from tests.integration.contract.kit import command, config, run, waves, write

GATED = {"use": "learners.gated_net:GatedNet", "channels": 1, "width": 2, "periodic": True}
POINTWISE = {"use": "torch.nn:Conv2d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
FORMATS = ["onnx", pytest.param("torchscript", marks=pytest.mark.torchscript)]


class SmoothsWideGrids(nn.Conv2d):
    def __init__(self):
        super().__init__(1, 1, 1)

    def forward(self, x):
        return super().forward(x + x.roll(2, -1) if x.shape[-1] > 4 else x)


def exported(kind, outputs, **model):
    """Return the trained model, and its export as a function that uses nothing of Billow's."""
    run(config({"contact": write("train.bp5", outputs)}, **model), "validation.every=4")
    file = billow.export("run", "model", format=kind, allow_failing=True)
    trained = billow.load_model("run", trust=("tests", "torch"))
    if kind == "onnx":
        session = open_session(file.read_bytes())
        return trained, lambda u: session.run(None, {"input": u})[0]
    with warnings.catch_warnings(action="ignore"):  # torch.jit is deprecated
        script = torch.jit.load(file)
    return trained, lambda u: script(torch.tensor(u)).detach().numpy()


def refused_grids(trained, export, grids):
    """Return the grids that an export refuses. On all others it must equal the model."""
    refused = {}
    for grid in grids:
        u = np.random.default_rng(0).normal(size=(2, 1, *grid)).astype(np.float32)
        try:
            found = export(u)
        except Exception as e:
            refused[grid] = str(e)
        else:
            np.testing.assert_allclose(found, trained(u), atol=1e-4, err_msg=str(grid))
    return refused


@pytest.mark.medium
@pytest.mark.parametrize("kind", FORMATS)
def test_a_periodic_network_takes_short_axes_but_not_swapped_ones(kind):
    pair = exported(kind, waves(1, outputs=12, shape=(9, 12)), network=GATED)
    grids = [*itertools.product((1, 2, 3, 9, 12), repeat=2)]
    ((grid, message),) = refused_grids(*pair, grids).items()
    assert grid == (12, 9)
    assert "axes are swapped" in message


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
def test_all_other_orders_of_three_axes_are_refused(kind):
    network = {**GATED, "dimensions": 3, "reach": 3}
    pair = exported(kind, waves(1, outputs=12, shape=(8, 9, 10)), network=network)
    known, *swapped = itertools.permutations((8, 9, 10))
    assert [*refused_grids(*pair, [known, *swapped, (8, 8, 9)])] == swapped


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
def test_a_grid_needs_room_for_its_ghost_cells(kind):
    outputs = ({"u": np.pad(o["u"], 4, "wrap")} for o in waves(1, outputs=12, shape=(16,)))
    pair = exported(kind, outputs, network={**GATED, "dimensions": 1}, repeated=[8])
    assert [*refused_grids(*pair, [(n,) for n in range(1, 30)])] == [(n,) for n in range(1, 16)]
    with pytest.raises(billow.DataError, match="twice its repeated cells"):
        pair[0](np.ones((1, 1, 8)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
def test_a_branch_for_small_grids_that_tracing_has_left_out_is_refused(kind):
    pair = exported(kind, waves(1, outputs=12, shape=(8, 8)), network={"use": SmoothsWideGrids})
    refused = refused_grids(*pair, [(3, n) for n in range(1, 10)])
    assert [*refused] == [(3, 1), (3, 2), (3, 3), (3, 4)]


@pytest.mark.medium
def test_a_file_with_swapped_axes_is_refused(capsys):
    run(config({"contact": write("train.bp5", waves(1, outputs=12))}))
    swapped = write("swapped.bp5", waves(2, shape=(6, 4)))
    for name in ("evaluate", "infer"):
        assert command(name, "run", "--on", swapped) == 2
        assert "has the shape (6, 4), but the model uses (4, 6)" in capsys.readouterr().err


def spaced(seed, spacing):
    return (output | {"spacing": spacing} for output in waves(seed))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("spacings", "model", "code"),
    [([1, 1], {}, 2), ([1, 1], {"network": POINTWISE}, 0), ([1, 2], {}, 0)],
    ids=["stencil", "pointwise", "trained on several"],
)
def test_another_cell_size_is_refused_if_the_network_has_learned_one(spacings, model, code):
    members = [{"spacing": spacing} for spacing in 2 * spacings]
    run(config({"producer": {"use": spaced}, "ensemble": {"members": members}}, **model))
    fine = write("fine.bp5", waves(2, outputs=12), spacing=0.5)
    billow.export("run", "model.safetensors", allow_failing=True)
    for trained in ("run", "model.safetensors"):
        assert command("infer", trained, "--on", fine, "--trust", "torch") == code
    tuned = run(config({"contact": fine}, **model, init_from="run"), out="tuned")
    assert any("grid spacing is 0.5" in warning for warning in tuned["warnings"])
