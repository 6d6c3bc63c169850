"""The inferred layout of imitations of typical output, and the refusal of ambiguous output."""

import h5py
import numpy as np
import pytest
import xarray
import yaml

from tests.support.sources.array_files import (
    heat,
    netCDF4,
    read_all,
    write_bp,
    write_hdf5,
    write_vtx,
)
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.errors import ConfigError
from workflow.streams.files.series import detect_engine, resolve_source
from workflow.streams.layout_inference.infer import infer_layout
from workflow.streams.layouts.spec import SourceLayout

U, TIMES = heat(), 0.5 * np.arange(12)
XY = U.swapaxes(1, 2)
TWO = np.stack([XY, 600 - XY])
X, Y = 0.25 * np.arange(28), 0.5 * np.arange(20)
CLOUD = np.random.default_rng(0).random((12, 50, 3))


def infer(path, axes=None):
    return infer_layout(resolve_source(path), detect_engine(path), axes)


def declared(inferred):
    """Return the axes of each record as one text, with a star if it is static."""
    layout = inferred.layout
    records = layout.fields or next(iter(layout.points.values())).records
    return {name: " ".join(spec.axes) + "*" * spec.static for name, spec in records.items()}


STEPS = {
    "vector": (lambda u: {"T": u, "v": np.stack([u, -u], -1)}, {"T": "y x", "v": "y x component"}),
    "state": (lambda u: {"q": np.stack([u, 1e5 + u, 1e-3 * u, -u])}, {"q": "component y x"}),
    "4-D": (lambda u: {"q": np.stack([[u] * 6] * 5)}, {"q": "component z y x"}),
    "thin 3-D": (lambda u: {"q": np.stack([u + 50 * z for z in range(6)])}, {"q": "z y x"}),
    "staggered": (lambda u: {"T": u[:, 1:], "u": u}, {"T": "y x", "u": "y x"}),
    "coordinates": (lambda u: {"T": u, "X": X + 0 * u}, {"T": "y x", "X": "y x*"}),
    "bookkeeping": (
        lambda u: {"T": u, "rank": u // 1, "label": u.astype(int), "probe": [u[0], u[1]]},
        {"T": "y x"},
    ),
    "particles": (
        lambda u: {"x": [u[0] % 1], "y": [u[1] % 1], "vx": [u[2]], "energy": u[0, :9]},
        {"position/x": "point", "position/y": "point", "velocity/x": "point"},
    ),
}


@pytest.mark.parametrize("case", STEPS)
def test_adios2_steps(tmp_path, case):
    arrays, expected = STEPS[case]
    steps = [{**arrays(u), "step": 5 * n, "time": TIMES[n]} for n, u in enumerate(U[:4])]
    inferred = infer(write_bp(tmp_path / "out.bp", steps, {"alpha": 0.1}))
    assert declared(inferred) == expected
    assert (inferred.layout.step, inferred.layout.time) == ("step", "time")
    used = {spec.array for spec in inferred.layout.arrays()}
    assert inferred.left_out.keys() == arrays(U[0]).keys() - used


FILES = {
    "times": ({"data": U, "times": TIMES}, {}, {"data": "time y x"}),
    "time last": ({"u": U.T, "t": TIMES, "x": X, "y": Y}, {}, {"u": "x y time"}),
    "static": ({"u": U, "depth": U[0], "t": TIMES}, {}, {"u": "time y x", "depth": "y x*"}),
    "groups": (
        {f"step_{5 * n}/T": u for n, u in enumerate(U)},
        {f"step_{5 * n}/time": time for n, time in enumerate(TIMES)},
        {"T": "y x"},
    ),
    "datasets": ({f"T_{n:03}": u for n, u in enumerate(U)} | {"t": TIMES}, {}, {"T": "y x"}),
    "groups of one array per output": (
        {f"series/{k}/{5 * n}": v for n, u in enumerate(U) for k, v in [("u", u), ("t", TIMES[n])]},
        {},
        {"u": "y x"},
    ),
    "numbered variables": (
        {f"Y{n}": U + n for n in range(4)} | {"t": TIMES},
        {},
        {f"Y{n}": "time y x" for n in range(4)},
    ),
    "The Well": (
        {
            "t0_fields/T": TWO,
            "t0_fields/wall": TWO[:, 0],
            "t2_fields/stress": TWO[..., None, None] * np.eye(2),
            "scalars/nu": [0.1, 0.2],
            "dimensions/time": TIMES,
            "dimensions/x": X,
            "dimensions/y": Y,
        },
        {"t0_fields/wall/time_varying": False, "scalars/nu/time_varying": False},
        {
            "T": "trajectory time x y",
            "wall": "trajectory x y*",
            "stress": "trajectory time x y component component",
        },
    ),
    "PDEBench groups": (
        {
            f"{n:04}/{name}": values
            for n, u in enumerate(TWO)
            for name, values in {
                "data": u[..., None],
                "grid/t": TIMES,
                "grid/x": X,
                "grid/y": Y,
            }.items()
        },
        {},
        {"data": "time x y component"},
    ),
    "PDEBench tensor": (
        {"Vx": TWO, "t-coordinate": 0.5 * np.arange(13), "x-coordinate": X, "y-coordinate": Y},
        {"Nu": 0.01},
        {"Vx": "trajectory time x y"},
    ),
}


@pytest.mark.parametrize("case", FILES)
def test_hdf5_files(tmp_path, case):
    arrays, attributes, expected = FILES[case]
    path = write_hdf5(tmp_path / "out.h5", arrays, attributes)
    inferred = infer(path)
    assert declared(inferred) == expected
    frames = read_all(path, inferred.layout)[:12]
    np.testing.assert_array_equal([frame.arrays[next(iter(expected))] for frame in frames], U)
    assert [frame.time_s for frame in frames] == TIMES.tolist()


@pytest.mark.parametrize("name", ["out.nc", "out.zarr"])
@pytest.mark.filterwarnings("ignore")
def test_dimension_names_decide_even_if_all_lengths_are_equal(tmp_path, name):
    values = np.random.default_rng(0).random((4, 4, 4, 4))
    data = xarray.Dataset(
        {"sst": (("a", "member", "b", "lat"), values), "b_bnds": (("b", "nv"), np.ones((4, 2)))},
        {
            "a": ("a", np.arange(4.0), {"units": "degrees_east"}),
            "b": ("b", np.arange(4.0), {"units": "hours since 2000-01-01"}),
            "lat": [0.0, 1.0, 3.0, 7.0],
        },
    )
    data.to_netcdf(tmp_path / name) if name == "out.nc" else data.to_zarr(tmp_path / name)
    inferred = infer(tmp_path / name)
    assert declared(inferred) == {"sst": "x trajectory time y", "lat": "y*"}
    frame = read_all(tmp_path / name, inferred.layout)[6]
    assert (frame.member.index, frame.time_s) == (1, 7200)
    np.testing.assert_array_equal(frame.arrays["sst"], values[:, 1, 2].T)
    np.testing.assert_array_equal(frame.arrays["lat"][:, 2], [0, 1, 3, 7])


@pytest.mark.parametrize(("shift", "members"), [(0, 3), (6, 0)])
def test_files_that_start_at_the_same_time_are_trajectories(tmp_path, shift, members):
    for n in range(3):
        write_hdf5(tmp_path / f"run_{n}.h5", {"u": U + n, "t": TIMES + n * shift}, {"nu": n / 2})
    frames = read_all(tmp_path, infer(tmp_path).layout)
    assert len(frames) == 36
    assert len({(f.member.index, f.parameters["nu"]) for f in frames if f.member}) == members


def test_particles_in_h5md_netcdf_and_tables(tmp_path):
    steps, ids = 20 * np.arange(12), np.tile(np.arange(50), (12, 1))
    group = "particles/all/position"
    h5md = write_hdf5(tmp_path / "md.h5", {f"{group}/value": CLOUD, f"{group}/step": steps})
    amber = {"coordinates": (("frame", "atom", "spatial"), CLOUD), "step": ("frame", steps)}
    xarray.Dataset(amber).to_netcdf(tmp_path / "md.nc", format="NETCDF3_64BIT")
    rows = np.concatenate([ids[..., None], CLOUD], -1)[:, ::-1]
    outputs = [{"atoms": a, "ntimestep": n} for a, n in zip(rows, steps, strict=True)]
    table = write_bp(tmp_path / "md.bp", outputs, {"columns": ["id", "xs", "ys", "zs"]})
    with h5py.File(tmp_path / "compound.h5", "w") as file:
        for n, cloud in zip(steps, CLOUD, strict=True):
            file[f"Step#{n}/all"] = np.array([(x,) for x in cloud], [("pos", "f8", 3)])
    for path in (h5md, tmp_path / "md.nc", table, tmp_path / "compound.h5"):
        layout = infer(path).layout
        frames, (species,) = read_all(path, layout), layout.points
        assert [frame.iteration for frame in frames] == steps.tolist()
        np.testing.assert_array_equal(
            [f.arrays[f"{species}/position/y"] for f in frames], CLOUD[..., 1]
        )


def test_h5md_with_unused_rows_and_elements_at_other_steps(tmp_path):
    ids, steps = np.tile(np.arange(50)[::-1], (12, 1)), np.arange(12)
    ids[6:, :2] = -1
    elements = {"position": (CLOUD, steps), "id": (ids, steps), "force": (CLOUD, 2 * steps)}
    arrays = {f"particles/all/{k}/value": v for k, (v, _) in elements.items()}
    arrays |= {f"particles/all/{k}/step": n for k, (_, n) in elements.items()}
    path = write_hdf5(tmp_path / "md.h5", arrays)
    inferred = infer(path)
    assert "other steps" in inferred.left_out["particles/all/force/value"]
    found = [f.arrays["all/position/x"].tolist() for f in read_all(path, inferred.layout)]
    assert found == [x[own >= 0, 0][::-1].tolist() for x, own in zip(CLOUD, ids, strict=True)]


def test_h5md_with_fixed_intervals(tmp_path):
    element = {"value": CLOUD, "step": 10, "time": 0.5}
    arrays = {f"particles/all/position/{key}": value for key, value in element.items()}
    frames = read_inferred(write_hdf5(tmp_path / "md.h5", arrays))
    assert [(f.iteration, f.time_s) for f in frames] == [(10 * n, n / 2) for n in range(12)]


@pytest.mark.parametrize(
    "names",
    [["scaled_coordinates"], ["unwrapped_coordinates"], ["unwrapped_coordinates", "coordinates"]],
)
def test_the_kinds_of_coordinates_in_an_imitation_of_lammps_netcdf(tmp_path, names):
    variables = dict.fromkeys(names, (("frame", "atom", "spatial"), CLOUD))
    xarray.Dataset(variables).to_netcdf(tmp_path / "md.nc", format="NETCDF3_64BIT")
    inferred = infer(tmp_path / "md.nc")
    assert inferred.layout.points["particles"].records["position"].array == names[-1]
    assert ("fractions" in str(inferred.notes)) == ("scaled_coordinates" in names)


@pytest.mark.parametrize("columns", ["x y zu", "xs ys zsu"])
def test_only_some_columns_of_a_position_may_be_unwrapped(tmp_path, columns):
    steps = [{"atoms": cloud} for cloud in CLOUD[:2]]
    inferred = infer(write_bp(tmp_path / "md.bp", steps, {"columns": columns.split()}))
    assert inferred.layout.points["atoms"].records["position"].components == (0, 1, 2)
    assert ("fractions" in str(inferred.notes)) == ("xs" in columns)


@pytest.mark.parametrize("engine", ["BP4", "BP5"])
def test_a_rank_may_have_no_particles(tmp_path, engine):
    columns = {"x": CLOUD[0, :, 0], "y": CLOUD[0, :, 1], "type": np.arange(150, 200, dtype="u1")}
    step = {name: [v[:20], v[:0], v[20:]] for name, v in columns.items()}
    last = read_inferred(write_bp(tmp_path / "out.bp", [step, step], engine=engine))[-1]
    np.testing.assert_array_equal(last.arrays["particles/type"], columns["type"])


def test_a_node_that_starts_every_cell_is_not_taken_for_a_count(tmp_path):
    arrays = {"points": CLOUD[0, :4], "triangles": [[2, 0, 1], [2, 3, 0]], "u": CLOUD[:, :4, 0]}
    first = read_inferred(write_hdf5(tmp_path / "fan.h5", arrays | {"time": TIMES}))[0]
    assert first.arrays["mesh_edges/target"].tolist() == [1, 2, 3, 0, 2, 0, 1, 3, 0, 2]


@pytest.mark.parametrize("options", [{}, {"mesh_once": True}, {"empty_rank": True}])
def test_vtx_gives_each_node_once_with_its_edges(tmp_path, options):
    values, positions, edges = write_vtx(tmp_path / "out.bp", 4, **options)
    inferred = infer(tmp_path / "out.bp")
    assert list(inferred.left_out) == ["NumberOfNodes"]
    frames = read_all(tmp_path / "out.bp", inferred.layout)
    np.testing.assert_array_equal([frame.arrays["mesh/u"] for frame in frames], values)
    last = frames[-1].arrays
    np.testing.assert_array_equal(last["mesh/position/y"], positions[:, 1])
    assert list(zip(last["mesh_edges/source"], last["mesh_edges/target"], strict=True)) == sorted(
        edges
    )
    assert frames[-1].time_s == 0.75


def test_a_mesh_in_netcdf_whose_nodes_count_from_one(tmp_path):
    variables = {
        "coordx": ("num_nodes", [0.0, 1, 1, 0]),
        "coordy": ("num_nodes", [0.0, 0, 1, 1]),
        "node_num_map": ("num_nodes", [1, 2, 3, 4]),
        "connect1": (("elements", "corners"), [[1, 2, 3], [1, 3, 4]]),
        "time_whole": ("time_step", TIMES),
        "vals_nod_var1": (("time_step", "num_nodes"), U[:, 0, :4]),
    }
    xarray.Dataset(variables).to_netcdf(
        tmp_path / "out.e", format="NETCDF3_64BIT", engine="netcdf4"
    )
    inferred = infer(tmp_path / "out.e")
    expected = {"position/x": "point*", "position/y": "point*", "vals_nod_var1": "time point"}
    assert declared(inferred) == expected
    arrays = read_all(tmp_path / "out.e", inferred.layout)[-1].arrays
    assert arrays["mesh_edges/target"][arrays["mesh_edges/source"] == 1].tolist() == [0, 2]


@pytest.mark.parametrize(
    ("arrays", "attributes", "cause"),
    [
        ({"T": U[0]}, {"time": 2.5}, "all have time = 2.5"),
        ({"rank0/T": U[0], "rank1/T": U[1]}, {}, "in pieces such as rank0"),
        ({"prim": U[None], "LogicalLocations": np.zeros((12, 3))}, {}, "AMR output of Athena"),
    ],
)
def test_pieces_of_a_grid_are_not_taken_for_times_or_channels(tmp_path, arrays, attributes, cause):
    for n in range(3):
        write_hdf5(tmp_path / f"out_{n}.h5", {k: v + n for k, v in arrays.items()}, attributes)
    with pytest.raises(ConfigError, match=cause):
        infer(tmp_path)


NOISE = np.random.default_rng(0).random((12, 6, 20, 28))


@pytest.mark.parametrize(
    ("arrays", "readings"),
    [
        ({"u": U}, ["time,y,x", "trajectory,time,x"]),
        ({"u": heat(20), "t": np.arange(20.0)}, ["time,y,x", "trajectory,time,x"]),
        ({"u": NOISE, "t": TIMES}, ["time,component,y,x", "time,z,y,x"]),
        ({"u": TWO, "t": TIMES}, ["trajectory,time,y,x", "component,time,y,x"]),
        ({"u": CLOUD, "t": TIMES}, ["time,x,component", "time,point,component"]),
        ({f"{n}/u": u for n, u in enumerate(U)}, ["y,x", "time,x"]),
    ],
)
def test_ambiguous_data_stops_with_readings_that_all_work(tmp_path, arrays, readings):
    path = write_hdf5(tmp_path / "out.h5", arrays)
    with pytest.raises(ConfigError, match="readings") as error:
        infer(path)
    for axes in readings:
        assert f"--axes {axes} " in str(error.value)
        assert declared(infer(path, axes.split(","))) == {"u": axes.replace(",", " ")}


def test_bookkeeping_alone_is_refused(tmp_path):
    steps = [{"NumberOfNodes": np.arange(64) + n, "u": [u[0], u[1]]} for n, u in enumerate(U)]
    with pytest.raises(ConfigError, match="no array on a grid"):
        infer(write_bp(tmp_path / "out.bp", steps))


def test_the_generated_config_states_the_inferred_layout(tmp_path):
    arrays = {"t": TIMES, "on": U, "a: b/c#": U + 1, "1e3": U[0], "energy": TIMES**2}
    source = take_inventory(write_hdf5(tmp_path / "out.h5", arrays))
    text = suggest_config(source)
    assert SourceLayout(**yaml.safe_load(text)["source"]["layout"]) == source.inferred.layout
    assert len(source.inferred.layout.fields) == 3
    assert "# Left out: energy (12,)" in text


def write_netcdf(path, values, dimensions="time lat lon", **coordinates):
    xarray.Dataset({"u": (dimensions.split(), values)}, coordinates).to_netcdf(path)
    return path


def read_inferred(path):
    return read_all(path, infer(path).layout)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("calendar", "days"), [("standard", 3), ("noleap", 2), ("360_day", 4), ("all_leap", 3)]
)
@pytest.mark.parametrize("scalar", [False, True])
def test_files_may_count_their_times_from_different_dates(tmp_path, calendar, days, scalar):
    for n, date in enumerate(["2020-02-27 00:00:00", "2020-02-27T06:00", "2020-3-1"]):
        said = {"units": f"h since {date}", "calendar": calendar}
        if scalar:
            write_netcdf(tmp_path / f"out_{n}.nc", U[n], "lat lon", time=((), 0, said))
        else:
            write_netcdf(tmp_path / f"out_{n}.nc", U[n : n + 1], time=("time", [0], said))
    stamps = [(frame.iteration, frame.time_s) for frame in read_inferred(tmp_path)]
    assert stamps == [(0, 0), (1, 6 * 3600), (2, days * 86400)]


