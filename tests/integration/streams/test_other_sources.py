"""Output of other programs is read in full, or what is left out is named."""

import json
import os
import subprocess
import sys
from contextlib import closing
from dataclasses import replace

import adios2
import h5py
import numpy as np
import openpmd_api as io
import pytest

from producers.recording import Recording
from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import Hosting, StreamState, Unit
from workflow.driver.source.recorder import record
from workflow.errors import ConfigError, DataError, IterationSkipped, StreamError, StreamTimeout
from workflow.streams.files.queue import unfinished_reason
from workflow.streams.files.series import detect_contact_engine, detect_engine
from workflow.streams.readers.adios import AdiosReader
from workflow.streams.readers.hdf5 import ApiReader

VALUES = np.arange(400.0)
BLOSC = {"dataset": {"operators": [{"type": "blosc"}]}}
FLATTEN = {"engine": {"parameters": {"FlattenSteps": "on"}, "preferred_flush_target": "new_step"}}
NO_READERS = {"RendezvousReaderCount": "0"}


def fill(series, number):
    """Write an iteration in two flushes and leave it open."""
    iteration = series.write_iterations()[number]
    e = iteration.particles["e"]
    e["momentum"].unit_dimension = {
        io.Unit_Dimension.L: 1,
        io.Unit_Dimension.M: 1,
        io.Unit_Dimension.T: -1,
    }
    e["mass"].unit_dimension = {io.Unit_Dimension.M: 1}
    for name in ("mass", "weighting"):
        e[name].reset_dataset(io.Dataset(VALUES.dtype, [400]))
        e[name].make_constant(1.0)
    for start in (0, 200):
        for axis in "xyz":
            e["momentum"][axis].reset_dataset(io.Dataset(VALUES.dtype, [400]))
            e["momentum"][axis].store_chunk(VALUES[start : start + 200] + number, [start], [200])
        series.flush()
    return iteration


def write(path, numbers=(0, 10, 20), **options):
    series = io.Series(str(path), io.Access.create, json.dumps(options))
    for number in numbers:
        fill(series, number).close()
    series.close()
    return path


def drain(reader):
    """Return the available iterations, with their boxes concatenated, and the errors."""
    found, errors = {}, []
    while True:
        try:
            if (arrival := reader.poll()) is None:
                return found, errors
        except IterationSkipped as e:
            errors.append(str(e))
            continue
        frames = arrival.read(arrival.boxes, arrival.offers())
        found[arrival.iteration] = {
            name: np.concatenate([np.atleast_1d(f.arrays[name]) for f in frames])
            for name in frames[0].arrays
        }
        arrival.release()


def read(path):
    with closing(streams.open_reader(detect_engine(path), path, name="s")) as reader:
        result = drain(reader)
        assert reader.state() is StreamState.ENDED
    return result


def recorded(path):
    record(path, path.parent / "copy.zarr", records=None, wait_s=0.0, plain=True)
    return read(path.parent / "copy.zarr")[0]


def assert_iterations(found, numbers):
    assert list(found) == list(numbers)
    for number, arrays in found.items():
        np.testing.assert_array_equal(arrays["e/momentum/z"], VALUES + number)
        np.testing.assert_array_equal(arrays["e/mass"], np.ones(400), strict=True)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("s.bp5", {"adios2": BLOSC, "iteration_encoding": "variable_based"}),
        ("s_%T.bp4", {"adios2": BLOSC}),
        ("s.bp4", {"adios2": BLOSC, "iteration_encoding": "group_based"}),
        ("s_%T.bp5", {"adios2": FLATTEN}),
        ("s_%T.bp5", {"adios2": FLATTEN | BLOSC, "rank_table": "posix_hostname"}),
    ],
)
def test_compressed_and_flattened_files_are_read(tmp_path, name, options):
    assert_iterations(read(write(tmp_path / name, **options))[0], [0, 10, 20])


def test_unusual_hdf5_records_are_recorded_or_named(tmp_path, caplog):
    path, types = write(tmp_path / "s.h5", [0]), ("?", "f2", "c8", ">f4")
    with h5py.File(path, "a") as file:
        e = file["data/0/particles/e"]
        e["mass"].attrs["shape"] = np.array([1], np.uint64)  # as FBPIC writes it
        del e["weighting"].attrs["shape"]  # as openPMD 2.0 allows
        e["label"], file["data/0/extra"] = np.full(400, b"a"), VALUES
        for i, dtype in enumerate(types):
            e[f"r{i}"] = VALUES.astype(dtype)
    found = recorded(path)
    assert_iterations(found, [0])
    assert found[0]["e/weighting"].sum() == 400
    for i, dtype in enumerate(types):
        np.testing.assert_array_equal(found[0][f"e/r{i}"], VALUES.astype(dtype))
    assert "e/label" in caplog.text
    assert "extra is not" in caplog.text


