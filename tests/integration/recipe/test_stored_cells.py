"""`init` finds periodic axes and integrals whatever cells are stored, and the model keeps them."""

import numpy as np
import pytest
import xarray as xr
import yaml

import billow
from tests.integration.recipe.test_training import SHORT, predicted_by
from tests.unit.suggestion.test_domain import generate
from transforms.patches import DomainPatch
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.data.types import Box, Frame
from workflow.scoring.domain import find_repeats

N, T = 24, np.arange(14)[:, None]
BOX = Box(index=0, offset=(0,), extent=(N + 2,))
LAYOUTS = {
    0: np.arange(N),
    1: np.arange(N + 1),
    2: np.arange(-1, N + 1),
    3: np.arange(-1, N + 2),
    6: np.arange(-3, N + 3),
}


def waves(cells, seed=0, speed=0.2):
    rng, x = np.random.default_rng(seed), 2 * np.pi * cells / N
    return 1 + sum(np.sin(k * (x - speed * T) + rng.uniform(0, 7)) / k for k in (1, 2, 3))


def standing(shape, modes=(1, 2, 3)):
    x = np.linspace(0, 1, N + 1)
    return sum(shape(np.pi * m * x) * np.cos(0.3 * m * T + m) / m for m in modes)


def shock(cells):
    return np.where((cells - 1.3 * T) % N < 7, 2.0, 1.0)


def rough(cells):
    return np.random.default_rng(0).normal(size=(len(T), N))[:, cells % N]


@pytest.mark.parametrize(
    ("values", "repeated"),
    [
        *((waves(cells), count) for count, cells in LAYOUTS.items()),
        (waves(LAYOUTS[1]).astype("f4") + 300, 1),
        (shock(LAYOUTS[2]), 2),
        (rough(LAYOUTS[2]), 2),
        (np.where(LAYOUTS[1] == 5, np.nan, waves(LAYOUTS[1])), 1),
        (rough(LAYOUTS[0]), 0),
        (standing(np.sin), 0),  # both ends are fixed at zero
        (standing(np.cos), 0),
        (standing(np.cos, (2, 4)), 0),  # walls, and a symmetric state
        (standing(np.sin) + np.sin(T), 0),  # both ends are driven alike
        (np.sin(T) * np.ones(N), 0),
        (np.pad(waves(LAYOUTS[0]), [(0, 0), (1, 1)]), 0),  # ghost cells that are never filled
        (np.exp(-(((np.arange(N) - 10 - 0.2 * T) / 1.5) ** 2)), 0),
    ],
)
def test_only_copies_of_cells_count_as_repeated(values, repeated):
    assert find_repeats([*values[:, None]], axis=0) == repeated


def diffusing(ends):
    """Return a rod with insulated ends, as a solver with that treatment of them stores it."""
    x = np.linspace(0, 1, N)
    u, outputs = 2 + np.cos(np.pi * x) + 3 * x**2 + np.sin(9 * x), []
    for _ in range(len(T)):
        outputs.append(np.pad(u, ends, "symmetric") if ends else u)
        u = u + 0.4 * np.diff(np.pad(u, 1, "symmetric" if ends else "reflect"), 2)
    return np.array(outputs)


def trained(config, *overrides):
    run = billow.run(config, *SHORT, *overrides, out="run", inline=True)
    assert not [line for line in run.summary["warnings"] if "learners.model" in line]
    return run


@pytest.mark.parametrize(("ends", "sizes"), [(0, [0.5]), (1, [0]), (2, [0, 0])])
def test_the_integral_between_walls_is_found_and_kept(tmp_path, ends, sizes):
    values = diffusing(ends)
    config, model, _ = generate(tmp_path, values, "time,x")
    assert (model["conserved"], model["cell_sizes"]) == ([0], [sizes])
    weights = np.r_[sizes, np.ones(values.shape[1] - 2 * len(sizes)), sizes]
    states = billow.load_model(trained(config)).rollout(values[:1, None], 20)[0, :, 0]
    assert np.abs(states[-1] - values[0]).max() > 0.01
    np.testing.assert_allclose(states @ weights, values[0] @ weights, rtol=1e-5)


