"""Frames that are read through a declared layout equal NumPy's slices of what was written."""

import itertools

import h5py
import numpy as np
import pytest
import zarr

from tests.support.sources.array_files import heat, netCDF4, read_all, write_bp, write_hdf5
from transforms.fields import Channels
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.streams.layouts import store
from workflow.streams.layouts.edges import edges_of
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.readers.arrays import ArrayFileReader

CANONICAL = ("trajectory", "time", "component", "z", "y", "x")
SUFFIXES = {
    "hdf5": ".h5",
    "netcdf4": ".nc",
    "classic": ".nc",
    "zarr2": ".zarr",
    "zarr3": ".zarr",
    "npy": ".npy",
    "adios2": ".bp",
}
MOVIE = {"time": "t", "fields": {"u": {"axes": ["time", "y", "x"]}}}


def save(kind, path, values, rng):
    chunks = tuple(int(rng.integers(1, n + 1)) for n in values.shape)
    if kind == "hdf5":
        with h5py.File(path, "w", userblock_size=512) as file:
            options = [{}, {"chunks": chunks}, {"chunks": chunks, "compression": "gzip"}]
            dtype = values.dtype.newbyteorder(rng.choice(["<", ">"]))
            file.create_dataset("data", data=values, dtype=dtype, **options[rng.integers(3)])
    elif kind in ("netcdf4", "classic"):
        form = "NETCDF4" if kind == "netcdf4" else "NETCDF3_64BIT_DATA"
        with netCDF4.Dataset(path, "w", format=form) as file:
            names = [file.createDimension(f"d{i}", n).name for i, n in enumerate(values.shape)]
            options = {"chunksizes": chunks, "zlib": True} if kind == "netcdf4" else {}
            file.createVariable("data", values.dtype, names, **options)[...] = values
    elif kind == "npy":
        np.save(path, np.asarray(values, order=rng.choice(["C", "F"])))
    elif kind == "adios2":
        write_bp(path, [{"data": values}])
    else:
        chunks = tuple(max(c, n // 2) for c, n in zip(chunks, values.shape, strict=True))
        group = zarr.open_group(path, mode="w", zarr_format=int(kind[-1]))
        group.create_array("data", data=values, chunks=chunks)


@pytest.mark.medium
@pytest.mark.parametrize(("kind", "seed"), list(itertools.product(SUFFIXES, range(8))))
def test_samples_equal_numpy_for_any_order_of_axes(tmp_path, monkeypatch, kind, seed):
    rng = np.random.default_rng([seed, list(SUFFIXES).index(kind)])
    monkeypatch.setattr(store, "BLOCK_BYTES", int(rng.choice([200, 2**26])))
    space = ["z", "y", "x"][rng.integers(3) :]
    axes = [*space, "time", *(a for a in ("trajectory", "component") if rng.random() < 0.6)]
    shape = [int(rng.integers(2, 4 + 2 * (a in space))) if a in axes else 1 for a in CANONICAL]
    truth = (1000 * rng.random(shape)).astype(rng.choice(["f4", "f8", "i4"]))
    stored = [str(axis) for axis in rng.permutation(axes)]
    order = [CANONICAL.index(axis) for axis in [*stored, *(set(CANONICAL) - set(axes))]]
    values = truth.transpose(order).reshape([shape[i] for i in order[: len(stored)]])
    path = tmp_path / f"out{SUFFIXES[kind]}"
    if seed % 2:  # one file per output
        path = path.with_stem("out_%T")
        for n, one in enumerate(np.moveaxis(values, stored.index("time"), 0)):
            save(kind, path.with_stem(f"out_{5 * n}"), one, rng)
        stored.remove("time")
    else:
        save(kind, path, values, rng)

    tiles = {axis: int(rng.integers(1, 3)) for axis in space}
    frames = read_all(path, {"fields": {"u": {"array": "data", "axes": stored}}}, tiles)
    seen = np.zeros(shape, int)
    for frame in frames:
        member, step = (
            (frame.member.index, frame.member.iteration) if frame.member else (0, frame.iteration)
        )
        cells = [slice(a, a + n) for a, n in zip(frame.box.offset, frame.box.extent, strict=True)]
        where = (
            member,
            step // 5 if seed % 2 else step,
            slice(None),
            *[0] * (3 - len(cells)),
            *cells[::-1],
        )
        sample = chains.run([Channels(records=("u",))], frame, seed=0)
        np.testing.assert_array_equal(
            sample.arrays["target"].astype("f4"), truth[where].astype("f4"), strict=True
        )
        seen[where] += 1
    assert (seen == 1).all()


def test_steps_times_and_static_fields_come_from_the_data(tmp_path):
    u, steps = heat(5), [0, 5, 10, 5, 10]
    outputs = [{"u": u[n], "step": step, "t": step / 4} for n, step in enumerate(steps)]
    outputs[0] |= {"mask": 1.0 * (u[0] > 300), "x": 2 + 0.5 * np.arange(28)}
    layout = {
        "step": "step",
        "time": "t",
        "fields": {"u": {"axes": ["y", "x"]}, "mask": {"axes": ["y", "x"], "static": True}},
        "coordinates": {"x": "x"},
        "parameters": {"alpha": "alpha"},
    }
    path = write_bp(tmp_path / "out.bp", outputs, {"alpha": 0.1})
    frames = read_all(path, layout)
    assert [(f.iteration, f.time_s) for f in frames] == [(step, step / 4) for step in steps]
    np.testing.assert_array_equal(frames[-1].arrays["mask"], u[0] > 300)
    assert frames[-1].box.bounds_m["x"] == (2, 16)
    assert frames[-1].parameters == {"alpha": 0.1}
    assert [f.iteration for f in read_all(path, layout | {"step": None})] == [0, 1, 2, 1, 2]


@pytest.mark.parametrize(
    ("files", "is_same_run", "numbers"),
    [
        pytest.param([[0, 1, 2, 3], [2, 3, 4]], True, [0, 1, 2, 3, 2, 3, 4], id="overlap"),
        pytest.param([[0, 1, 2], [2, 3]], True, [0, 1, 2, 2, 3], id="the last one again"),
        pytest.param([[0, 1, 2, 1 + 1e-6, 2, 3]], True, [0, 1, 2, 1, 2, 3], id="rounded"),
        pytest.param([[0, 1, 2, 0, 1, 2, 3]], True, [0, 1, 2, 0, 1, 2, 3], id="from the start"),
        pytest.param([[0, 1, 2, 0, 1, 2, 3]], False, [0, 1, 2, 4, 5, 6, 7], id="a reset clock"),
        pytest.param([[0, 1, 2, 1.5, 2.5]], True, [0, 1, 2, 4, 5], id="other times"),
        pytest.param([[1, 2, 2, 3]], False, [0, 1, 3, 4], id="a coarse clock"),
    ],
)
def test_only_an_output_that_a_restart_repeats_keeps_its_number(
    tmp_path, files, is_same_run, numbers
):
    for i, times in enumerate(files):
        values = np.add.outer(times if is_same_run else np.arange(len(times)), np.arange(4.0))
        write_hdf5(tmp_path / f"part{i}.h5", {"t": np.array(times, float), "u": values})
    layout = {"time": "t", "fields": {"u": {"axes": ["time", "x"]}}}
    assert [f.iteration for f in read_all(tmp_path / "part*.h5", layout)] == numbers


def test_trajectories_in_groups_and_files_are_members(tmp_path):
    layout = {
        "files": "trajectories",
        "fields": {"u": {"array": "run{trajectory}/u", "axes": ["time", "x"]}},
        "parameters": {"nu": "run{trajectory}/nu"},
    }
    for n in range(2):
        arrays = {f"run{k}/u": np.full((3, 4), 100.0 * n + k) for k in (9, 10)}
        write_hdf5(tmp_path / f"set{n}.h5", arrays, {f"run{k}/nu": k for k in (9, 10)})
    frames = read_all(tmp_path, layout, validate_every=3)
    assert [f.iteration for f in frames] == list(range(12))
    assert [f.member.step for f in frames] == [0, 1, 2] * 4
    told = [
        (f.member.index, f.member.held_out, f.parameters["nu"], f.arrays["u"][0]) for f in frames
    ]
    assert told[::3] == [
        (0, False, 9, 9),
        (1, True, 10, 10),
        (2, False, 9, 109),
        (3, True, 10, 110),
    ]


def test_the_layout_of_a_file_also_reads_the_steps_of_a_stream(tmp_path):
    u = heat(3)
    path = write_bp(tmp_path / "out.bp", [{"u": one, "time": 0.5 * n} for n, one in enumerate(u)])
    frames = read_all(
        path, {**MOVIE, "fields": {"u": {"array": "a/u", "axes": ["time", "y", "x"]}}}
    )
    assert [frame.time_s for frame in frames] == [0, 0.5, 1]
    np.testing.assert_array_equal([frame.arrays["u"] for frame in frames], u)


def test_a_file_larger_than_memory_is_read_by_step_and_box(tmp_path):
    with h5py.File(tmp_path / "huge.h5", "w") as file:
        u = file.create_dataset("u", (1000, 2**16, 2**16), "f8", chunks=(1, 64, 64))
        u[0, 0, 1] = u[-1, 0, 1] = 7
    layout = SourceLayout.model_validate({"fields": MOVIE["fields"]})
    assert len(streams.describe(tmp_path / "huge.h5", layout=layout).iterations) == 1000
    reader = streams.open_reader("hdf5", tmp_path / "huge.h5", name="test", layout=layout)
    arrival = reader.poll()
    corner = type(arrival.boxes[0])(index=0, offset=(0, 0), extent=(64, 32))
    assert arrival.read([corner], ["u"])[0].arrays["u"][0, 1] == 7
    assert reader.stats()["bytes_read"] == 64 * 32 * 8
    reader.close()


@pytest.mark.parametrize("engine", ["hdf5", "zarr"])
def test_a_growing_file_gives_no_output_before_it_is_filled(tmp_path, engine):
    u, now, got = heat(4), [0.0], []
    path = tmp_path / f"out{'.h5' if engine == 'hdf5' else '.zarr'}"
    if engine == "hdf5":
        file = h5py.File(path, "w", locking=False)
        array = file.create_dataset("u", (0, 20, 28), "f8", maxshape=(None, 20, 28))
    else:
        array = zarr.open_group(path).create_array(
            "u", shape=(0, 20, 28), dtype="f8", chunks=(1, 20, 28)
        )
    layout = SourceLayout.model_validate({"fields": MOVIE["fields"]})

    def look(after_s):
        now[0] += after_s
        while (arrival := reader.poll()) is not None:
            got.append(arrival.read(arrival.boxes, ["u"])[0].arrays["u"])
            arrival.release()

    flush = file.flush if engine == "hdf5" else list
    flush()
    reader = ArrayFileReader(
        engine, path, layout, name="a", deadline_s=0, idle_s=60, clock=lambda: now[0]
    )
    for n in range(4):
        array.resize((n + 1, 20, 28))
        flush()
        look(1)
        array[n] = u[n]
        flush()
        look(1)
        assert len(got) == n
    if engine == "hdf5":
        file.close()
    for _ in range(3):
        look(61)
    assert reader.state() is StreamState.ENDED
    np.testing.assert_array_equal(got, u)


def test_an_external_link_is_read_from_its_own_file(tmp_path):
    link = h5py.ExternalLink(write_hdf5(tmp_path / "data.h5", {"u": heat(3)}).name, "u")
    path = write_hdf5(tmp_path / "out.h5", {"other": -heat(4), "u": link, "t": [0, 1, 2]})
    np.testing.assert_array_equal([f.arrays["u"] for f in read_all(path, MOVIE)], heat(3))


def test_space_reserved_for_later_outputs_is_not_read(tmp_path):
    path = write_hdf5(tmp_path / "out.h5", {"u": heat(6), "t": [0, 1, 2, 0, 0, 0]})
    assert [frame.time_s for frame in read_all(path, MOVIE)] == [0, 1, 2]


def test_rows_of_a_table_are_sorted_by_id(tmp_path):
    rng = np.random.default_rng(0)
    table = np.column_stack([np.arange(9), rng.random((9, 3))])
    path = write_bp(tmp_path / "out.bp", [{"a": np.split(rng.permutation(table), [2, 2])}] * 2)
    columns = {"id": [0], "position": [3, 1]}
    records = {
        k: {"array": "a", "axes": ["point", "component"], "components": c}
        for k, c in columns.items()
    }
    _, frame = read_all(path, {"points": {"e": {"records": records}}})
    np.testing.assert_array_equal(frame.arrays["e/position/x"], table[:, 3])
    np.testing.assert_array_equal(frame.arrays["e/position/y"], table[:, 1])


def test_the_edges_of_a_hexahedron_have_unit_length():
    corners = np.array([[x, y, z] for z in (0, 1) for x, y in [(0, 0), (1, 0), (1, 1), (0, 1)]])
    source, target = edges_of(np.arange(8)[None], "hexahedron")
    assert np.abs(corners[source] - corners[target]).sum(axis=1).tolist() == [1] * 24


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"fields": {"uu": {"axes": ["time", "y", "x"]}}}, "no 'uu'. Did you mean 'u'"),
        ({"fields": {"u": {"axes": ["y", "x"]}}}, r"has the shape \(12, 20, 28\)"),
        ({"fields": {"u": {"axes": ["y", "time", "x"]}}}, "t has 12 values"),
        ({"time": "clock"}, "layout.time: the data has no 'clock'"),
        ({"step": "t"}, "no step number"),
        ({"coordinates": {"x": "t"}}, "28 cells along x"),
        ({"fields": {"u": {"axes": ["time", "x", "x"]}}}, "names x twice"),
        ({"fields": {"a/b": {"axes": ["x"]}}}, "cannot name a record"),
    ],
)
def test_a_layout_that_does_not_fit_is_refused_with_the_cause(tmp_path, change, cause):
    path = write_hdf5(tmp_path / "out.h5", {"u": heat(), "t": 0.5 * np.arange(12)})
    with pytest.raises(ValueError, match=cause):
        read_all(path, MOVIE | change)


