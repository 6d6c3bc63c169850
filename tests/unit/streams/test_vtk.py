"""What VTK's readers read becomes fields or a graph, with the values that were written."""

import shutil
import sys
from contextlib import closing

import h5py
import numpy as np
import pytest
import pyvista
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components

from tests.support.sources import vtk_files as files
from tests.support.sources.array_files import netCDF4, read_all
from tests.support.sources.vtk_files import edges_of, frames_of, infer, plane, positions_of, wave
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import ConfigError, DataError
from workflow.streams.files.series import resolve_source
from workflow.streams.readers.probe import readable_iterations
from workflow.streams.readers.vtk import VtkReader
from workflow.streams.vtk.purged import PurgedTimes
from workflow.streams.vtk.remote import Remote, RemoteFile, VtkStore, graph_cache

pytestmark = pytest.mark.medium
TIMES = [0.0, 0.5, 1.0, 1.5, 2.0, 2.5]


def parts_of(frame):
    edges = edges_of(frame)
    shape = (frame.particles["mesh"],) * 2
    return connected_components(coo_array((np.ones(edges.shape[1]), edges), shape=shape))[0]


def lengths_of(frame):
    source, target = positions_of(frame)[edges_of(frame)]
    return np.linalg.norm(source - target, axis=1)


def assert_waves(frames, times=TIMES, record="u"):
    assert len(frames) == len(times)
    for frame, time in zip(frames, times, strict=True):
        expected = wave(positions_of(frame), time)
        np.testing.assert_allclose(frame.arrays[f"mesh/{record}"], expected, atol=1e-6)


@pytest.mark.parametrize(("on", "nodes", "edges"), [("points", 20, 31), ("cells", 12, 17)])
def test_a_flat_mesh_is_a_graph_in_two_dimensions(tmp_path, on, nodes, edges):
    files.write_pvd(tmp_path, {time: [plane(time, on=on)] for time in TIMES})
    frames = frames_of(tmp_path)
    assert_waves(frames)
    assert [frame.time_s for frame in frames] == TIMES
    assert positions_of(frames[0]).shape == (nodes, 2)
    np.testing.assert_allclose(lengths_of(frames[0]), np.ones(2 * edges))


@pytest.mark.parametrize("on", ["points", "cells"])
def test_blocks_are_joined_where_they_touch(tmp_path, on):
    outputs = {t: [plane(t, on=on, origin=(x, 0, 2)) for x in (0, 4, 20)] for t in TIMES}
    frames = frames_of(files.write_pvd(tmp_path, outputs))
    assert_waves(frames)
    assert parts_of(frames[0]) == 2


def test_a_block_of_lower_dimension_marks_its_nodes(tmp_path):
    for i, time in enumerate(TIMES):
        inlet = pyvista.lines_from_points([(0, y, 2) for y in (0.0, 1.0, 2.0, 3.0)])
        pyvista.MultiBlock({"fluid": plane(time), "inlet": inlet}).save(tmp_path / f"a_{i}.vtm")
    frames = frames_of(tmp_path)
    assert_waves(frames)
    on_inlet = frames[0].arrays["mesh/on_inlet"]
    np.testing.assert_array_equal(on_inlet, positions_of(frames[0])[:, 0] == 0)


def test_ghost_cells_are_left_out_and_higher_order_nodes_are_joined(tmp_path):
    nine = [(0, 0), (2, 0), (2, 2), (0, 2), (1, 0), (2, 1), (1, 2), (0, 1), (1, 1)]
    points = np.array([(x + shift, y, 0.0) for shift in (0, 5) for x, y in nine])
    cells = {pyvista.CellType.BIQUADRATIC_QUAD: np.arange(18).reshape(2, 9)}
    for i, time in enumerate(TIMES):
        grid = pyvista.UnstructuredGrid(cells, points)
        grid.cell_data["vtkGhostType"] = np.array([0, 1], np.uint8)
        grid.point_data["u"] = wave(points, time)
        grid.save(tmp_path / f"a_{i}.vtu")
    frames = frames_of(tmp_path)
    assert_waves(frames)
    assert (frames[0].particles["mesh"], parts_of(frames[0])) == (9, 1)


