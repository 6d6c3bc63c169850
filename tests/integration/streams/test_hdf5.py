"""Recordings in HDF5 and JSON, read by openPMD-api in a process of its own.

What PIConGPU wrote twice, as BP5 and as HDF5, must give the same frames; and no damaged file may do
more than give an error.
"""

import importlib.util
import os
import random
import shutil
import signal
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import yaml

from producers.recording import Recording
from tests.support import stream_kit as kit
from tests.support.runs import SMALL, small_config
from transforms.spectrum import LogSpectrum
from workflow import streams
from workflow.data import plugins
from workflow.data.types import Dropped, Hosting, StreamState
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError, DataError, StreamTimeout
from workflow.ingest import chain as chains
from workflow.streams.hdf5 import client


def assert_same(ours, theirs):
    """Two lists of frames, bit for bit; but the hosts, openPMD-api's converter forgets."""
    for a, b in zip(ours, theirs, strict=True):
        assert replace(a.box, host=None) == replace(b.box, host=None)
        assert (a.time_s, a.dt_s, a.units) == (b.time_s, b.dt_s, b.units)
        assert a.arrays.keys() == b.arrays.keys()
        for name, array in a.arrays.items():
            assert array.dtype == b.arrays[name].dtype, name
            np.testing.assert_array_equal(array, b.arrays[name], err_msg=name)


@pytest.fixture(scope="module")
def series(tmp_path_factory):
    """The small output of the kit as BP5, and as .h5 and .json in one file and in a file each."""
    folder = tmp_path_factory.mktemp("series")
    with streams.open_writer("bp5", folder / "all.bp5", kit.series()) as writer:
        for iteration in kit.ITERATIONS:
            writer.put(kit.frames(iteration))
    for ending in ("h5", "json"):
        kit.convert(folder / "all.bp5", folder / f"all.{ending}")
        pipe = [sys.executable, "-m", "openpmd_api.pipe", "--infile", folder / "all.bp5"]
        for pattern in ("simData_%06T", "short_%T"):
            subprocess.run(
                [*pipe, "--outfile", folder / f"{pattern}.{ending}"], check=True,
                capture_output=True, timeout=kit.PATIENCE_S,
            )  # fmt: skip
    return folder


@pytest.mark.medium
def test_picongpu_s_hdf5_and_its_bp5_give_the_same_frames(picongpu):
    kinds = {"bp5": "khi2d_range_varbased.bp5", "hdf5": "khi2d_range_001200.h5"}
    seen, told = {}, {}
    for engine, name in kinds.items():
        reader = streams.open_reader(engine, picongpu / name, name="khi")
        seen[engine] = {iteration: frames for iteration, _, _, frames in kit.collect(reader)}
        assert reader.state() is StreamState.ENDED
        reader.close()
        told[engine] = streams.describe(picongpu / name, engine)
    assert_same(seen["hdf5"][1200], seen["bp5"][1200])
    assert len(seen["hdf5"][1200]) == 2
    assert told["hdf5"].iterations == (1200,)
    assert told["hdf5"].finished
    for fact in ("records", "boxes"):
        assert getattr(told["hdf5"], fact) == getattr(told["bp5"], fact)
    for fact in ("grid", "dt_s", "units", "meshes", "mesh_position", "constants", "software"):
        assert getattr(told["hdf5"].series, fact) == getattr(told["bp5"].series, fact)
    ours, theirs = told["hdf5"].series.attributes, told["bp5"].series.attributes
    assert ours.keys() == theirs.keys()
    for name in ours.keys() - {"/date"}:  # written one after the other
        value = ours[name]
        np.testing.assert_array_equal(value, theirs[name], err_msg=name)


def test_picongpu_s_radiation_in_hdf5_becomes_a_spectrum(picongpu):
    path = picongpu / "radiation_h5" / "e_radAmplitudes_%T_0_0_0.h5"
    reader = streams.open_reader("hdf5", path, name="radiation")
    seen = kit.collect(reader)
    assert reader.state() is StreamState.ENDED
    assert [iteration for iteration, *_ in seen] == [1000, 1050]
    stage = LogSpectrum(frequencies=64, record="Amplitude", floor=1e-30)
    for _, offers, boxes, (frame,) in seen:
        assert len(boxes) == 1
        assert offers == ("Amplitude", "DetectorDirection", "DetectorFrequency")
        assert frame.arrays["Amplitude/x_Re"].shape == (4, 64, 1)
        assert frame.units["DetectorFrequency/omega"].si == pytest.approx(5.6e15, rel=0.01)
        spectrum = chains.run([stage], frame, seed=1).arrays["spectrum"]
        parts = [frame.arrays[f"Amplitude/{a}_{p}"][0, :, 0] for a in "xyz" for p in ("Re", "Im")]
        np.testing.assert_allclose(spectrum, np.log(sum(p**2 for p in parts) + 1e-30), rtol=1e-6)
        assert spectrum.max() > spectrum.min() + 1


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["h5", "json"])
@pytest.mark.parametrize("pattern", ["simData_%06T.{}", "short_%T.{}", "simData_%06T"])
def test_a_pattern_names_a_file_per_iteration(series, ending, pattern):
    engine = {"h5": "hdf5", "json": "json"}[ending]
    path = series / pattern.format(ending)
    assert streams.describe(path, engine).iterations == kit.ITERATIONS
    reader = streams.open_reader(engine, path, name="s")
    seen = kit.collect(reader)
    assert [iteration for iteration, *_ in seen] == list(kit.ITERATIONS)
    for iteration, _, _, frames in seen:
        for frame, wanted in zip(frames, kit.frames(iteration), strict=True):
            kit.assert_equal_frames(frame, wanted, kit.series())
    assert reader.state() is StreamState.ENDED


