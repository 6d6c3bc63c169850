"""Values, times and units of array files equal what xarray, netCDF4 and cftime read."""

import subprocess
import sys

import cftime
import h5py
import numpy as np
import openpmd_api
import pytest
import xarray
import zarr

from tests.support.sources.array_files import heat, netCDF4, read_all, write_cf, write_hdf5
from workflow.data.contract.units import same_unit
from workflow.errors import ConfigError
from workflow.streams.files.series import detect_engine, resolve_source
from workflow.streams.layout_inference.infer import infer_layout
from workflow.streams.layouts.times import reference_s, unit_s

LAYOUT = {"fields": {"u": {"axes": ["time", "y", "x"]}}}
CALENDARS = ("standard", "proleptic_gregorian", "julian", "noleap", "all_leap", "360_day")
NAMES = ("d01_%Y-%m-%d_%H:%M:%S", "out_%d%m%Y", "%d%b%Y", "t{days:g}", "{word}", "%m.%d.%Y", "a{n}")
PACKINGS = (
    {"dtype": "f8"},
    {"dtype": "f4", "_FillValue": 1e20},
    {"dtype": "f4", "missing_value": -1.5, "_FillValue": None},
    {"dtype": "i2", "scale_factor": -0.01, "add_offset": 300.0, "_FillValue": -32768},
    {"dtype": "i4", "scale_factor": 0.25, "_FillValue": 0},
    {
        "dtype": "i1",
        "scale_factor": 0.2,
        "add_offset": 275.0,
        "_FillValue": -1,
        "_Unsigned": "true",
    },
)


def values_of(path):
    return np.array([frame.arrays["u"] for frame in read_all(path, LAYOUT)])


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(21))
@pytest.mark.filterwarnings("ignore")
def test_a_folder_equals_what_xarray_reads_and_sorts(tmp_path, seed):
    rng = np.random.default_rng(seed)
    calendar, name = CALENDARS[seed % 6], NAMES[seed % 7]
    kind = ("NETCDF4", "NETCDF3_64BIT", 2, "NETCDF4", 3)[seed % 5]
    days = np.cumsum(rng.integers(30, 90, 6)).reshape(3, 2) / 4
    start = rng.choice(["1582-09-01", "1899-12-01", "2000-01-15"])
    parts = []
    for own, u in zip(days, np.split(heat(6, (5, 4), seed), 3), strict=True):
        dates = cftime.num2date(own, f"days since {start}", calendar)
        u[:, 0, 1] = np.nan
        axes = {"time": dates, "lat": np.arange(5.0) ** (1 + seed % 2), "lon": np.arange(4.0)}
        data = xarray.Dataset({"u": (list(axes), u)}, axes)
        data = data.isel({axis: slice(None, None, rng.choice([1, -1])) for axis in ("lat", "lon")})
        units = f"{rng.choice(['days', 'hours', 'seconds'])} since {rng.choice([start, *dates])}"
        encoding = {"u": dict(rng.choice(PACKINGS)), "time": {"units": units, "dtype": "f8"}}
        word = "".join(rng.choice(list("abc123"), 8))
        stem = dates[0].strftime(name).format(days=own[0], word=word, n=rng.integers(10**6))
        path = tmp_path / f"{stem}.{'zarr' if kind in (2, 3) else 'nc'}"
        if kind in (2, 3):
            data.to_zarr(path, zarr_format=kind, encoding=encoding)
        else:
            data.to_netcdf(path, format=kind, encoding=encoding)
        dates_coder = xarray.coders.CFDatetimeCoder(use_cftime=True)
        parts.append(xarray.load_dataset(path, decode_times=dates_coder).sortby(["lat", "lon"]))
    expected = xarray.concat(parts, "time")

    layout = infer_layout(resolve_source(tmp_path), detect_engine(tmp_path)).layout
    frames = read_all(tmp_path, layout, {"y": 2})
    found = np.concatenate([frame.arrays["u"] for frame in frames]).reshape(6, 5, 4)
    np.testing.assert_allclose(found, expected["u"], rtol=1e-7)
    intervals = [delta.total_seconds() for delta in np.diff(expected["time"].values)]
    assert np.diff([frame.time_s for frame in frames[::2]]).tolist() == intervals


@pytest.mark.parametrize(
    ("dtype", "attributes"),
    [
        ("f4", {"valid_range": np.float32([295, 305])}),
        ("f8", {"valid_min": 295.0}),
        ("i2", {"valid_max": np.int16(305), "scale_factor": -0.5}),
        ("u2", {"scale_factor": 0.01}),
        ("i4", {"missing_value": np.int32([300, 301])}),
    ],
)
def test_invalid_cells_are_those_that_netcdf4_masks(tmp_path, dtype, attributes):
    u = heat(3).astype(dtype)
    u[:, 0] = netCDF4.default_fillvals[dtype]
    with netCDF4.Dataset(write_cf(tmp_path / "a.nc", range(3), u, **attributes)) as file:
        expected = file["u"][:].astype("f8").filled(np.nan)
    np.testing.assert_array_equal(values_of(tmp_path / "a.nc"), expected)