@pytest.mark.parametrize("suffix", [".vti", ".vtr", ".vts", ".vtk"])
@pytest.mark.parametrize("on", ["point_data", "cell_data"])
def test_a_regular_grid_becomes_fields(tmp_path, suffix, on):
    expected = []
    for i, time in enumerate(TIMES):
        grid = pyvista.ImageData(dimensions=(6, 4, 1), spacing=(0.5, 2, 1), origin=(1, 3, 0))
        grid = grid.cast_to_rectilinear_grid() if suffix == ".vtr" else grid
        grid = grid.cast_to_structured_grid() if suffix == ".vts" else grid
        x, y = 1 + 0.5 * np.arange(6), 3 + 2.0 * np.arange(4)
        x, y = (x, y) if on == "point_data" else (x[1:] - 0.25, y[1:] - 1)
        points = grid.points if on == "point_data" else grid.cell_centers().points
        getattr(grid, on)["v"] = np.stack([wave(points, time), points[:, 0] + time], axis=1)
        grid.field_data["TimeValue"] = [time]
        grid.save(tmp_path / f"a_{5 * i}{suffix}", binary=bool(i % 2))
        expected.append(np.sin(x + 0.5 * y[:, None] - 0.3 * time))
    frames = frames_of(tmp_path)
    np.testing.assert_allclose([frame.arrays["v/0"] for frame in frames], expected, atol=1e-6)
    assert [(f.iteration, f.time_s) for f in frames] == [(10 * t, t) for t in TIMES]
    domain = frames[0].box.domain
    assert (domain.origin_m, domain.spacing_m) == ((x[0], y[0]), (0.5, 2))


def test_the_steps_of_a_vtkhdf_file(tmp_path):
    values = np.random.default_rng(0).random((3, 2, 4, 5))
    with h5py.File(tmp_path / "a.vtkhdf", "w") as file:
        root = file.create_group("VTKHDF")
        root.attrs.update(Version=[2, 0], Type=np.bytes_("ImageData"), Origin=[0.0] * 3)
        root.attrs.update(WholeExtent=[0, 4, 0, 3, 0, 1], Spacing=[1.0] * 3)
        root.attrs["Direction"] = np.eye(3).ravel()
        root["PointData/u"], root["Steps/Values"] = values, TIMES[:3]
        root["Steps/PointDataOffsets/u"] = np.arange(3)
        root["Steps"].attrs["NSteps"] = 3
    frames = frames_of(tmp_path / "a.vtkhdf")
    np.testing.assert_array_equal([frame.arrays["u"] for frame in frames], values)
    raw = {"fields": {"u": {"array": "VTKHDF/PointData/u", "axes": ["time", "z", "y", "x"]}}}
    assert len(read_all(tmp_path / "a.vtkhdf", raw)) == 3


