"""A coarse solver's output is prepared like the test data, so an exact solver has no error."""

import numpy as np
import pytest
import xarray as xr

import billow
from tests.integration.scores.test_coarse_solver import vrmse

pytestmark = pytest.mark.medium
OUTPUTS = 13
CROP, COARSEN = "transforms.fields:Crop", "transforms.fields:Coarsen"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def wave(y, x, speed=1.0):
    """Return (times, y, x): a cubic between the walls in y, times a wave in x."""
    t, y, x = np.ix_(np.arange(OUTPUTS), y, x)
    return (1 + y**3) * np.sin(2 * np.pi * (2 * x - 0.03 * speed * t))


def centres(cells, ghosts=0):
    return (np.arange(-ghosts, cells + ghosts) + 0.5) / cells


def dataset(u, **coordinates):
    names = [*coordinates] or ["y", "x"]
    return xr.Dataset({"u": (("time", *names), u)}, {"time": np.arange(OUTPUTS), **coordinates})


def plain(cells, speed=1.0):
    return dataset(wave(centres(cells), centres(2 * cells), speed))


def compare(fine, coarse, before=(), after=(), *, layout=None, **window):
    """Train on the fine data, and return the errors of the coarse solver after each step."""
    fine.to_netcdf("fine.nc")
    coarse.to_netcdf("coarse.nc")
    fields = {name: {"axes": ["time", "y", "x"]} for name in fine.data_vars}
    window = {"use": "transforms.fields:NextStep", "records": [*fields], **window}
    channels = len(window["records"])
    network = {"use": "torch.nn:LazyConv2d", "out_channels": channels, "kernel_size": 1}
    model = {"use": "learners.supervised:Supervised", "network": network}
    config = {
        "source": {"contact": "fine.nc", "layout": {"fields": fields, **(layout or {})}},
        "transforms": {"chain": [*before, window, *after]},
        "replay": {"batches_per_sample": 0.3, "batch_size": 2},
        "learners": {"count": 1, "model": model, "optimizer": {"use": "torch.optim:Adam"}},
    }
    run = billow.run(config, out="run", inline=True)
    steps = billow.evaluate(run, "fine.nc", coarse="coarse.nc", rollout=4)["coarse"]["steps"]
    assert len(steps) == 4
    return np.array([errors["coarse"] for errors in steps.values()])


def test_each_field_has_its_own_faces():
    def staggered(cells):
        y, x = centres(cells), centres(2 * cells)
        y_faces, x_faces = np.linspace(0, 1, cells + 1), np.linspace(0, 1, 2 * cells + 1)
        data = dataset(wave(y, x))
        data["v"] = ("time", "yf", "x"), wave(y_faces, x)
        data["w"] = ("time", "y", "xf"), wave(y, x_faces) * np.arange(OUTPUTS)[:, None, None]
        return data

    crop = {"use": CROP, "region": [[0, 16], [0, 32]]}
    assert compare(staggered(16), staggered(8), [crop]).max() < 1e-5


@pytest.mark.parametrize("region", [[[0, None], [0, None]], [[2, -2], [2, -2]]])
def test_ghost_cells_are_no_part_of_the_domain(region):
    fine, coarse = (dataset(wave(centres(n, 2), centres(2 * n, 2))) for n in (16, 8))
    assert compare(fine, coarse, [{"use": CROP, "region": region}]).max() < 1e-5


@pytest.mark.parametrize("place", ["before", "after"])
def test_a_crop_and_a_coarsening_count_cells_of_the_test_data(place):
    stages = [{"use": CROP, "region": [[4, 16], [0, 20]]}, {"use": COARSEN, "factor": 4}]
    errors = compare(plain(16), plain(8, speed=0.9), **{place: stages})
    true, slow = (
        plain(16, speed).u.values[:, 4:, :20].reshape(-1, 3, 4, 5, 4).mean(axis=(2, 4))
        for speed in (1.0, 0.9)
    )
    assert errors == pytest.approx([*map(vrmse, slow[1:5], true[1:5])], rel=1e-3)