def test_months_have_the_length_of_their_calendar(tmp_path):
    said = {"units": "months since 1960-01-01", "calendar": "360_day"}
    path = write_netcdf(tmp_path / "out.nc", U, "T Y X", T=("T", TIMES, said))
    assert [frame.time_s for frame in read_inferred(path)] == (TIMES * 30 * 86400).tolist()


@pytest.mark.parametrize("form", ["NETCDF4", "NETCDF3_CLASSIC"])
def test_integers_that_netcdf_never_wrote_are_not_values(tmp_path, form):
    with netCDF4.Dataset(tmp_path / "out.nc", "w", format=form) as file:
        for name, length in zip(["time", "y", "x"], U.shape, strict=True):
            file.createDimension(name, length)
        file.createVariable("time", "i4", ["time"])[:8] = np.arange(8)
        packed = file.createVariable("u", "i2", ["time", "y", "x"])
        packed.scale_factor = 0.1
        packed[:8, 1:] = U[:8, 1:]
        expected = packed[:8].filled(np.nan)
    frames = read_inferred(tmp_path / "out.nc")
    np.testing.assert_allclose([frame.arrays["u"] for frame in frames], expected)


def test_a_header_without_arrays_gives_the_step_and_time(tmp_path):
    for n in range(3):
        with h5py.File(tmp_path / f"snapshot_{n}.h5", "w") as file:
            file["u"] = U[n]
            file.attrs["T"] = 300.0 - n
            file.create_group("Header").attrs.update(Time=[TIMES[n]], cycle=7 * n)
    stamps = [(frame.iteration, frame.time_s) for frame in read_inferred(tmp_path)]
    assert stamps == [(0, 0), (7, 0.5), (14, 1)]


