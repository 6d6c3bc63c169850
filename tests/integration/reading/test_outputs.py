"""Outputs that were never written, written in part, or written twice."""

import logging
import os
import shutil
import time

import h5py
import numpy as np
import pytest
import zarr

import billow
from tests.integration.reading import config_of, waves
from workflow import streams
from workflow.errors import IterationSkipped
from workflow.streams.layouts.spec import SourceLayout

BOTH = SourceLayout(fields={name: {"axes": ["time", "x"]} for name in "uv"})
U = 3 + waves(40).astype(np.float32)


def open_reader(path, layout=BOTH, **options):
    engine = "zarr" if path.suffix == ".zarr" else "hdf5"
    return streams.open_reader(engine, path, name="s", layout=layout, **options)


def take(reader):
    """Return the frames that are there now, with None for each output that counts as lost."""
    frames = []
    while True:
        try:
            arrival = reader.poll()
        except IterationSkipped:
            frames.append(None)
            continue
        if arrival is None:
            return frames
        frames += arrival.read(arrival.boxes, ["u"])
        arrival.release()


def numbers_in(path):
    return [frame and frame.iteration for frame in take(open_reader(path, follow=False))]


def preallocate(path, steps_per_chunk, u_count, v_count, **options):
    chunks = steps_per_chunk and (steps_per_chunk, 16)
    is_zarr = path.suffix == ".zarr"
    root = zarr.open_group(path, mode="w") if is_zarr else h5py.File(path, "w")
    create = root.create_array if is_zarr else root.create_dataset
    for name, count in (("u", u_count), ("v", v_count)):
        create(name, shape=U.shape, dtype="f4", chunks=chunks, **options)[:count] = U[:count]
    return root


@pytest.mark.parametrize("steps_per_chunk", [1, 8])
@pytest.mark.parametrize("name", ["a.h5", "a.zarr"])
@pytest.mark.parametrize(("v_count", "last"), [(11, 10), (10, None)])
def test_the_room_for_later_outputs_is_not_read(tmp_path, name, steps_per_chunk, v_count, last):
    root = preallocate(tmp_path / name, steps_per_chunk, 11, v_count)
    getattr(root, "close", lambda: None)()
    assert numbers_in(tmp_path / name) == [*range(10), last]


def test_nor_is_the_room_of_a_store_with_many_chunks(tmp_path):
    root = zarr.open_group(tmp_path / "a.zarr", mode="w")
    for name in "uv":
        root.create_array(name, shape=(10**6, 32), dtype="f4", chunks=(1, 16))[:3] = U[:3]
    assert numbers_in(tmp_path / "a.zarr") == [0, 1, 2]


def test_nor_is_room_that_holds_a_fill_value_of_the_writer(tmp_path):
    preallocate(tmp_path / "a.h5", None, 5, 5, fillvalue=-1).close()
    assert numbers_in(tmp_path / "a.h5") == [*range(5)]


def test_an_output_that_an_hdf5_file_lacks_between_others_counts_as_lost(tmp_path):
    with preallocate(tmp_path / "a.h5", 1, 2, 2) as file:
        file["u"][3], file["v"][3] = U[3], U[3]
    assert numbers_in(tmp_path / "a.h5") == [0, 1, None, 3]


def test_outputs_of_zeros_before_others_in_a_zarr_store_are_read(tmp_path):
    root = preallocate(tmp_path / "a.zarr", 1, 40, 40)
    for name in "uv":
        root[name][0] = root[name][7] = 0
    assert numbers_in(tmp_path / "a.zarr") == [*range(40)]


@pytest.mark.parametrize(("cells", "last"), [(32, 5), (16, None)])
def test_the_last_output_of_an_unclosed_file_is_read_or_counted(tmp_path, cells, last):
    with h5py.File(tmp_path / "open.h5", "w") as file:
        for name in "uv":
            file.create_dataset(name, (6, 32), "f4", chunks=(1, 16))[:5] = U[:5]
            file[name][5, :cells] = U[5, :cells]
        file.flush()
        shutil.copy(tmp_path / "open.h5", tmp_path / "killed.h5")
    assert numbers_in(tmp_path / "killed.h5") == [*range(5), last]


def follow(reader, until):
    frames, deadline = [], time.monotonic() + 20
    while not (frames and frames[-1].iteration >= until):
        assert time.monotonic() < deadline
        frames += take(reader)
        time.sleep(0.02)
    return frames


def write_series(folder, steps, level, age_s=0):
    for step in steps:
        with h5py.File(folder / "new", "w") as file:  # the reader has the old one open
            file["time"], file["u"] = 0.5 * step, level + U[step]
        path = (folder / "new").replace(folder / f"out_{step:03}.h5")
        os.utime(path, (time.time() - age_s,) * 2)


ONE_EACH = SourceLayout(time="time", fields={"u": {"axes": ["x"]}})


def test_files_that_a_restart_replaces_come_again_under_their_numbers(tmp_path):
    write_series(tmp_path, range(6), 0, age_s=60)
    reader = open_reader(tmp_path / "out_%T.h5", ONE_EACH, idle_s=60)
    follow(reader, until=4)
    write_series(tmp_path, range(3, 8), 20)
    frames = follow(reader, until=6)
    assert [frame.iteration for frame in frames] == [3, 4, 5, 6]
    assert all(frame.arrays["u"].mean() > 20 for frame in frames)


def test_a_file_that_a_restart_has_not_yet_replaced_begins_a_new_window(tmp_path):
    write_series(tmp_path, range(6), 0, age_s=60)
    reader = open_reader(tmp_path / "out_%T.h5", ONE_EACH, idle_s=60)
    time.sleep(0.05)
    write_series(tmp_path, [1, 2], 20)
    frames = follow(reader, until=4)
    assert [frame.iteration for frame in frames if frame.follows_restart] == [3]


def test_outputs_that_a_restart_replaces_in_a_growing_file_come_again(tmp_path):
    def write(count):
        with h5py.File(tmp_path / "new", "w") as file:
            file["u"] = file["v"] = values[:count]
        (tmp_path / "new").replace(tmp_path / "a.h5")

    values = U.copy()
    write(6)
    reader = open_reader(tmp_path / "a.h5", idle_s=60)
    take(reader)
    write(7)
    follow(reader, until=5)
    values[3:] += 20
    write(9)
    time.sleep(0.3)
    take(reader)
    write(10)
    frames = follow(reader, until=8)
    assert [frame.iteration for frame in frames] == [3, 4, 5, 6, 7, 8]
    assert [frame.iteration for frame in frames if frame.follows_restart] == [3]


@pytest.mark.medium
@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_no_sample_joins_the_attempts_of_a_solver_that_repeats_outputs(tmp_path, caplog, inline):
    steps = [*range(22), *range(10, 40)]
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["time"] = 0.5 * np.array(steps)
        file["u"] = U[steps] + 20 * (np.arange(len(steps)) >= 22)[:, None]
    layout = {"time": "time", "fields": {"u": {"axes": ["time", "x"]}}}
    config = config_of({"contact": str(tmp_path / "a.h5"), "layout": layout}, records=["u"])
    with caplog.at_level(logging.WARNING):
        run = billow.run(config, "validation.every=1000", out=tmp_path / "run", inline=inline)
    assert run.summary["samples"] == 21 + 17
    assert "was repeated" in caplog.text
