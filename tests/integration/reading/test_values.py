"""What `billow.dataset` delivers equals what the reference reader of each format gives."""

import adios2
import h5py
import numpy as np
import pytest
import xarray as xr
import zarr

import billow

pytestmark = pytest.mark.medium

SHAPE = 10, 8, 24  # time, y, x
AXES = "time", "y", "x"
CHUNKS = 1, 4, 8
FILL = -9999.0


def random_field(rng):
    """Return a field with zeros, land, fill values and rare large values."""
    scale = 10.0 ** rng.integers(-9, 3)
    field = scale * rng.random(SHAPE)
    field[: rng.integers(3)] *= 1e-9  # a calm start
    field[rng.random(SHAPE[0]) < 0.5, :, 8:16] = 0  # whole chunks
    for time in rng.choice(SHAPE[0], 4):
        field[time, rng.integers(8), rng.integers(16, 24)] = scale * 10.0 ** rng.integers(3, 6)
    field[:, :2, :3] = np.nan
    field[:, -1, :3] = FILL
    return field.astype(np.float32)


def in_zarr(path, values, zarr_format=3):
    group = zarr.open_group(path := path.with_suffix(".zarr"), mode="w", zarr_format=zarr_format)
    group.create_array("u", shape=values.shape, dtype="f4", chunks=CHUNKS)[...] = values
    return path, "u", zarr.open_group(path)["u"][...]


def in_zarr_2(path, values):
    return in_zarr(path, values, zarr_format=2)


def in_hdf5(path, values, background=0.0):
    """Write only the chunks that differ from the background, as a solver with sparse data may."""
    values = np.where(values == 0, np.float32(background), values)
    with h5py.File(path := path.with_suffix(".h5"), "w") as file:
        u = file.create_dataset("u", SHAPE, "f4", chunks=CHUNKS, fillvalue=background or None)
        for chunk in u.iter_chunks():
            if (values[chunk] != background).any():
                u[chunk] = values[chunk]
    with h5py.File(path) as file:
        return path, "u", file["u"][...]


def in_hdf5_with_a_background(path, values):
    return in_hdf5(path, values, background=1.5)


def in_netcdf(path, values, form="NETCDF4"):
    data = xr.Dataset({"u": (AXES, np.where(values == FILL, np.nan, values))})
    data.to_netcdf(
        path := path.with_suffix(".nc"), format=form, encoding={"u": {"_FillValue": FILL}}
    )
    return path, "u", xr.load_dataset(path)["u"].values


def in_netcdf_3(path, values):
    return in_netcdf(path, values, "NETCDF3_CLASSIC")


def in_npy(path, values):
    np.save(path := path.with_suffix(".npy"), values)
    return path, "data", np.load(path)


def in_bp(path, values):
    with adios2.Stream(str(path := path.with_suffix(".bp")), "w") as stream:
        stream.write("u", values, SHAPE, (0, 0, 0), SHAPE)
    with adios2.FileReader(str(path)) as reader:
        return path, "u", reader.read("u")


FORMATS = (
    in_zarr,
    in_zarr_2,
    in_hdf5,
    in_hdf5_with_a_background,
    in_netcdf,
    in_netcdf_3,
    in_npy,
    in_bp,
)


@pytest.mark.parametrize(("seed", "write"), list(enumerate(FORMATS)))
def test_a_dataset_has_the_values_of_the_reference_reader(tmp_path, seed, write):
    path, name, reference = write(tmp_path / "field", random_field(np.random.default_rng(seed)))
    config = {
        "source": {
            "contact": str(path),
            "layout": {"fields": {"u": {"array": name, "axes": AXES}}},
        },
        "transforms": {
            "chain": [{"use": "transforms.fields:Channels", "records": ["u"]}],
            "normaliser": None,
        },
        "replay": {"batch_size": 8, "batches_per_sample": 4},
    }
    delivered = set()
    dataset = billow.dataset(config, out=tmp_path / "run")
    for batch in [*dataset, dataset.held_out()]:
        values = np.where(batch.valid("target"), batch["target"], np.nan)
        delivered |= {np.nan_to_num(one[0], nan=FILL).tobytes() for one in values}
    assert delivered == {np.nan_to_num(one, nan=FILL).tobytes() for one in reference}