def test_what_openpmd_api_leaves_out_is_named(tmp_path, caplog):
    path = write(tmp_path / "s.json")
    tree = json.loads(path.read_text())
    del tree["data"]["10"]["attributes"]["dt"]
    del tree["data"]["20"]["particles"]["e"]["weighting"]["attributes"]["unitDimension"]
    path.write_text(json.dumps(tree))
    info = streams.describe(path)
    assert (info.iterations, len(info.skipped), info.occasional) == ((0, 20), 1, ("e/weighting",))
    assert "weighting" in caplog.text


@pytest.mark.parametrize("engine", ["bp5", "zarr"])
def test_every_numeric_type_can_be_written(tmp_path, engine):
    def put(dtype):
        arrays = {"e/mark": VALUES.astype(dtype)}
        frame = replace(kit.frames(10)[0], arrays=arrays, units={"e/mark": Unit(si=1.0)})
        with streams.open_writer(engine, tmp_path / dtype, kit.series()) as writer:
            writer.put([frame])
        return tmp_path / dtype

    for dtype in ("bool", "float16", "complex64", ">f8", "longlong"):
        np.testing.assert_array_equal(read(put(dtype))[0][10]["e/mark"], VALUES.astype(dtype))
    with pytest.raises(DataError, match=r"e/mark.*object"):
        put("object")


@pytest.mark.parametrize("level", ["", "12", "0"])
def test_a_compression_level_is_one_digit(tmp_path, level):
    with pytest.raises(ConfigError, match="level"):
        streams.open_writer("zarr", tmp_path / "a", kit.series(), parameters={"level": level})


