"""Series of array files are read in the order of their times, and followed without a loss."""

import os
import subprocess
import sys

import numpy as np
import pytest
import zarr

from tests.support.sources.array_files import heat, read_all, write_bp, write_cf, write_hdf5
from workflow.commands.suggestion.inventory import take_inventory
from workflow.data.types import StreamState
from workflow.errors import ConfigError
from workflow.streams.files.series import detect_engine
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.readers.arrays import ArrayFileReader

LAYOUT = {"time": "time", "fields": {"u": {"axes": ["time", "y", "x"]}}}
U = heat(12, (6, 8))


class Follower:
    """A reader with a timeout of 60 s on a virtual clock."""

    def __init__(self, path, layout=LAYOUT):
        self.now, self.values = 0.0, []
        options = {"name": "a", "deadline_s": 0, "idle_s": 60, "clock": lambda: self.now}
        self.reader = ArrayFileReader(detect_engine(path), path, SourceLayout(**layout), **options)

    def look(self, after_s, most=99):
        self.now += after_s
        while most and (arrival := self.reader.poll()) is not None:
            self.values.append(arrival.read(arrival.boxes, ["u"])[0].arrays["u"])
            arrival.release()
            most -= 1

    def finish(self):
        for _ in range(4):
            self.look(61)
        assert self.reader.state() is StreamState.ENDED
        return self.values


@pytest.mark.medium
@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("", "wrfout_d01_2000-01-31_18:00:00 wrfout_d01_2000-02-01_00:00:00"),
        ("", "t_-1.nc t_1e-05.nc t_0.25.nc t_0.5.nc t_1.nc"),
        ("", "t0.25.nc t0.5.nc t0.75.nc"),
        ("", "spinup.nc out_1.nc out_2.nc final.nc"),
        ("", "1999/dec.nc 2000/jan.nc 2000/feb.nc"),
        ("*/out.nc", "b/out.nc a/out.nc"),
        ("run[1]/out*", "run[1]/out.z run[1]/out.a"),
    ],
)
def test_names_do_not_matter(tmp_path, source, names):
    for n, name in enumerate(names.split()):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        write_cf(tmp_path / name, [n], U[n : n + 1])
    found = take_inventory(tmp_path / source)
    assert found.times_s == [3600 * n for n in range(len(names.split()))]
    assert found.iterations == list(range(len(found.times_s)))


def test_bp_files_are_ordered_by_their_times_too(tmp_path):
    for n, name in enumerate("cab"):
        write_bp(tmp_path / f"{name}.bp", [{"u": U[n], "time": n / 2}])
    assert take_inventory(tmp_path / "*.bp").times_s == [0, 0.5, 1]


def test_without_times_only_names_with_an_evident_order_are_accepted(tmp_path):
    layout = {"fields": {"u": {"array": "data", "axes": ["y", "x"]}}}
    for n, time in enumerate([0.25, 0.5, 1, 10.5]):
        np.save(tmp_path / f"u_{time}.npy", U[n])
    np.testing.assert_array_equal([f.arrays["u"] for f in read_all(tmp_path, layout)], U[:4])
    np.save(tmp_path / "v_1.npy", U[0])
    with pytest.raises(ConfigError, match="give no order"):
        read_all(tmp_path, layout)


@pytest.mark.parametrize(("names", "steps"), [("0 5 20", [0, 20]), ("0.5 1.0 1.5", [0, 2])])
def test_without_times_a_lost_file_leaves_a_gap(tmp_path, names, steps):
    files = [write_hdf5(tmp_path / f"u_{name}.h5", {"u": U[0]}) for name in names.split()]
    files[1].write_bytes(b"")
    frames = read_all(tmp_path / "u_*.h5", {"fields": {"u": {"axes": ["y", "x"]}}})
    assert [frame.iteration for frame in frames] == steps