@pytest.mark.parametrize(
    "form",
    ["run", *(pytest.param(form, marks=pytest.mark.slow) for form in ("onnx", "pt2"))],
)
def test_a_model_returns_the_stored_grid_with_its_copies(tmp_path, form):
    values = waves(LAYOUTS[2], 1)[:, :, None] + waves(LAYOUTS[1], 2, speed=-0.1)[:, None]
    config, model, _ = generate(tmp_path, values)
    assert (model["repeated"], model["conserved"]) == ([2, 1], [0])
    run, start = trained(config), values[:1, None].astype("f4")
    predicted = billow.load_model(run)(start)
    if form != "run":
        file = f"m.{form}"
        billow.export(run, file, format=form, allow_failing=True)
        np.testing.assert_allclose(predicted_by(file, start), predicted, atol=1e-4)
    before, after = start[0, 0], predicted[0, 0]
    assert after.shape == before.shape
    assert np.abs(after - before).max() > 0.01
    np.testing.assert_array_equal(after[-2:], after[:2])
    np.testing.assert_array_equal(after[:, -1], after[:, 0])
    assert after[:-2, :-1].mean() == pytest.approx(before[:-2, :-1].mean(), rel=1e-6)
    shifted = np.pad(np.roll(before[:-2, :-1], 5, axis=1), [(0, 2), (0, 1)], "wrap")
    moved = billow.load_model(run)(shifted[None, None])[0, 0]
    np.testing.assert_allclose(moved[:, :-1], np.roll(after[:, :-1], 5, axis=1), atol=1e-5)


def test_a_run_names_the_setting_for_repeated_cells_that_were_not_declared(tmp_path):
    members = np.array([waves(LAYOUTS[1], seed) for seed in range(12)])
    config, model, _ = generate(tmp_path, members, "trajectory,time,x")
    del model["repeated"], model["conserved"]
    with pytest.raises(billow.RunFailed, match=r"learners\.model\.repeated=\[1\]"):
        billow.run(config, *SHORT, out="run", inline=True)


@pytest.mark.parametrize("kind", ["latitudes", "from the north", "0 to 360", "area"])
@pytest.mark.medium
def test_mass_on_a_sphere_is_found_and_kept(tmp_path, kind):
    edges = np.linspace(-90, 90, 13)
    latitude, longitude = (edges[1:] + edges[:-1]) / 2, np.arange(N) * 15.0
    area, face = (np.cos(np.radians(y))[:, None] for y in (latitude, edges))
    y, x = np.radians(latitude)[:, None], np.radians(longitude)
    field, outputs = 10 + np.cos(2 * y) + np.sin(y) + np.sin(x + y), []
    for _ in range(30):
        outputs.append(field)
        north = np.pad(-0.1 * np.diff(field, axis=0), [(1, 1), (0, 0)]) * face
        field = field - 0.5 * (field - np.roll(field, 1, 1)) - np.diff(north, axis=0) / area
    data = xr.Dataset(
        {"ps": (("time", "lat", "lon"), np.array(outputs))},
        {"time": np.arange(30.0), "lat": latitude, "lon": longitude},
    )
    given = {}
    if kind == "from the north":
        data = data.isel(lat=slice(None, None, -1))
    elif kind == "0 to 360":
        data = data.isel(lon=[*range(N), 0]).assign_coords(lon=np.arange(N + 1) * 15.0)
    elif kind == "area":
        given = {"cell_area": area * np.ones(N)}
        data = data.assign(cell_area=(("lat", "lon"), given["cell_area"])).rename(lat="y", lon="x")
    data.to_netcdf("air.nc")
    config = yaml.safe_load(suggest_config(take_inventory(tmp_path / "air.nc")))
    config["source"]["follow"] = False
    model = config["learners"]["model"]
    assert (model["conserved"], model["network"]["periodic"]) == ([0], [False, True])
    start = data.ps.values[:1, None]
    inputs = np.concatenate([start, *(one[None, None] for one in given.values())], axis=1)
    after = billow.load_model(trained(config))(inputs)[0, 0, :, :N]
    before = start[0, 0, :, :N]
    assert np.abs(after - before).max() > 1e-3
    assert (after * area).sum() == pytest.approx((before * area).sum(), rel=1e-6)


def test_a_patch_crosses_the_seam_without_its_copies(tmp_path):
    values = waves(LAYOUTS[2])
    config, _, _ = generate(tmp_path, values, "time,x")
    config["replay"]["augment"] = [{"use": "transforms.fields:Patch", "size": 20}]
    config["learners"]["model"] |= {"free_rollout": None, "damping": 0.25}
    numbered = (LAYOUTS[2] % N)[None].astype("f4")
    patch = DomainPatch(size=20, traits=billow.NetworkTraits(periodic=True), repeated=(2,))
    frame = Frame(stream="", iteration=0, time_s=0, dt_s=1, box=BOX, arrays={"input": numbered})
    rng = np.random.default_rng(0)
    cells = np.array([patch.apply(frame, rng).arrays["input"][0] for _ in range(30)])
    assert {*np.diff(cells).ravel()} == {1, 1 - N}
    predicted = billow.load_model(trained(config))(values[:1, None])[0, 0]
    np.testing.assert_array_equal(predicted[-2:], predicted[:2])