def test_truncated_and_pickled_files_are_refused(tmp_path):
    save("classic", tmp_path / "cut.nc", heat(), np.random.default_rng(0))
    (tmp_path / "cut.nc").write_bytes((tmp_path / "cut.nc").read_bytes()[:30_000])
    np.save(tmp_path / "objects.npy", np.array([{}]))
    for name, cause in [("cut.nc", "truncated"), ("objects.npy", "Python objects")]:
        with pytest.raises(ValueError, match=cause):
            read_all(tmp_path / name, {"fields": {"data": MOVIE["fields"]["u"]}})


@pytest.mark.parametrize(
    ("file", "text", "name"),
    [
        ("out/T_0005.xmf", "<Xdmf", "XDMF file"),
        ("out/diags/plt00000/Header", "HyperCLaw-V1.1", "AMReX plotfile.*format = openpmd"),
        ("out/melt.out", "ITEM: TIMESTEP", "LAMMPS text dump"),
    ],
)
def test_other_formats_are_named(tmp_path, file, text, name):
    (tmp_path / file).parent.joinpath("Level_0").mkdir(parents=True)
    (tmp_path / file).write_text(text)
    (tmp_path / "out" / "log.txt").write_text("started")
    with pytest.raises(ConfigError, match=f"{name}.*generator"):
        streams.describe(tmp_path / "out")