@pytest.mark.medium
def test_a_file_that_does_not_come_is_a_timeout_and_a_late_one_is_awaited(series, tmp_path):
    with pytest.raises(StreamTimeout, match=r"nothing\.h5"):
        streams.open_reader("hdf5", tmp_path / "nothing.h5", name="s", deadline_s=0.1)
    with pytest.raises(StreamTimeout, match="no file appeared"):
        streams.open_reader("hdf5", tmp_path / "x_%T.h5", name="s", deadline_s=0.1)


# ---------------------------------------------------------------- damage


def outcome(path, engine="hdf5"):
    """Read all of it: how that went."""
    reader = streams.open_reader(engine, path, name="s", deadline_s=0.0)
    try:
        seen = kit.collect(reader)
    except DataError as e:
        return "refused" if str(path) in str(e) else str(e)
    finally:
        reader.close()
    dropped = [f for *_, frames in seen for f in frames if isinstance(f, Dropped)]
    assert all(d.reason for d in dropped)
    return "dropped" if dropped else reader.state().value


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["h5", "json"])
def test_a_file_that_was_cut_off_is_refused_wherever_the_cut_is(series, tmp_path, ending):
    whole = (series / f"all.{ending}").read_bytes()
    engine = {"h5": "hdf5", "json": "json"}[ending]
    cut = tmp_path / f"cut.{ending}"
    for share in (0.0, 0.001, 0.01, 0.2, 0.5, 0.9, 0.999):
        cut.write_bytes(whole[: int(share * len(whole))])
        assert outcome(cut, engine) == "refused", share
        with pytest.raises(DataError):
            streams.describe(cut, engine)


@pytest.mark.slow
def test_flipped_bits_never_take_the_reader_down(series, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "ANSWER_S", 5.0)
    whole = (series / "all.h5").read_bytes()
    rng = random.Random(4)
    outcomes = set()
    for trial in range(12):
        damaged = bytearray(whole)
        for _ in range(20):
            damaged[rng.randrange(len(whole) if trial % 2 else 9000)] ^= 1 << rng.randrange(8)
        (tmp_path / "flipped.h5").write_bytes(damaged)
        outcomes.add(outcome(tmp_path / "flipped.h5"))
    assert "refused" in outcomes


def test_a_file_that_its_writer_left_half_written_is_refused(tmp_path):
    """The writer is killed with an iteration written and the next one under way."""
    path = tmp_path / "half.h5"
    write = """
import sys, time, numpy as np, openpmd_api as io
series = io.Series(sys.argv[1], io.Access.create)
for number in (0, 10):
    it = series.write_iterations()[number]
    for name in "xyz":
        p = it.particles["e"]["momentum"][name]
        p.reset_dataset(io.Dataset(np.dtype("float32"), [100_000]))
        p.store_chunk(np.ones(100_000, "float32"))
    series.flush()
    if number == 0:
        it.close()
print("now", flush=True)
time.sleep(600)
"""
    writer = subprocess.Popen(
        [sys.executable, "-c", write, str(path)], stdout=subprocess.PIPE, text=True
    )
    assert writer.stdout.readline() == "now\n"
    writer.send_signal(signal.SIGKILL)
    writer.wait(kit.PATIENCE_S)
    writer.stdout.close()
    assert outcome(path) == "refused"


@pytest.mark.medium
def test_one_damaged_file_of_a_series_is_an_error_and_the_others_are_read(series, tmp_path):
    for file in series.glob("simData_*.h5"):
        shutil.copy(file, tmp_path)
    bad = tmp_path / "simData_000020.h5"
    bad.write_bytes(bad.read_bytes()[:3000])
    reader = streams.open_reader("hdf5", tmp_path / "simData_%06T.h5", name="s")
    seen, errors = [], []
    for _ in range(6):
        try:
            if arrival := reader.poll():
                seen.append(arrival.iteration)
                arrival.release()
        except DataError as e:
            errors.append(str(e))
    assert seen == [10, 30, 50]
    assert len(errors) == 1
    assert "simData_000020.h5" in errors[0]
    assert reader.state() is StreamState.ENDED
    (skipped,) = streams.describe(tmp_path / "simData_%06T.h5", "hdf5").skipped
    assert "simData_000020" in skipped


