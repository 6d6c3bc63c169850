"""A GRIB file gives each field once, at the times at which it is valid."""

import numpy as np
import pytest

from tests.support.sources.array_files import read_all
from tests.unit.streams.test_library_formats import FIELDS, frames_of
from workflow.commands.suggestion.inventory import take_inventory
from workflow.errors import ConfigError

pytestmark = pytest.mark.medium
T2M, U10 = {"paramId": 167}, {"paramId": 165}


def write_grib(path, messages):
    """Write (values, keys) on a grid of 6 x 8, from south to north."""
    import eccodes

    grid = {"Ni": 8, "Nj": 6, "jScansPositively": 1, "bitsPerValue": 24, "dataDate": 20240101}
    for axis, letter, last in (("longitude", "i", 7), ("latitude", "j", 5)):
        grid |= {f"{axis}OfFirstGridPointInDegrees": 0, f"{axis}OfLastGridPointInDegrees": last}
        grid[f"{letter}DirectionIncrementInDegrees"] = 1
    with path.open("wb") as file:
        for values, keys in messages:
            message = eccodes.codes_grib_new_from_samples("regular_ll_sfc_grib2")
            for key, value in (grid | keys).items():
                eccodes.codes_set(message, key, value)
            eccodes.codes_set_values(message, values.ravel())
            eccodes.codes_write(message, file)
            eccodes.codes_release(message)
    return path


def test_each_forecast_in_a_grib_file_is_a_trajectory(tmp_path):
    keys = [{"dataTime": start, "step": 6 * step} for start in (0, 1200) for step in range(6)]
    write_grib(tmp_path / "forecasts.grib2", zip(FIELDS, keys, strict=True))
    frames = frames_of(tmp_path)
    np.testing.assert_allclose([frame.arrays["t"] for frame in frames], FIELDS, atol=1e-3)
    expected = [(start, 6 * 3600 * step) for start in (0, 1) for step in range(6)]
    assert [(frame.member.index, frame.time_s) for frame in frames] == expected
    assert [file.name for file in tmp_path.iterdir()] == ["forecasts.grib2"]


def test_a_series_of_grib_files_with_several_kinds_of_levels(tmp_path):
    for step, values in enumerate(FIELDS[:4]):
        two_metres = {"step": step, "paramId": 167}
        ten_metres = {"step": step, "paramId": 165}
        write_grib(tmp_path / f"gfs.f{step:03}", [(values, two_metres), (-values, ten_metres)])
    frames = frames_of(tmp_path)
    np.testing.assert_allclose([frame.arrays["t2m"] for frame in frames], FIELDS[:4], atol=1e-3)
    np.testing.assert_allclose([frame.arrays["u10"] for frame in frames], -FIELDS[:4], atol=1e-3)
    assert np.diff([frame.time_s for frame in frames]).tolist() == [3600] * 3


def hourly(keys, factor=1):
    return [(factor * values, keys | {"dataTime": 100 * i}) for i, values in enumerate(FIELDS)]


def rain(start, step):
    keys = {"dataTime": 100 * start, "productDefinitionTemplateNumber": 8, "shortName": "tp"}
    return keys | {"stepType": "accum", "stepRange": f"{step - 1}-{step}"}


def assert_field(frames, name, expected):
    np.testing.assert_allclose([frame.arrays[name] for frame in frames], expected, atol=1e-3)


def test_a_layout_fits_a_file_with_further_fields(tmp_path):
    own = hourly(T2M) + hourly({}, 2)
    aloft = hourly({"typeOfLevel": "isobaricInhPa", "level": 500}, 3)
    layout = take_inventory(write_grib(tmp_path / "few.grib", own)).inferred.layout.model_dump()
    mixed = write_grib(tmp_path / "many.grib", hourly(U10, -1) + aloft + own)
    assert_field(read_all(mixed, layout), "t2m", FIELDS)
    assert_field(read_all(mixed, layout), "t", 2 * FIELDS)
    assert len(frames_of(mixed)[0].arrays) == 4


@pytest.mark.parametrize(("others", "group"), [([], ""), (hourly(U10), "heightAboveGround_/")])
def test_the_names_of_earlier_releases_still_work(tmp_path, others, group):
    path = write_grib(tmp_path / "weather.grib", hourly(T2M, 2) + others)
    field = {"array": f"{group}t2m", "axes": ["time", "y", "x"]}
    assert_field(read_all(path, {"time": f"{group}time", "fields": {"T": field}}), "T", 2 * FIELDS)


@pytest.mark.parametrize("steps", [1, 4])
def test_accumulations_join_the_analyses_of_their_valid_time(tmp_path, steps):
    fallen = [(2 * FIELDS[i + 1], rain(i - i % steps, 1 + i % steps)) for i in range(11)]
    frames = frames_of(write_grib(tmp_path / "era5.grib", hourly(T2M) + fallen))
    assert np.diff([frame.time_s for frame in frames]).tolist() == [3600] * 11
    assert_field(frames, "t2m", FIELDS)
    assert_field(frames[1:], "tp", 2 * FIELDS[1:])
    assert np.isnan(frames[0].arrays.get("tp", np.nan)).all()


def test_forecasts_need_no_accumulation_at_their_start(tmp_path):
    messages = []
    for i, values in enumerate(FIELDS):
        start, step = divmod(i, 6)
        messages += [(values, T2M | {"dataTime": 100 * start, "step": step})]
        messages += [(2 * values, rain(start, step))] * (step > 0)
    frames = frames_of(write_grib(tmp_path / "forecasts.grib", messages))
    assert_field(frames, "t2m", FIELDS)
    assert_field(frames[7:], "tp", 2 * FIELDS[7:])


def test_members_with_several_starts_are_refused(tmp_path):
    keys = [
        {"productDefinitionTemplateNumber": 1, "number": n, "dataTime": 600 * start, "step": step}
        for n, start, step in np.ndindex(2, 2, 3)
    ]
    with pytest.raises(ConfigError, match="members of forecasts with several starts"):
        frames_of(write_grib(tmp_path / "ensemble.grib", zip(FIELDS, keys, strict=True)))


def test_spherical_harmonics_are_refused(tmp_path):
    import eccodes

    message = eccodes.codes_grib_new_from_samples("sh_pl_grib2")
    (tmp_path / "spectral.grib").write_bytes(eccodes.codes_get_message(message))
    with pytest.raises(ConfigError, match="spherical harmonics"):
        frames_of(tmp_path)