@pytest.mark.parametrize("shape", [(1, -1), (-1, 1)])
def test_vectors_may_be_rows_or_columns_as_in_matlab(tmp_path, shape):
    vectors = {name: v.reshape(shape) for name, v in {"t": TIMES, "x": X, "y": Y**2}.items()}
    frames = read_inferred(write_hdf5(tmp_path / "out.h5", {"u": XY, **vectors}))
    assert [frame.time_s for frame in frames] == TIMES.tolist()
    np.testing.assert_array_equal([frame.arrays["u"] for frame in frames], U)
    np.testing.assert_array_equal(frames[0].arrays["y"][:, 3], Y**2)


@pytest.mark.parametrize(
    "other",
    [
        {"probes/time": np.arange(99.0)},
        {"probes/t": X},
        {"timestep": [1.0, 2, 2, 1] * 3},
        {"T": 9 / (1 + X)},
    ],
)
def test_other_vectors_are_not_taken_for_the_step_or_time(tmp_path, other):
    frames = read_inferred(write_hdf5(tmp_path / "out.h5", {"u": U, "time": TIMES, **other}))
    assert [(frame.iteration, frame.time_s) for frame in frames] == list(enumerate(TIMES))


def test_a_temperature_profile_is_a_field(tmp_path):
    steps = [{"T": u[0], "rho": u[1], "step": n} for n, u in enumerate(U[:3])]
    assert declared(infer(write_bp(tmp_path / "out.bp", steps))) == {"T": "x", "rho": "x"}


