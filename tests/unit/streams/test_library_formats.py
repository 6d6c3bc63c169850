"""GRIB, other plug-ins of xarray and .pt files are read; what nothing reads is named truthfully."""

import h5py
import numpy as np
import pytest
import torch
import xarray

from tests.support.sources.array_files import heat, read_all, write_cf, write_hdf5
from workflow.commands.suggestion.inventory import take_inventory
from workflow.errors import ConfigError, DataError
from workflow.streams.files import libraries
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import resolve_source

pytestmark = pytest.mark.medium
FIELDS = heat(12, (6, 8))


def frames_of(path, axes=None):
    return read_all(path, take_inventory(path, axes).inferred.layout.model_dump())


class TextEngine(xarray.backends.BackendEntrypoint):
    """Stands in for a plug-in such as sdf-xarray. A file has the index of its output."""

    open_dataset_parameters = ("file", "drop_variables")

    def guess_can_open(self, file):
        return file.endswith(".sdf")

    def open_dataset(self, file, *, drop_variables=None):
        with open(file) as opened:
            index = int(opened.read())
        return xarray.Dataset({"Ex": (("y", "x"), FIELDS[index])}, attrs={"time": 0.5 * index})


def test_any_installed_engine_of_xarray_is_used(tmp_path, monkeypatch):
    for index in range(4):
        (tmp_path / f"{index:04}.sdf").write_text(f"{index:100}")
    with pytest.raises(ConfigError, match=r"unknown format, such as 0000\.sdf.*generator"):
        take_inventory(tmp_path)
    with pytest.raises(ConfigError, match=r"unknown format.*generator"):
        take_inventory(tmp_path / "0000.sdf")
    monkeypatch.setattr(libraries, "_has_plugins", lambda: True)
    for module in (xarray.backends, xarray.backends.plugins):
        monkeypatch.setattr(module, "list_engines", lambda: {"text": TextEngine()})
    frames = frames_of(tmp_path)
    np.testing.assert_array_equal([frame.arrays["Ex"] for frame in frames], FIELDS[:4])
    assert [frame.time_s for frame in frames] == [0, 0.5, 1, 1.5]


def test_pairs_of_tensors_are_offered_as_a_steady_problem(tmp_path):
    file = tmp_path / "darcy_16.pt"
    torch.save({"x": torch.tensor(-FIELDS), "y": torch.tensor(FIELDS)}, file)
    with pytest.raises(ConfigError, match="--axes trajectory,y,x"):
        take_inventory(tmp_path)
    axes = ["trajectory", "y", "x"]
    fields = take_inventory(file, axes).inferred.layout.fields
    assert {name: spec.static for name, spec in fields.items()} == {"x": True, "y": False}
    np.testing.assert_array_equal([frame.arrays["y"] for frame in frames_of(file, axes)], FIELDS)


def test_a_tensor_file_with_other_objects_is_refused(tmp_path):
    torch.save({"u": torch.ones(4, 8), "model": torch.nn.Linear(1, 1)}, tmp_path / "a.pt")
    with pytest.raises(DataError, match="objects other than tensors"):
        take_inventory(tmp_path / "a.pt")


def test_our_own_formats_take_precedence_in_a_folder(tmp_path):
    torch.save(torch.ones(3), tmp_path / "model.pt")
    (tmp_path / "mesh.vtu").write_text("<VTKFile")
    write_cf(tmp_path / "a.nc", [0.0])
    assert resolve_source(tmp_path) == tmp_path / "a.nc"


def test_series_in_deep_folders_are_named(tmp_path):
    folder = tmp_path / "MS" / "FLD" / "e2"
    folder.mkdir(parents=True)
    write_hdf5(folder / "e2-000001.h5", {"e2": FIELDS[0]})
    with pytest.raises(ConfigError, match=r"deeper folders.*MS/FLD/e2"):
        take_inventory(tmp_path)


def test_a_folder_of_files_named_by_padded_times_is_one_series(tmp_path):
    write_hdf5(tmp_path / "state_t000.125.h5", {"u": FIELDS[0]})
    pattern = resolve_source(tmp_path)
    later = write_hdf5(tmp_path / "state_t001.000.h5", {"u": FIELDS[1]})
    assert existing_files(pattern, "hdf5")[1:] == [later]