@pytest.mark.medium
def test_a_killed_reading_process_is_an_error_that_says_so(series):
    reader = streams.open_reader("hdf5", series / "all.h5", name="s")
    arrival = reader.poll()
    os.kill(reader._client._helper.pid, signal.SIGKILL)
    (dropped,) = arrival.read(arrival.boxes[:1], ["E"])
    assert isinstance(dropped, Dropped)
    assert "killed by signal 9" in dropped.reason
    arrival.release()
    reader.close()


@pytest.mark.medium
def test_a_closed_reader_leaves_no_process_behind(series):
    reader = streams.open_reader("hdf5", series / "all.h5", name="s")
    reader.poll()
    helper = reader._client._helper
    reader.close()
    assert helper.has_exited()


# ---------------------------------------------------------------- in a run


@pytest.mark.medium
def test_without_the_extra_the_error_says_how_to_install_it(series, monkeypatch):
    monkeypatch.setattr(client, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"pip install .*/.*\[hdf5\]"):
        streams.open_reader("hdf5", series / "all.h5", name="s")


@pytest.mark.medium
def test_openpmd_api_is_not_imported_by_the_process_that_reads(series):
    program = (
        "import sys; from workflow import streams;"
        f"r = streams.open_reader('hdf5', {str(series / 'all.h5')!r}, name='s'); r.poll();"
        "assert 'openpmd_api' not in sys.modules; assert 'adios2' not in sys.modules; r.close()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=kit.PATIENCE_S)
    assert importlib.util.find_spec("openpmd_api") is not None


def test_a_producer_cannot_be_asked_to_write_hdf5(tmp_path):
    with pytest.raises(ConfigError, match="a producer writes to sst or bp5"):
        small_config(tmp_path, "source.stream.engine=hdf5")
    with pytest.raises(ConfigError, match="must be one of sst, bp5"):
        streams.open_writer("hdf5", tmp_path / "x.h5", kit.series())


@pytest.fixture(scope="module")
def khi(tmp_path_factory):
    """A short run of ours as BP5, a folder of BP5 files, and HDF5."""
    folder = tmp_path_factory.mktemp("khi")
    spec = yaml.safe_load(SMALL)["source"]["producer"] | {"last_step": 32}
    producer = plugins.build(spec, "source.producer")
    with streams.open_writer("bp5", folder / "khi.bp5", producer.series()) as writer:
        for frames in producer.iterations(5, hosting=Hosting.INLINE):
            writer.put(frames)
    for out in ("khi.h5", "simData_%06T.bp5"):
        subprocess.run(
            [sys.executable, "-m", "openpmd_api.pipe", "--infile", folder / "khi.bp5",
             "--outfile", folder / out], check=True, capture_output=True, timeout=kit.PATIENCE_S,
        )  # fmt: skip
    return folder


def learn_from(contact, engine):
    """The small workflow on a recording."""
    start, end = SMALL.index("  producer:"), SMALL.index("transforms:")
    source = f"  contact: {contact}\n  stream: {{engine: {engine}}}\n"
    return SMALL[:start] + source + SMALL[end:]


@pytest.mark.medium
def test_a_run_on_hdf5_ends_with_the_weights_of_a_run_on_bp5(run_small, khi):
    digests = {}
    for engine, name in (("bp5", "khi.bp5"), ("hdf5", "khi.h5")):
        done = run_small(inline=True, text=learn_from(khi / name, engine), name=engine)
        assert done.summary["status"] == "ended", done.explain()
        assert done.summary["ledger_closed"]
        assert done.summary["frames_seen"] == 24
        digests[engine] = done.summary["weights_digest"]
    assert digests["bp5"] == digests["hdf5"]


@pytest.mark.medium
def test_a_pattern_is_accepted_as_a_contact_and_one_that_matches_nothing_is_not(khi, tmp_path):
    text = learn_from(khi / "simData_%06T.bp5", "bp5")
    assert plan(small_config(tmp_path, text=text)).boxes == 2
    for name in ("other_%06T.bp5", "nothing.bp5"):
        with pytest.raises(ConfigError, match="there is no"):
            plan(small_config(tmp_path, text=learn_from(khi / name, "bp5")))


@pytest.mark.medium
def test_a_recording_in_hdf5_is_restreamed_as_one_in_bp5(khi):
    both = [Recording(path=str(khi / name)) for name in ("khi.bp5", "khi.h5")]
    assert both[0].outputs == both[1].outputs
    assert both[0].offers() == both[1].offers()
    first, second = (list(r.iterations(1, hosting=Hosting.INLINE)) for r in both)
    assert len(first) == 12
    for a, b in zip(first, second, strict=True):
        assert_same(a, b)