def test_bookkeeping_attributes_are_not_parameters(tmp_path):
    for n in range(2):
        said = {"nu": n / 2, "seed": n, "wall_time": 9.5 + n}
        write_hdf5(tmp_path / f"run_{n}.h5", {"u": U + n, "t": TIMES}, said)
    assert list(infer(tmp_path).layout.parameters) == ["nu"]


@pytest.mark.parametrize(("name", "shift"), [("ocean_{}.nc", 7), ("rank{}.nc", 0)])
def test_parts_of_a_grid_are_not_taken_for_trajectories(tmp_path, name, shift):
    for n in range(2):
        write_netcdf(tmp_path / name.format(n), U + n, time=TIMES, lon=X + shift * n)
    with pytest.raises(ConfigError, match="parts of one grid"):
        infer(tmp_path)
    assert infer(tmp_path, ["trajectory", "time", "y", "x"]).layout.files == "trajectories"


@pytest.mark.parametrize(
    ("name", "role"), [("s_rho", "z"), ("number", "trajectory"), ("Re", None), ("tile", None)]
)
def test_a_further_dimension_is_z_only_if_its_name_says_so(tmp_path, name, role):
    values, dimensions = np.stack([U + n for n in range(4)], 1), f"time {name} lat lon"
    path = write_netcdf(tmp_path / "out.nc", values, dimensions, **{name: np.arange(4.0)})
    if role:
        assert declared(infer(path)) == {"u": f"time {role} y x"}
    else:
        with pytest.raises(ConfigError, match=r"(?s)time,z,y,x.*time,trajectory,y,x"):
            infer(path)