@pytest.mark.parametrize(("shift", "cause"), [(0, "the same time"), (0.5, "the same period")])
def test_two_series_in_a_folder_are_not_mixed(tmp_path, shift, cause):
    for n in range(3):
        write_cf(tmp_path / f"his_{n}.nc", [n])
        write_cf(tmp_path / f"avg_{n}.nc", [n + shift])
    with pytest.raises(ConfigError, match=f"ambiguous.*avg.*his.*{cause}"):
        take_inventory(tmp_path)


@pytest.mark.parametrize("source", ["", "part_%T.nc"])
def test_files_that_are_not_read_are_named(tmp_path, caplog, source):
    write_cf(tmp_path / "part_0.nc", [])
    (tmp_path / "part_2.nc").touch()
    write_hdf5(tmp_path / "part_grid.nc", {"depth": U[0]})
    for n, name in enumerate(["part_1.nc", "part_3.nc", "part_4.nc.tmp"]):
        write_cf(tmp_path / name, [2 * n, 2 * n + 1])
    found = take_inventory(tmp_path / source)
    assert (found.times_s, found.unreadable) == ([0, 3600, 7200, 10800], [])
    for name in ("part_0.nc", "part_2.nc", "part_grid.nc", "part_4.nc.tmp"):
        assert name in caplog.text


@pytest.mark.parametrize(
    "names",
    [
        "a_1999-12-31_18 a_2000-01-01_00 a_2000-01-01_06 a_2000-01-02_00",
        "31Dec1999 01Jan2000 02Jan2000 01Feb2000",
        "t0.5 t1.0 t1.25 t2",
    ],
)
def test_new_files_join_a_followed_folder(tmp_path, names):
    first, *later = (tmp_path / f"{name}.nc" for name in names.split())
    write_cf(first, [0], U[:1])
    follower = Follower(tmp_path)
    write_cf(later[-1], [])  # created long before it is filled
    for n, path in enumerate(later, 1):
        follower.look(25)
        write_cf(path, [n], U[n : n + 1])
        follower.look(25)
        assert len(follower.values) == n
    np.testing.assert_array_equal(follower.finish(), U[:4])


@pytest.mark.parametrize("version", [2, 3])
def test_a_store_whose_chunks_change_does_not_end(tmp_path, version):
    path = tmp_path / "a.zarr"
    group = zarr.open_group(path, zarr_format=version)
    keys = {"name": "v2" if version == 2 else "default", "separator": "/"}
    u = group.create_array("u", data=-U[:6], chunks=(1, 6, 8), chunk_key_encoding=keys)
    follower, start_s = Follower(path, {"fields": LAYOUT["fields"]}), path.stat().st_mtime
    for n in range(6):
        follower.look(40)
        u[n] = U[n]
        os.utime(path / "u" / u.metadata.encode_chunk_key((n, 0, 0)), (0, start_s + follower.now))
    np.testing.assert_array_equal(follower.finish(), U[:6])


WRITER = """
import sys, h5py, numpy as np
with h5py.File(sys.argv[1], "w") as file:
    options = {"maxshape": (None, 32, 32), "chunks": (8, 32, 32), "compression": "gzip"}
    arrays = [file.create_dataset(name, (0, 32, 32), "f8", **options) for name in "uv"]
    for n, _ in enumerate(sys.stdin):
        for array in arrays:
            array.resize(n + 1, 0)
            array[n] = np.random.default_rng(n).random((32, 32))
        file.flush()
        print(flush=True)
"""


@pytest.mark.medium
def test_a_slow_reader_finds_compressed_chunks_that_have_moved(tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-c", WRITER, tmp_path / "a.h5"], **pipes) as writer:
        for n in range(40):
            writer.stdin.write(b"\n")
            writer.stdout.readline()
            if n == 0:
                follower = Follower(tmp_path / "a.h5", {"fields": LAYOUT["fields"]})
            follower.look(1, most=n % 2)
    expected = [np.random.default_rng(n).random((32, 32)) for n in range(40)]
    np.testing.assert_array_equal(follower.finish(), expected)