def test_a_valid_range_of_floats_applies_to_unpacked_integers(tmp_path):
    u = heat(3).astype("i2")
    path = write_cf(tmp_path / "a.nc", range(3), u, scale_factor=0.5, valid_range=[0.0, 150.0])
    np.testing.assert_array_equal(values_of(path), np.where(u > 300, np.nan, u / 2))


def test_a_stale_valid_range_of_the_time_loses_no_output(tmp_path):
    with netCDF4.Dataset(write_cf(tmp_path / "a.nc", range(5)), "a") as file:
        file["time"].valid_max = 2
    assert len(read_all(tmp_path / "a.nc", LAYOUT | {"time": "time"})) == 5


def test_compression_filters_need_no_plugin_path(tmp_path, monkeypatch):
    u = heat(3).round()
    with netCDF4.Dataset(write_cf(tmp_path / "a.nc", range(3), u), "a") as file:
        for name in ("zstd", "bzip2", "blosc_lz4"):
            file.createVariable(name, "f8", file["u"].dimensions, compression=name)[:] = u
    monkeypatch.delenv("HDF5_PLUGIN_PATH", raising=False)  # which netCDF4 sets
    program = """
import pathlib, sys
from workflow.streams.layouts.formats import open_store
store = open_store(pathlib.Path(sys.argv[1]))
for name in "zstd", "bzip2", "blosc_lz4":
    print(store.fetch([(name, ((0, 0, 0), (3, 20, 28)))])[0].sum())
"""
    printed = subprocess.check_output([sys.executable, "-c", program, tmp_path / "a.nc"])
    assert list(map(float, printed.split())) == [u.sum()] * 3