@pytest.mark.parametrize("growth", [1, 100])
def test_levels_that_become_channels_get_no_notes_of_an_axis(tmp_path, growth):
    values = np.stack([U * growth**n for n in range(4)], 1)
    coordinates = {"lev": [1000.0, 850.0, 500.0, 50.0], "time": TIMES, "lat": Y[::-1], "lon": X}
    path = write_netcdf(tmp_path / "out.nc", values, "time lev lat lon", **coordinates)
    subjects = [note.partition(",")[0] for note in infer(path).notes]
    of_levels = {
        1: ["lev decreases", "lev is not evenly spaced"],
        100: ["the scale of u changes along lev"],
    }
    assert subjects == [*of_levels[growth], "lat decreases"]


def test_a_decreasing_coordinate_keeps_its_range(tmp_path):
    path = write_netcdf(tmp_path / "out.nc", U, time=TIMES, lat=Y[::-1], lon=X)
    inferred = infer(path)
    assert inferred.notes == ["lat decreases, so the fields are reversed along y"]
    assert read_all(path, inferred.layout)[0].box.offset == (0, 0)


@pytest.mark.parametrize("points", ["nCells", "ncol"])
def test_values_at_fixed_points_keep_their_time_axis(tmp_path, points):
    variables = {f"{axis}Cell": (points, CLOUD[0, :, i]) for i, axis in enumerate("xy")}
    variables["h"] = (("Time", "lev", points), CLOUD.swapaxes(1, 2))
    xarray.Dataset(variables).to_netcdf(tmp_path / "out.nc")
    with pytest.raises(ConfigError, match=f"mesh.*one value per {points}.*generator"):
        take_inventory(tmp_path / "out.nc")
    source = take_inventory(tmp_path / "out.nc", ["time", "component", "point"])
    with pytest.raises(ConfigError, match="points that do not move"):
        suggest_config(source)
    assert declared(source.inferred)["h"] == "time component point"
    assert 'records: ["h/x", "h/y", "h/z"]' in suggest_config(source, "particles")