@pytest.mark.parametrize("ending", ["bp5", "bp4", "h5"])
def test_a_cut_file_costs_only_its_iteration(tmp_path, ending):
    path = write(tmp_path / f"s_%T.{ending}", range(5))
    for number, part in ((0, "md.idx"), (2, "md.0"), (4, "data.0")):
        file = tmp_path / f"s_{number}.{ending}"
        file = file / part if file.is_dir() else file
        os.truncate(file, file.stat().st_size // 2)
    found, errors = read(path)
    assert_iterations(found, [1, 3])
    assert all(f"s_{n}." in error for n, error in zip((0, 2, 4), errors, strict=True))


def test_a_pmd_file_or_a_folder_stands_for_its_series(tmp_path):
    pattern = write(tmp_path / "out" / "s_%05T.bp4")
    (pmd := tmp_path / "out" / "paraview.pmd").write_text("s_%05T.%E\n")
    (tmp_path / "settings.json").write_text("{}")
    for path in (pmd, tmp_path, pattern.with_suffix("")):
        assert detect_contact_engine(str(path)) == "bp5"
        assert_iterations(read(path)[0], [0, 10, 20])
    pmd.write_text("")
    with pytest.raises(ConfigError, match=r"paraview\.pmd"):
        detect_engine(pmd)


@pytest.mark.parametrize(
    "names",
    [
        "a_1.h5 b_2.h5",
        "a_1.h5 a_2.bp5",
        "a_1.h5 a_01.h5",
        "r1_10.h5 r1_20.h5 r2_30.h5",
        "a.h5 a.sst",
    ],
)
def test_an_ambiguous_folder_is_refused(tmp_path, names):
    for name in names.split():
        (tmp_path / name).touch()
    with pytest.raises(ConfigError, match="ambiguous"):
        streams.describe(tmp_path)


@pytest.mark.parametrize("ending", ["bp5", "bp4", "h5"])
def test_a_growing_series_is_followed_until_it_is_idle(tmp_path, ending):
    path, now, found = tmp_path / f"s_%T.{ending}", [0.0], {}
    series = io.Series(str(path), io.Access.create)
    iteration = fill(series, 0)
    options = {"name": "s", "deadline_s": 0.0, "idle_s": 100.0, "clock": lambda: now[0]}
    hdf5 = ending == "h5"
    reader = (
        ApiReader("hdf5", path, **options)
        if hdf5
        else AdiosReader("BP", path, parameters={}, **options)
    )

    def after(seconds):
        now[0] += seconds
        new, errors = drain(reader)
        assert not errors
        found.update(new)
        return len(found)

    for number in range(3):
        iteration = fill(series, number) if number else iteration
        assert "not closed" in unfinished_reason(path, detect_engine(path))
        assert after(60) == number
        iteration.close()
        assert after(20) == number + (not hdf5)  # an HDF5 file might be reopened
    series.close()
    assert reader.state() is not StreamState.ENDED
    after(101)
    assert_iterations(found, range(3))
    assert reader.state() is StreamState.ENDED
    reader.close()
    for file in tmp_path.rglob("*"):
        os.utime(file, (1000, 1000))
    assert not unfinished_reason(path, detect_engine(path))


def test_a_pattern_without_files_is_waited_for(tmp_path, monkeypatch):
    path = tmp_path / "later" / "s_%T.bp5"
    with pytest.raises(StreamTimeout):
        streams.open_reader("bp5", path, name="s", deadline_s=0.0)
    monkeypatch.setattr("time.sleep", lambda _: write(path))
    assert_iterations(read(path)[0], [0, 10, 20])


@pytest.mark.parametrize("distributed", [False, True])
def test_plain_variables_become_records(tmp_path, caplog, distributed):
    path, grid = tmp_path / "out.bp", VALUES.reshape(16, 25)
    with adios2.Stream(str(path), "w") as stream:
        for step in range(3):
            stream.begin_step()
            for row in (0, 8):
                stream.write("fluid/U", grid[row : row + 8] + step, [16, 25], [row, 0], [8, 25])
                if distributed:
                    stream.write("x", VALUES[row : row + 8].copy(), [16], [row], [8])
            stream.write("step", 40 * step)
            stream.write("remark", "text")
            stream.end_step()
    for found in (read(path)[0], recorded(path)):
        assert list(found) == [0, 1, 2]
        np.testing.assert_array_equal(found[2]["fluid_U"], grid + 2)
        assert found[2]["step"].tolist() == [80] * (1 if distributed else 2)
        if distributed:
            np.testing.assert_array_equal(found[2]["x"], VALUES[:16])
    assert "remark" in caplog.text


def test_a_second_writer_is_refused_while_the_first_runs(tmp_path):
    def open_writer():
        return streams.open_writer("sst", tmp_path / "x.sst", kit.series(), parameters=NO_READERS)

    with open_writer():
        contact = (tmp_path / "x.sst").read_bytes()
        with pytest.raises(StreamError, match="already has a running writer"):
            open_writer()
        (tmp_path / "x.writer").unlink()  # as if it were another program
        with pytest.raises(StreamError, match="port"):
            open_writer()
        assert (tmp_path / "x.sst").read_bytes() == contact
    open_writer().close()


@pytest.mark.slow
def test_one_stream_per_iteration_is_refused_with_the_option_to_set(tmp_path):
    with pytest.raises(ConfigError, match="openpmd_encoding"):
        streams.open_reader("sst", tmp_path / "s_%T.sst", name="s")
    options = {
        "adios2": {"engine": {"parameters": {"DataTransport": "WAN", "NetworkInterface": "lo"}}}
    }
    code = (
        "import sys, openpmd_api as io; s = io.Series('s_%T.sst', io.Access.create, sys.argv[1]);"
        "s.write_iterations()[0].close(); s.close()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, json.dumps(options)], cwd=tmp_path
    ) as writer:
        try:
            reader = streams.open_reader("sst", tmp_path / "s_0.sst", name="s", apart=True)
            with closing(reader), pytest.raises(ConfigError, match="openpmd_encoding"):
                kit.collect(reader)
        finally:
            writer.kill()


@pytest.mark.slow
@pytest.mark.parametrize(("follow", "readers"), [(False, 2), (True, 1)])
def test_a_run_names_and_counts_unusable_files(run_small, tmp_path, caplog, follow, readers):
    path = write(tmp_path / "s_%T.bp5", range(14))
    for number in (*range(6), 13):
        os.truncate(tmp_path / f"s_{number}.bp5" / "data.0", 100)
    chain = [
        {"use": "transforms.subsample:Subsample", "species": "e", "particles": 16},
        {"use": "transforms.phase_space:PhaseSpace", "change": "never"},
    ]
    config = {
        "name": "cut",
        "seed": 1,
        "source": {"contact": str(path), "follow": follow, "idle_timeout_s": 0.05},
        "transforms": {"count": readers, "chain": chain},
        "learners": {
            "count": 1,
            "model": {"use": "learners.autoencoder:PointCloudVAE", "points": 16, "features": 3},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.003},
        },
    }
    done = run_small(inline=True, text=json.dumps(config))
    assert done.summary["status"] == "ended", done.explain()
    assert done.summary["ledger_closed"]
    producer = Recording(path=str(path))
    assert done.summary["ledger"]["lost"] == 7 * producer.boxes()
    assert sum(message.startswith("Skipping an output") for message in caplog.messages) == 7
    replayed = [frames[0].iteration for frames in producer.iterations(0, hosting=Hosting.INLINE)]
    assert replayed == list(range(6, 13))


def test_variable_based_bp4_is_refused_as_it_has_only_the_last_time(tmp_path):
    path = write(tmp_path / "s.bp4", iteration_encoding="variable_based")
    with pytest.raises(ConfigError, match="variable-based BP4"):
        read(path)
