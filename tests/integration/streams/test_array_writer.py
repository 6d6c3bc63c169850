"""`billow.Writer`, read back by Billow and by openPMD-api."""

import errno
import fcntl
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest

import billow
from workflow import streams
from workflow.data.types import ELECTRIC_FIELD, MAGNETIC_FIELD, MOMENTUM, StreamState
from workflow.streams.openpmd.units import as_unit
from workflow.system.processes import python_environment


def read(path):
    reader = streams.open_reader(path.suffix[1:], path, name="test")
    frames = []
    while reader.state() in (StreamState.RUNNING, StreamState.STALLED):
        if (arrival := reader.poll()) is not None:
            frames += arrival.read(arrival.boxes, arrival.offers())
            arrival.release()
    reader.close()
    return frames, reader.state()


@pytest.mark.parametrize("shape", [(1,), (5,), (4, 6), (3, 4, 5)])
def test_reused_and_strided_arrays_keep_their_values(tmp_path, shape):
    start = np.random.default_rng(0).random(shape)
    u = np.array(start, order="F")
    with billow.Writer(tmp_path / "a.bp5") as writer:
        for step in range(3):
            writer.write(step, {"u": u, "v": (u[::-1], -u), "w": np.stack([u, -u]).astype(">f8")})
            u *= 2
    frames, state = read(tmp_path / "a.bp5")
    assert (len(frames), state) == (3, StreamState.ENDED)
    for step, frame in enumerate(frames):
        u = start * 2**step
        expected = {"u": u, "v/x": u[::-1], "v/y": -u, "w/x": u, "w/y": -u}
        np.testing.assert_equal(dict(frame.arrays), expected)


def test_metadata_and_particles(tmp_path, caplog):
    path, x = tmp_path / "a.bp5", np.random.default_rng(0).random((7, 2))
    units = {"E": "V/m", "e/momentum": 2.0}
    electrons = {"e": {"position": x, "momentum": -x, "mass": 3.0}}
    with billow.Writer(path, spacing=(0.5, 2), origin=(-1, 0), dt=0.1, units=units) as writer:
        fields = {"E": np.ones((2, 4, 6))}
        writer.write(0, fields, time=7.0, particles=electrons, parameters={"a": np.float32(2)})
        writer.write(5, particles=electrons)
    (first, second), _ = read(path)
    assert not caplog.records
    assert (first.time_s, second.time_s) == (7.0, 0.5)
    assert (first.parameters, second.parameters) == ({"a": 2.0}, {})
    assert first.box.bounds_m == {"x": (0, 12), "y": (-1, 1)}
    assert first.units["E/y"].dimension == ELECTRIC_FIELD
    assert as_unit("T").dimension == MAGNETIC_FIELD
    assert first.units["e/momentum/x"] == billow.Unit(si=2, dimension=MOMENTUM, weighting_power=1)
    for frame in (first, second):
        np.testing.assert_equal(frame.arrays["e/position/y"], x[:, 1])
        assert frame.arrays["e/mass"].tolist() == [3.0] * 7
    check = f"""
import openpmd_api as io
series = io.Series({str(path)!r}, io.Access.read_linear)
for it in series.read_iterations():
    assert it.meshes["E"].grid_spacing == [0.5, 2] and it.meshes["E"].axis_labels == ["y", "x"]
    y = it.particles["e"]["position"]["y"].load_chunk()
    series.flush()
    break
assert y.tolist() == {x[:, 1].tolist()}
"""
    subprocess.run([sys.executable, "-c", check], check=True)


@pytest.mark.parametrize(
    ("step", "fields", "message"),
    [
        (0, {"u": np.ones(4)}, "must increase"),
        (0.5, {"u": np.ones(4)}, "must be an integer"),
        (1, np.ones(4), "must be a dict"),
        (1, {}, "neither fields nor particles"),
        (1, {"u": 1.0}, "as parameters"),
        (1, {"u": np.ones(4), "v": (np.ones(4), np.ones(5))}, "must have one shape"),
        (1, {"u": np.ones(4), "v": np.ones((4, 4, 4, 4))}, "more than 3 axes"),
        (1, {"u": np.ones(4, int)}, "must not change"),
        (1, {"u": ["a"]}, "cannot be written"),
    ],
)
def test_a_refused_step_leaves_the_file_usable(tmp_path, step, fields, message):
    with billow.Writer(tmp_path / "a.bp5") as writer:
        writer.write(0, {"u": np.ones(4)})
        with pytest.raises(billow.DataError, match=message):
            writer.write(step, fields)
        writer.write(1, {"u": np.ones(4)})
    assert [frame.iteration for frame in read(tmp_path / "a.bp5")[0]] == [0, 1]