def test_legacy_fenics_is_read_unless_functions_share_the_numbers(tmp_path):
    arrays = {f"VisualisationVector/{n}": u[0, :4, None] for n, u in enumerate(U)}
    arrays["Mesh/0/mesh/geometry"] = [[0.0, 0], [1, 0], [1, 1], [0, 1]]
    arrays["Mesh/0/mesh/topology"] = [[0, 1, 2], [0, 2, 3]]
    path = write_hdf5(tmp_path / "out.h5", arrays)
    path.with_suffix(".xdmf").write_text('<Attribute Name="u"/>' * 12)
    np.testing.assert_array_equal([f.arrays["mesh/u"] for f in read_inferred(path)], U[:, 0, :4])
    path.with_suffix(".xdmf").write_text('<Attribute Name="u"/><Attribute Name="p"/>' * 6)
    with pytest.raises(ConfigError, match="found p, u"):
        infer(path)


@pytest.mark.parametrize("name", ["out.%T.athdf", "out_hdf5_plt_cnt_%T"])
def test_a_series_is_recognised_by_its_contents(tmp_path, name):
    for n, u in enumerate(U[:3]):
        write_hdf5(tmp_path / name.replace("%T", f"{n:04}"), {"u": u})
    for path in (tmp_path, tmp_path / name):
        assert take_inventory(path).times_s == [0, 1, 2]


