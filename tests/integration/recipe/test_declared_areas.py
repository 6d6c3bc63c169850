"""The score of the config of `init` weights cells as the file declares, whatever its names."""

import numpy as np
import pytest
import xarray as xr
import yaml

import billow
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config

EDGES = np.array([-90.0, -80, -50, -45, -10, 0, 30, 38, 75, 90])
PLACES = 0.7 * EDGES[1:] + 0.3 * EDGES[:-1]
BOUNDS = np.stack([EDGES[:-1], EDGES[1:]], axis=1)
EVEN = np.linspace(-80, 80, 9)
BANDS = np.diff(np.sin(np.radians(EDGES)))
COSINES = np.cos(np.radians(EVEN))
AREAS = np.random.default_rng(0).uniform(1, 9, (9, 16)) * BANDS[:, None]
# The name of the axis, its coordinates and their attributes, and the weights that follow.
CASES = {
    "a unit": ("yh", EVEN, {"units": "degree_N"}, COSINES),
    "a standard name": ("j", EVEN, {"standard_name": "latitude"}, COSINES),
    "a length called lat": ("lat", EVEN, {"units": "km"}, np.ones(9)),
    "bounds": ("yh", PLACES, {"units": "degrees_north", "bounds": "ends"}, BANDS),
    "bounds of lengths": ("y", PLACES, {"units": "m", "bounds": "ends"}, np.diff(EDGES)),
    "cell measures": ("yh", EVEN, {"units": "degrees_north"}, AREAS),
}


@pytest.mark.parametrize(
    ("case", "order"), [*((case, 1) for case in CASES), ("bounds", -1)], ids=str
)
@pytest.mark.medium
def test_persistence_scores_as_numpy_has_it(tmp_path, case, order):
    axis, places, attributes, weights = CASES[case]
    t, y, x = np.ix_(np.arange(24), np.arange(9), np.arange(16))
    u = np.sin(np.pi * x / 8 - t * ((y + 1) / 9) ** 3)
    data = xr.Dataset({"u": (("time", axis, "x"), u)}, {axis: (axis, places, attributes)})
    if "bounds" in attributes:
        data["ends"] = (axis, "nv"), BOUNDS
    if case == "cell measures":
        data["e1e2t"] = (axis, "x"), AREAS
        data.u.attrs["cell_measures"] = "area: e1e2t"
    data = data.assign_coords(time=t.ravel()).isel({axis: slice(None, None, order)})
    data.to_netcdf(tmp_path / "u.nc")
    config = yaml.safe_load(suggest_config(take_inventory(tmp_path / "u.nc")))
    config["limits"] = {}
    quick = "replay.batches_per_sample=0.5", "learners.model.network.width=2"
    run = billow.run(config, *quick, out=tmp_path / "run", inline=True)

    weights = np.broadcast_to(weights.reshape(9, -1), (9, 16))

    def mean(values):
        return (values * weights).sum((1, 2), keepdims=True) / weights.sum()

    errors = np.sqrt(mean(np.diff(u, axis=0) ** 2) / mean((u[1:] - mean(u[1:])) ** 2))
    found = run.summary["baselines"]["baselines"]["persistence"]
    assert errors.min() - 1e-4 < found < errors.max() + 1e-4
    assert found == pytest.approx(errors[-3:].mean(), rel=1e-3)  # of the last outputs