def test_an_unknown_filter_is_named(tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        u = file.create_dataset("u", (2, 2, 2), "f4", compression=40000, allow_unknown_filter=True)
        u.id.write_direct_chunk((0, 0, 0), b"12345678")
    assert "HDF5 filter 40000" in read_all(tmp_path / "a.h5", LAYOUT)[0].reason
    with pytest.raises(ValueError, match="HDF5 filter 40000"):
        infer_layout(tmp_path / "a.h5", "hdf5")


@pytest.mark.parametrize(
    ("unit", "seconds"),
    [
        ("msec", 1e-3),
        ("0.5 ps", 5e-13),
        ("common_years", 31536e3),
        ("Weeks", 604800),
        ("fs", 1e-15),
    ],
)
def test_units_of_time(unit, seconds):
    assert unit_s({"units": unit}) / seconds == pytest.approx(1)


@pytest.mark.parametrize("later", ["01 00:00:00 -6:00", "01T12:00:00+06:00", "1 6", "01_06:00:00"])
@pytest.mark.parametrize("year", ["0000", "1990"])
def test_reference_dates_keep_their_hour_and_time_zone(year, later):
    start, end = (reference_s({"units": f"days since {year}-01-{day}"}) for day in ("01", later))
    assert end - start == 6 * 3600


def test_spellings_of_a_unit_are_equal_and_other_units_are_not():
    groups = [
        ["K", "kelvin", "degK", "Kelvin"],
        ["degC", "degree_C", "Celsius", "deg C", "°C", "degrees_Celsius"],
        ["degF", "degree_F", "Fahrenheit"],
        ["ppm", "ppmv"],
        ["ppb", "1e-9"],
        ["m/s", "m s-1", "m s**-1", "m.s-1", "m s^-1", "meter second-1", "Meters/Second"],
        ["/s", "s-1", "Hz"],
        ["degC/s", "K/s"],
        ["cm/s"],
        ["m", "Meters"],
        ["km", "kilometers", "Kilometers"],
        ["W m-2", "Watts/Meter^2", "JOULE/m2/s"],
        ["Mbar"],
        ["hPa", "mbar", "100 Pa", "mb", "millibars"],
        ["Pa", "Pascal", "N m-2", "m^-1 kg s^-2"],
        ["1", "kg kg-1"],
        ["g/kg", "1e-3"],
        ["psu", "PSU"],
    ]
    units = [unit for group in groups for unit in group]
    for group in groups:
        assert [unit for unit in units if same_unit(unit, group[0])] == group


def test_a_series_refuses_another_unit(tmp_path):
    for n, unit in enumerate(["K", "kelvin", "degC"]):
        write_cf(tmp_path / f"a{n}.nc", [n], units=unit)
    with pytest.raises(ConfigError, match=r"a2.nc: 'u' has the unit degC, but earlier .* have K"):
        values_of(tmp_path)


@pytest.mark.parametrize("options", [{}, {"compression": "gzip"}, {"fillvalue": 7}])
@pytest.mark.parametrize("dtype", ["f4", "i2"])
def test_unwritten_chunks_have_the_fill_value(tmp_path, dtype, options):
    expected = np.full((3, 5, 7), options.get("fillvalue", 0))
    with h5py.File(tmp_path / "a.h5", "w") as file:
        u = file.create_dataset("u", expected.shape, dtype, chunks=(2, 2, 3), **options)
        for array in (u, expected):
            array[:, :2], array[2:, 4:, 3:] = 0, 5
    frames = read_all(tmp_path / "a.h5", LAYOUT, {"y": 3})
    found = np.concatenate([frame.arrays["u"] for frame in frames])
    np.testing.assert_array_equal(found.reshape(expected.shape), expected)


def test_unwritten_chunks_of_an_openpmd_mesh_are_invalid(tmp_path):
    series = openpmd_api.Series(str(tmp_path / "a.h5"), openpmd_api.Access.create)
    u = series.iterations[0].meshes["u"]
    u.reset_dataset(
        openpmd_api.Dataset(np.dtype("f8"), [8], '{"hdf5": {"dataset": {"chunks": [4]}}}')
    )
    u[:4] = np.zeros(4)
    series.close()
    np.testing.assert_array_equal(values_of(tmp_path / "a.h5"), [[0] * 4 + [np.nan] * 4])


@pytest.mark.parametrize("fault", ["file", "dataset", "mapping", "storage", "chunks", None])
@pytest.mark.parametrize("rows", [(np.s_[:3], np.s_[3:]), (np.s_[::2], np.s_[1::2])])
def test_absent_parts_of_a_virtual_dataset_are_invalid(tmp_path, caplog, rows, fault):
    expected = heat(3, (6, 8))
    expected[..., 0] = 0
    layout = h5py.VirtualLayout(expected.shape, "f8")
    for rank in range(1 if fault == "mapping" else 2):
        layout[:, rows[rank]] = h5py.VirtualSource(f"rank{rank}.h5", "u", (3, 3, 8))[:, :3]
        write_hdf5(tmp_path / f"rank{rank}.h5", {"u": expected[:, rows[rank]]})
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("u", layout)
    if fault:
        expected[:, rows[1]] = 0 if fault == "mapping" else np.nan
        with h5py.File(tmp_path / "rank1.h5", "w") as file:
            name = "other" if fault == "dataset" else "u"
            file.create_dataset(name, (3, 3, 8), "f8", chunks=fault == "chunks" or None)
    if fault == "file":
        (tmp_path / "rank1.h5").unlink()
    np.testing.assert_array_equal(values_of(tmp_path / "all.h5"), expected)
    assert ("rank1.h5 is missing" in caplog.text) == (fault not in ("mapping", None))


def test_a_rank_may_lag_in_an_unlimited_virtual_dataset(tmp_path):
    expected, endless = heat(3, (2, 8)), slice(0, h5py.h5s.UNLIMITED)
    expected[:, 0, 0], expected[2, 1] = 0, np.nan
    layout = h5py.VirtualLayout(expected.shape, "f8", maxshape=(None, 2, 8))
    for rank in range(2):
        with h5py.File(tmp_path / f"rank{rank}.h5", "w") as file:
            own = file.create_dataset("u", data=expected[: 3 - rank, rank], maxshape=(None, 8))
            layout[endless, rank] = h5py.VirtualSource(own)[endless]
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("u", layout)
    np.testing.assert_array_equal(values_of(tmp_path / "all.h5"), expected)


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("written", [1, 2])
def test_stored_zeros_at_the_end_of_a_zarr_array_are_read(tmp_path, caplog, version, written):
    group = zarr.open_group(tmp_path / "a.zarr", zarr_format=version)
    options = {"chunks": (1, 4, 4), "config": {"write_empty_chunks": True}}
    group.create_array("u", shape=(2, 4, 4), dtype="f4", **options)[:written] = 0
    np.testing.assert_equal(values_of(tmp_path / "a.zarr")[:, 0, 0], [0] * written)
    assert ("never written" in caplog.text) == (written == 1)


@pytest.mark.parametrize("form", ["CLASSIC", "64BIT_OFFSET", "64BIT_DATA"])
@pytest.mark.parametrize(("length", "names"), [(None, "u"), (None, "vu"), (2, "vu")])
def test_a_classic_file_that_lacks_its_last_value_is_refused(tmp_path, form, length, names):
    path = tmp_path / "a.nc"
    with netCDF4.Dataset(path, "w", format=f"NETCDF3_{form}") as file:
        file.history = "long " * 1001
        for name, size in ("time", length), ("y", 3), ("x", 3):
            file.createDimension(name, size)
        for name in names:
            file.createVariable(name, "i2", ["time", "y", "x"])[:2] = 0x0707
    content = path.read_bytes()
    end = content.rindex(b"\x07\x07") + 2
    path.write_bytes(content[:end])
    assert (values_of(path) == 0x0707).all()
    path.write_bytes(content[: end - 1])
    with pytest.raises(ValueError, match="truncated"):
        values_of(path)