def test_a_list_of_all_output_times_is_no_axis(tmp_path):
    for n, u in enumerate(U[:3]):
        write_hdf5(tmp_path / f"out_{n}.h5", {"u": u, "times": Y}, {"time": Y[n]})
    inferred = infer(tmp_path)
    assert (declared(inferred), inferred.layout.time) == ({"u": "y x"}, "time")


@pytest.mark.parametrize("times", [np.stack([TIMES, 2 * TIMES]), TIMES[:, None]])
def test_trajectories_have_their_own_times_or_share_a_column(tmp_path, times):
    path = write_hdf5(tmp_path / "out.h5", {"u": TWO, "t": times})
    frames = read_all(path, infer(path, ["trajectory", "time", "x", "y"]).layout)
    assert [frame.time_s for frame in frames] == np.resize(times, 24).tolist()


def test_a_field_with_other_times_is_left_out(tmp_path):
    variables = {"u": (("time", "y", "x"), U), "mean": (("time_mean", "y", "x"), U[1:])}
    times = {"time": TIMES, "time_mean": ("time_mean", TIMES[1:] - 0.25, {"axis": "T"})}
    xarray.Dataset(variables, times).to_netcdf(tmp_path / "out.nc")
    assert declared(infer(tmp_path / "out.nc")) == {"u": "time y x"}