def test_exodus_has_each_node_once_and_its_node_sets(tmp_path):
    points = np.array([(x, y) for y in (0.0, 1.0) for x in (0.0, 1.0, 2.0)])
    sizes = {"len_name": 33, "time_step": None, "num_dim": 2, "num_nodes": 6, "num_elem": 2}
    sizes |= {"num_el_blk": 2, "num_nod_var": 1, "num_node_sets": 1, "num_nod_ns1": 2}
    with netCDF4.Dataset(tmp_path / "a.e", "w", format="NETCDF3_64BIT_OFFSET") as file:

        def add(name, kind, dimensions, values):
            file.createVariable(name, kind, dimensions)[:] = values
            return file[name]

        file.setncatts({"api_version": np.float32(6), "version": np.float32(6), "title": "a"})
        file.setncatts({"floating_point_word_size": np.int32(8), "file_size": np.int32(1)})
        for name, size in sizes.items():
            file.createDimension(name, size)
        for block, corners in ((1, [1, 2, 5, 4]), (2, [2, 3, 6, 5])):
            shape = f"num_el_in_blk{block}", f"num_nod_per_el{block}"
            [*map(file.createDimension, shape, (1, 4))]
            add(f"connect{block}", "i4", shape, [corners]).elem_type = "QUAD4"
        for kind, dimension, ids in (("eb", "num_el_blk", [1, 2]), ("ns", "num_node_sets", [1])):
            add(f"{kind}_status", "i4", [dimension], 1)
            add(f"{kind}_prop1", "i4", [dimension], ids).setncattr("name", "ID")
        for variable, dimension in (("name_nod_var", "num_nod_var"), ("ns_names", "num_node_sets")):
            text = b"u" if variable == "name_nod_var" else b"left"
            add(variable, "S1", [dimension, "len_name"], np.array([text], "S33").view("S1"))
        add("node_ns1", "i4", ["num_nod_ns1"], [1, 4])
        add("coordx", "f8", ["num_nodes"], points[:, 0])
        add("coordy", "f8", ["num_nodes"], points[:, 1])
        add("time_whole", "f8", ["time_step"], TIMES)
        add("vals_nod_var1", "f8", ["time_step", "num_nodes"], [wave(points, t) for t in TIMES])
    frames = frames_of(tmp_path / "a.e")
    assert_waves(frames)
    np.testing.assert_array_equal(positions_of(frames[0]), points)
    np.testing.assert_array_equal(frames[0].arrays["mesh/on_left"], points[:, 0] == 0)
    assert len(lengths_of(frames[0])) == 2 * 7


def test_the_elements_of_nek5000_form_one_graph(tmp_path):
    element = np.array([(x, y) for y in (0, 0.5, 1) for x in (0, 0.5, 1)])
    points = np.stack([element, element + np.array([1, 0])])
    for i, time in enumerate(TIMES):
        header = f"#std 4  3  3  1 {2:10} {2:10} {time:20.13E} {i:9} {0:6} {1:6} XP"
        pressure = wave(points.reshape(-1, 2), time)
        parts = [np.float32([6.54321]), np.int32([1, 2]), np.float32(points.swapaxes(1, 2))]
        body = b"".join(part.tobytes() for part in (*parts, np.float32(pressure)))
        (tmp_path / f"a0.f{i + 1:05}").write_bytes(header.ljust(132).encode() + body)
    index = f"filetemplate: a%01d.f%05d\nfirsttimestep: 1\nnumtimesteps: {len(TIMES)}\n"
    (tmp_path / "a.nek5000").write_text(index)
    frames = frames_of(tmp_path)
    assert_waves(frames, record="Pressure")
    assert parts_of(frames[0]) == 1


@pytest.mark.parametrize("decomposed", [False, True])
def test_an_openfoam_case_has_its_cells_and_boundary_faces(tmp_path, decomposed):
    case = files.write_case(tmp_path)
    halves = {case / "processor0": (0, 2), case / "processor1": (2, 4)}
    for folder, columns in (halves if decomposed else {case: (0, 4)}).items():
        files.write_mesh(folder, *columns)
        for time in TIMES:
            files.write_time(folder, time, *columns)
    assert infer(case).prescribed == {"mesh/U": ["mesh/on_lid", "mesh/on_walls"]}
    frames = frames_of(case)
    for frame, time in zip(frames, TIMES, strict=True):
        x, y = positions_of(frame).T
        on_lid, on_walls = y == 3, (y == 0) | (x == 0) | (x == 4)
        expected = files.velocity(positions_of(frame), time)[:, :2]
        expected[on_lid], expected[on_walls] = (1, 0), (0, 0)
        found = np.stack([frame.arrays[f"mesh/U/{axis}"] for axis in "xy"], axis=1)
        np.testing.assert_allclose(found, expected, atol=1e-6)
        np.testing.assert_array_equal(frame.arrays["mesh/on_lid"], on_lid)
        np.testing.assert_array_equal(frame.arrays["mesh/on_walls"], on_walls)
    assert "mesh/U/z" not in frame.arrays
    assert sorted(lengths_of(frame)) == [0.5] * 2 * 14 + [1.0] * 2 * 17