@pytest.mark.parametrize("names", [("geometry", "topology"), ("data0", "data1")])
@pytest.mark.parametrize("axes", [None, ["time", "x"]])
def test_the_hdf5_file_of_an_xdmf_mesh_is_no_grid(tmp_path, names, axes):
    arrays = {names[0]: np.zeros((1, 48, 3)), names[1]: np.arange(50)[None]}
    write_hdf5(tmp_path / "a.h5", arrays | {"u": FIELDS.reshape(12, 48), "time": np.arange(12.0)})
    item = f"<DataItem>a.h5:/{names[1]}</DataItem>"
    (tmp_path / "a.xdmf").write_text(f'<Xdmf><Topology Dimensions="50" Type="Mixed">{item}')
    with pytest.raises(ConfigError, match=r"unstructured mesh.*Mixed"):
        take_inventory(tmp_path / "a.h5", axes)


def test_positions_in_time_are_particles(tmp_path):
    tracks = np.random.default_rng(0).random((2, 20, 3, 3))
    write_hdf5(tmp_path / "a.h5", {f"{i:05}/position": own for i, own in enumerate(tracks)})
    found = [frame.arrays["particles/position/y"] for frame in frames_of(tmp_path / "a.h5")]
    np.testing.assert_array_equal(found, tracks[..., 1].reshape(40, 3))


@pytest.mark.parametrize("meshes_path", ["", "."])
def test_the_fields_of_smilei_lie_directly_in_the_iteration(tmp_path, meshes_path):
    root = {"openPMD": "1.0.0", "basePath": "/data/%T/", "meshesPath": meshes_path}
    root |= {"iterationEncoding": "groupBased", "iterationFormat": "/data/%T/"}
    with h5py.File(tmp_path / "Fields.h5", "w") as file:
        file.attrs.update({key: np.bytes_(text) for key, text in root.items()})
        field = file.create_dataset("data/0000000010/Ey", data=FIELDS[0])
        field.attrs.update(axisLabels=np.array([b"x", b"y"]), gridSpacing=[0.5, 0.25, 0.0])
        field.parent.attrs.update(time=1.0, dt=0.1, timeUnitSI=1.0)
    (frame,) = read_all(tmp_path / "Fields.h5", {"fields": {"unused": {"axes": ["x"]}}})
    np.testing.assert_array_equal(frame.arrays["Ey"], FIELDS[0].T)
    assert frame.box.domain.spacing_m == (0.5, 0.25)


def test_a_file_that_this_process_has_open_is_read(tmp_path):
    with h5py.File(write_hdf5(tmp_path / "a.h5", {"u": FIELDS, "time": np.arange(12.0)})):
        assert len(frames_of(tmp_path / "a.h5")) == 12


@pytest.mark.parametrize(
    ("unit", "times"),
    [
        ("day as %Y%m%d.%f", [20000228.5, 20000229.5, 20000301.5]),
        ("days after 2000-1-1", [1, 2, 3]),
    ],
)
def test_other_spellings_of_dates(tmp_path, unit, times):
    frames = frames_of(write_cf(tmp_path / "a.nc", np.array(times, float), since=unit))
    assert np.diff([frame.time_s for frame in frames]).tolist() == [86400] * 2


@pytest.mark.parametrize("kind", ["shared", "cyclic"])
def test_a_tensor_file_that_unfolds_without_bounds_is_refused(tmp_path, kind):
    content = [torch.ones(3)]
    for _ in range(50):
        content = [content, content] if kind == "shared" else content
    content += [content] * (kind == "cyclic")
    torch.save(content, tmp_path / "data.pt")
    with pytest.raises(DataError, match="nested too deeply, or shared too often"):
        frames_of(tmp_path / "data.pt")


@pytest.mark.parametrize(
    ("name", "content", "what"),
    [
        ("wing.cgns", b"\xc0\xa8\xa3\xa9ADF Database Version B02012>", "ADF format.*cgnsconvert"),
        ("wing.cas", b'(0 "fluent19.2.0")', "Fluent"),
        ("wing.dat", b'\n(0 "fluent19.2.0")', "Fluent"),
        ("wing.dat.h5", {"results/1/phase-1/cells/SV_P/1": np.ones(99)}, "Fluent"),
        ("wing.cas.h5", {"meshes/1/nodes/coords/1": np.ones((99, 3))}, "Fluent"),
    ],
)
def test_files_of_other_flow_solvers_are_named(tmp_path, name, content, what):
    if isinstance(content, bytes):
        (tmp_path / name).write_bytes(content)
    else:
        write_hdf5(tmp_path / name, content)
    for path in (tmp_path / name, tmp_path):
        with pytest.raises(ConfigError, match=what):
            frames_of(path)