@pytest.mark.medium
def test_a_stream_has_the_metadata_of_a_file_when_its_records_change(tmp_path):
    script = """
import sys, billow, numpy as np
u, x = np.ones((4, 6)), np.full((3, 2), 0.5)
with billow.Writer(sys.argv[1], spacing=(0.5, 2), units={"E": "V/m", "u": 3.0}) as writer:
    for step in range(12):
        fields = {"u": u * step} | ({"E": (u, -u)} if step // 3 == 1 else {})
        particles = {"e": {"position": x}} if step in (7, 8) else None
        writer.write(step, fields, particles=particles, parameters={"a": step // 2})
"""
    options = {"cwd": tmp_path, "env": python_environment()}
    subprocess.run([sys.executable, "-c", script, "a.bp5"], check=True, **options)
    with subprocess.Popen([sys.executable, "-c", script, "a.sst"], **options):
        streamed, _ = read(tmp_path / "a.sst")
    stored, _ = read(tmp_path / "a.bp5")
    assert [frame.parameters["a"] for frame in streamed] == [step // 2 for step in range(12)]
    assert streamed[4].units["E/x"].dimension == ELECTRIC_FIELD
    assert {frame.units["u"].si for frame in streamed} == {3.0}
    for live, saved in zip(streamed, stored, strict=True):
        np.testing.assert_equal(dict(live.arrays), dict(saved.arrays))
        assert (live.units, live.time_s) == (saved.units, saved.time_s)
        assert live.box.bounds_m == saved.box.bounds_m


@pytest.mark.medium
@pytest.mark.parametrize("module", ["writers.bursting", "readers.adios"])
def test_the_helpers_of_a_stream_load_no_needless_library(module):
    script = f"import sys, workflow.streams.{module}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert "adios2" in loaded
    assert not {"pydantic", "numpy.random"}.intersection(loaded)


@pytest.mark.medium
@pytest.mark.parametrize(("name", "fails"), [("a.sst", False), ("a.sst", True), ("a.bp5", True)])
def test_all_steps_arrive_and_an_exception_is_no_normal_end(tmp_path, name, fails):
    script = f"""
import sys, billow, numpy as np
u = np.zeros((600, 600))
with billow.Writer({name!r}) as writer:
    for step in range(6):
        writer.write(step, {{"u": u}})
        u += 1
    assert not {fails}
assert not {{"torch", "ray"}} & set(sys.modules)
"""
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, cwd=tmp_path, env=python_environment()) as process:
        if name == "a.bp5":
            process.wait()
        frames, state = read(tmp_path / name)
    assert process.returncode == fails
    assert [frame.arrays["u"].mean() for frame in frames] == list(range(6))
    assert state is (StreamState.PRODUCER_LOST if fails else StreamState.ENDED)


@pytest.mark.parametrize("code", [0, errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_a_second_writer_of_a_file_is_refused_and_changes_nothing(tmp_path, monkeypatch, code):
    def unsupported(*_):
        raise OSError(code, "no locks on this file system")

    if code:
        monkeypatch.setattr(fcntl, "flock", unsupported)
    path = tmp_path / "a.bp5"
    for value in (1.0, 2.0):  # a closed file is replaced
        with billow.Writer(path) as writer:
            writer.write(0, {"u": np.full(4, value)})
            with pytest.raises(billow.StreamError, match="already has a running writer"):
                billow.Writer(path)
            writer.write(1, {"u": np.full(4, value)})
        frames, state = read(path)
        assert ([f.arrays["u"].mean() for f in frames], state) == ([value] * 2, StreamState.ENDED)
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.slow
def test_one_of_several_ranks_gets_a_file_until_it_is_killed(tmp_path):
    path = tmp_path / "a.bp5"
    rank = """
import sys, billow
try:
    writer = billow.Writer(sys.argv[1])
    print("writing", flush=True)
except billow.StreamError:
    print("refused", flush=True)
input()
"""
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": python_environment()}
    with ExitStack() as stack:
        command = [sys.executable, "-c", rank, path]
        ranks = [stack.enter_context(subprocess.Popen(command, **options)) for _ in range(3)]
        answers = sorted(process.stdout.readline().strip() for process in ranks)
        for process in ranks:
            process.kill()
    assert answers == [b"refused", b"refused", b"writing"]
    billow.Writer(path).close()


@pytest.mark.medium
def test_a_writer_takes_the_units_of_files(tmp_path):
    factors = {"km/s": 1e3, "eV": 1.602176634e-19, "hPa": 100, "g/cm^3": 1e3, "m s-1": 1, "%": 0.01}
    factors |= dict.fromkeys(["kg m/s^2", "W/m/K", "1/s", "1", "C", "N*m", "mol/m**3", "cd"], 1)
    units = {f"u{i}": text for i, text in enumerate([*factors, "degC"])}
    with billow.Writer(tmp_path / "a.bp5", units=units) as writer:
        writer.write(0, dict.fromkeys(units, np.ones(4)))
    (frame,), _ = read(tmp_path / "a.bp5")
    found = {text: frame.units[name] for name, text in units.items()}
    assert {text: found[text].si for text in factors} == factors
    assert found["eV"].dimension == found["N*m"].dimension == (2, 1, -2, 0, 0, 0, 0)
    assert found["C"].dimension == (0, 0, 1, 1, 0, 0, 0)
    assert found["degC"] == billow.Unit(si=1, label="degC")
    for text in ("W/m K", "9**9**9", "nonsense"):
        with pytest.raises(billow.BillowError, match="The unit"):
            as_unit(text)