def halved(file):
    """Cut a file within its values, and return a function that restores it."""
    whole = file.read_bytes()
    file.write_bytes(whole[: len(whole) * 3 // 4])
    return lambda: file.write_bytes(whole)


def write_output(form, folder, index):
    """Write one more output, and return the file that has its values."""
    if form == "case":
        return files.write_time(files.write_case(folder) if not index else folder, TIMES[index])
    if form == "pvd":
        files.write_pvd(folder, {time: [plane(time)] for time in TIMES[: index + 1]})
        return folder / f"out_{index}_0.vtu"
    plane(TIMES[index]).save(folder / f"out_{index}.{form}", binary=False)
    return folder / f"out_{index}.{form}"


@pytest.mark.parametrize("form", ["case", "pvd", "vtu", "vtk"])
@pytest.mark.parametrize("crashes", [False, True])
def test_a_followed_solver_never_gives_half_an_output(tmp_path, form, crashes):
    for index in (0, 1):
        write_output(form, tmp_path, index)
    now, errors = [0.0], []
    options = {"name": "a", "deadline_s": 1, "idle_s": 100, "clock": lambda: now[0]}
    reader = VtkReader("vtk", resolve_source(tmp_path), infer(tmp_path).layout, **options)

    def read_after(seconds):
        now[0] += seconds
        numbers = []
        for iteration in readable_iterations(reader, errors):
            numbers.append(iteration.iteration)
            iteration.release()
        return numbers

    with closing(reader):
        assert read_after(1) == [0]
        complete = halved(write_output(form, tmp_path, 2))
        assert read_after(1) + read_after(50) == [1]
        complete()
        last = write_output(form, tmp_path, 3)
        if crashes:
            halved(last)
        assert (read_after(1), errors) == ([2], [])
        assert read_after(101) + read_after(101) == [3] * (not crashes)
        assert len(errors) == crashes
        assert reader.state() is (StreamState.PRODUCER_LOST if crashes else StreamState.ENDED)


def test_a_followed_solver_that_goes_back_causes_a_warning(tmp_path, caplog):
    files.write_pvd(tmp_path, {time: [plane(time)] for time in TIMES})
    now = [0.0]
    options = {"name": "a", "deadline_s": 1, "idle_s": 100, "clock": lambda: now[0]}
    with closing(
        VtkReader("vtk", tmp_path / "out.pvd", infer(tmp_path).layout, **options)
    ) as reader:
        for times, warns in ((TIMES, False), (TIMES[:2], True)):
            files.write_pvd(tmp_path, {time: [plane(time)] for time in times})
            now[0] += 1
            for iteration in readable_iterations(reader, []):
                iteration.release()
            assert ("the solver has gone back" in caplog.text) == warns


def test_the_files_of_ranks_are_not_taken_for_outputs(tmp_path):
    files.write_pvd(tmp_path, {time: [plane(time)] * 2 for time in TIMES}).unlink()
    with pytest.raises(ConfigError, match="give no order"):
        infer(tmp_path)


def test_a_glob_of_series_has_one_trajectory_for_each(tmp_path):
    (tmp_path / "run1").mkdir()
    files.write_pvd(tmp_path / "run1", {time: [plane(time)] for time in TIMES})
    shutil.copytree(tmp_path / "run1", tmp_path / "run2")
    frames = frames_of(tmp_path / "run*" / "out.pvd")
    assert_waves(frames, TIMES * 2)
    assert [frame.member.index for frame in frames] == [0] * 6 + [1] * 6


def test_without_pyvista_the_extra_is_named(tmp_path, monkeypatch):
    plane(0).save(tmp_path / "a.vtu")
    monkeypatch.setitem(sys.modules, "pyvista", None)
    with pytest.raises(ConfigError, match=r"requires the package pyvista.*\[vtk\]"):
        infer(tmp_path / "a.vtu")


@pytest.mark.parametrize("flag", [1, 8])  # a ghost, and a refined cell
@pytest.mark.parametrize("suffix", [".vti", ".vtu"])
def test_no_value_of_a_ghost_or_refined_cell_is_read(tmp_path, flag, suffix):
    is_own = np.arange(48) % 8 < 6
    for step in range(4):
        grid = pyvista.ImageData(dimensions=(9, 7, 1))
        grid.cell_data["u"] = np.where(is_own, np.arange(48.0) + step, -1)
        grid.cell_data["vtkGhostType"] = (flag * ~is_own).astype(np.uint8)
        grid = grid.cast_to_unstructured_grid() if suffix == ".vtu" else grid
        grid.save(tmp_path / f"out_{step}{suffix}")
    values = frames_of(tmp_path)[0].arrays["u" if suffix == ".vti" else "mesh/u"]
    np.testing.assert_array_equal(values[~np.isnan(values)], np.flatnonzero(is_own))


def test_flags_and_magnitudes_are_left_out(tmp_path):
    outputs = {time: [plane(time)] for time in TIMES}
    for (mesh,) in outputs.values():
        mesh["u Magnitude"], mesh["iblank"] = abs(mesh["u"]), np.sign(mesh["u"])
    layout = infer(files.write_pvd(tmp_path, outputs)).layout
    assert layout.points["mesh"].records.keys() == {"position", "u"}


def test_a_crash_of_the_library_is_an_error_and_other_files_stay_open(tmp_path):
    file = RemoteFile(files.write_pvd(tmp_path, {time: [plane(time)] for time in TIMES}))
    with pytest.raises(DataError, match=r"bad\.vtu cannot be read: VTK has crashed"):
        Remote("bad.vtu", "os:_exit", 134).ask("times")
    values = VtkStore(file, 1.0, graph_cache()).array("point_data/u")
    np.testing.assert_allclose(values.ravel(), plane(1.0)["u"])


def test_times_that_were_purged_before_they_were_read_are_counted(tmp_path):
    case = files.write_case(tmp_path)
    for time in (0, 1, 2):
        files.write_time(case, time)
    purged = PurgedTimes(case)
    assert purged.completed([0, 1, 2], after=0) == [1, 2]
    purged.require(2)
    assert purged.completed([0, 6, 7], after=2) == [3, 4, 5, 6, 7]
    with pytest.raises(DataError, match="purgeWrite"):
        purged.require(3)


@pytest.mark.parametrize(
    ("kept", "listings", "expected"),
    [
        (100, [[0], [0, 10, 20, 24]], [10, 20, 24]),
        (3, [[0, 10, 20], [0, 50, 60, 64]], [30, 40, 50, 60, 64]),
        (2, [[0, 10, 20], [0, 30, 31]], [30, 31]),
        (3, [[0, 1, 2], [0, 2, 12, 13]], [12, 13]),
        (1, [[0, 5], [0, 6], [0, 9]], [7, 8, 9]),
    ],
)
def test_an_uneven_interval_invents_no_purged_time(tmp_path, kept, listings, expected):
    case = files.write_case(tmp_path)
    (case / "system/controlDict").write_text(f"purgeWrite {kept};")
    purged, found = PurgedTimes(case), [-np.inf]
    for times in listings:
        found = purged.completed(times, after=found[-1])
    assert found == expected


def test_a_slip_patch_gets_a_warning(tmp_path, caplog):
    case = files.write_case(tmp_path)
    for file in [files.write_time(case, time) for time in (0, 1)]:
        file.write_text(file.read_text().replace("fixedValue; value uniform (1 0 0)", "slip"))
    frames_of(case)
    assert "normal component" in caplog.text


def test_a_scan_lists_the_times_of_outputs_that_it_skips(tmp_path):
    times = [0.25 * i for i in range(1, 8)]
    path = files.write_pvd(tmp_path, {time: [plane(time)] for time in times})
    listed = streams.describe(path, "vtk", infer(tmp_path).layout).outputs
    read = [(frame.iteration, frame.time_s) for frame in frames_of(path)]
    assert [(output.stamp.iteration, output.stamp.time_s) for output in listed] == read