def differences(arrays):
    return {"u": np.roll(arrays["u"], 1, axis=1) - arrays["u"]}


def with_obstacle(arrays):
    is_solid = np.zeros((16, 32), bool)
    is_solid[5:9, 20:27] = True
    return {"u": np.where(is_solid, np.nan, arrays["u"])}


def logarithm(arrays):
    return {"u": np.log(arrays["u"])}


@pytest.mark.parametrize("function", ["differences", "with_obstacle", "logarithm"])
def test_the_transforms_of_the_user_are_applied(function):
    fine, coarse = plain(16), plain(8)
    if function == "logarithm":  # whose argument the coarse grid does not resolve
        fine, coarse = np.exp(2 * fine), np.exp(2 * coarse)
    assert compare(fine, coarse, [{"use": f"{__name__}:{function}"}]).max() < 1e-5


def masked(arrays):
    return {"u": np.where(arrays["land"] == 1, np.nan, arrays["u"])}


def test_given_fields_are_those_of_the_test_data():
    fine = plain(16)
    fine["land"] = (fine.u * 0 + (np.arange(32) % 5 == 0)).round()
    stage = {"use": f"{__name__}:masked"}
    assert compare(fine, plain(8), [stage], records=["u"], given=["land"]).max() < 1e-5


def test_no_predicted_field_comes_from_the_test_data():
    fine = plain(16).assign(v=lambda data: 2 * data.u)
    with pytest.raises(billow.BillowError, match="needs the fields u, v"):
        compare(fine, plain(8))


@pytest.mark.parametrize(
    ("fill", "before"),
    [(np.nan, []), (1e20, []), (7.0, [{"use": "transforms.fields:Mask", "fill_value": 7.0}])],
)
def test_fill_values_do_not_spread(fill, before):
    def coast(cells):
        u = wave(np.zeros(cells), centres(2 * cells))
        u[:, : cells // 4] = fill
        return dataset(u)

    assert compare(coast(16), coast(8), before).max() < 1e-5


def globe(cells, west=0.0, speed=1.0):
    lat, lon = 160 * centres(cells) - 80, 360 * centres(2 * cells) + west
    u = wave(lat / 80, lon / 360, speed)
    return dataset(u + np.cos(np.radians(lon)), lat=lat, lon=lon)


@pytest.mark.parametrize(
    ("form", "ascending"),
    [
        ("plain", True),
        ("reversed", True),
        ("reversed", False),
        ("transposed", True),
        ("west", True),
    ],
)
def test_another_order_is_converted_and_cells_count_by_their_area(form, ascending):
    coarse = globe(8, west=-180.0 * (form == "west"), speed=0.9)
    if form == "reversed":
        coarse = coarse.isel(lat=slice(None, None, -1))
    if form == "transposed":
        coarse = coarse.transpose("time", "lon", "lat")
    layout = {"coordinates": {"y": "lat", "x": "lon"}, "ascending": ascending}
    errors = compare(globe(16), coarse, layout=layout)
    true, slow = globe(16).u[1:5], globe(16, speed=0.9).u[1:5]
    area, axes = np.cos(np.radians(true.lat)), ("lat", "lon")
    expected = np.sqrt(
        ((slow - true) ** 2).weighted(area).mean(axes) / true.weighted(area).var(axes)
    )
    assert errors == pytest.approx(expected.values, rel=1e-3)


def test_grids_may_be_stretched_differently():
    def stretched(cells, power):
        y, x = np.linspace(0, 1, cells) ** power, centres(2 * cells)
        return dataset(wave(y, x), y=y, x=x)

    layout = {"coordinates": {"y": "y", "x": "x"}}
    assert compare(stretched(16, 2.0), stretched(8, 1.3), layout=layout).max() < 1e-5


@pytest.mark.parametrize(("scale", "offset"), [(1.3, 0.0), (1.0, 0.05)])
def test_a_slightly_different_start_is_refused(scale, offset):
    with pytest.raises(billow.DataError, match="first 'u' differs by more than its resolution"):
        compare(plain(16), scale * plain(8) + offset)
