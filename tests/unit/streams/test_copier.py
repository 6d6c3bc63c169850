"""An iteration copied as it stands: what a reader found in the original it finds in the copy."""

import json
import math
import shutil

import numpy as np
import pytest
import zarr

from producers.recording import Recording
from tests.support import stream_kit as kit
from workflow import streams
from workflow.commands.cli.replay import ReplayPacer
from workflow.data.types import Hosting, StreamState
from workflow.driver.source.recorder import Recorder
from workflow.errors import ConfigError, StreamError
from workflow.streams.archive.log import LOG
from workflow.streams.openpmd.iteration import copy_iteration
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import GlobalArray
from workflow.streams.readers.copier import StreamCopier
from workflow.streams.writers.adios import AdiosWriter

REAL = {
    "khi2d_range_varbased.bp5": "bp5",  # particle counts that change, a part of the grid
    "khi3d_range_varbased.bp5": "bp5",
    "khi2d_40x48": "bp5",  # a folder of files, two ranks
    "khi2d_range_001200.h5": "hdf5",
    "radiation_h5/e_radAmplitudes_%T_0_0_0.h5": "hdf5",
}


def taken(engine, path, **options):
    """Everything that a reader gets of a finished series."""
    reader = streams.open_reader(engine, path, name="s", **options)
    seen = kit.collect(reader)
    reader.close()
    return seen


def recorded(engine, path, out, **options):
    """A recording of it; returns the recorder."""
    reader = streams.open_reader(engine, path, name="s", follow=False)
    recorder = Recorder(reader, out, live=False, **options)
    while not recorder.copies.over:
        recorder.turn()
    recorder.close()
    return recorder


@pytest.fixture(scope="module")
def kits(tmp_path_factory):
    """The small output of the kit in both encodings."""
    folder = tmp_path_factory.mktemp("kits")
    for encoding in kit.ENCODINGS:
        with streams.open_writer(
            "bp5", folder / f"{encoding}.bp5", kit.series(), encoding=encoding
        ) as writer:
            for iteration in kit.ITERATIONS:
                writer.put(kit.frames(iteration))
    return folder


@pytest.mark.medium
@pytest.mark.parametrize("name", REAL)
def test_what_picongpu_wrote_is_the_same_in_the_archive_and_back_on_a_stream(
    picongpu, tmp_path, name
):
    engine, path, archive = REAL[name], picongpu / name, tmp_path / "a.zarr"
    original = taken(engine, path)
    recorded(engine, path, archive)
    kit.assert_same_bits(taken("zarr", archive), original)
    writer = AdiosWriter("BP5", tmp_path / "b.bp5", None, parameters={}, encoding="variable_based")
    reader = streams.open_reader("zarr", archive, name="s")
    copies = StreamCopier(reader)
    while not copies.over:
        if copy := copies.next():
            writer.put_layout(copy.layout)
    writer.close()
    reader.close()
    kit.assert_same_bits(taken("bp5", tmp_path / "b.bp5"), original)
    assert_same_attributes(
        streams.describe(archive, "zarr").series, streams.describe(path, engine).series
    )


def assert_same_attributes(ours, theirs):
    assert ours.attributes.keys() == theirs.attributes.keys()
    for name, value in theirs.attributes.items():
        np.testing.assert_array_equal(ours.attributes[name], value, err_msg=name)


@pytest.mark.parametrize("encoding", kit.ENCODINGS)
def test_a_species_that_is_gone_does_not_come_back_with_its_constants(kits, tmp_path, encoding):
    path, archive = kits / f"{encoding}.bp5", tmp_path / "a.zarr"
    recorded("bp5", path, archive)
    seen = taken("zarr", archive)
    kit.assert_same_bits(seen, taken("bp5", path))
    assert [iteration for iteration, offers, *_ in seen if "i/mass" not in offers] == [20]


def test_chosen_records_come_with_their_constants_and_boxes_and_nothing_else(kits, tmp_path):
    path, archive = kits / "variable_based.bp5", tmp_path / "a.zarr"
    recorded("bp5", path, archive, records=["e/momentum", "density"])
    seen = taken("zarr", archive)
    assert {offers for _, offers, *_ in seen} == {("density", "e/charge", "e/mass", "e/momentum")}
    for (*_, boxes, frames), (*_, wanted_boxes, wanted) in zip(
        seen, taken("bp5", path), strict=True
    ):
        assert boxes == wanted_boxes
        for frame, whole in zip(frames, wanted, strict=True):
            for name, array in frame.arrays.items():
                np.testing.assert_array_equal(array, whole.arrays[name])


def test_records_that_a_stream_does_not_have_are_named(kits, tmp_path, caplog):
    path = kits / "variable_based.bp5"
    with pytest.raises(ConfigError, match=r"no muon/momentum\. Available records: .*e/momentum"):
        recorded("bp5", path, tmp_path / "a.zarr", records=["muon/momentum"])
    assert not (tmp_path / "a.zarr").exists()
    recorded("bp5", path, tmp_path / "b.zarr", records=["i/momentum", "E"])
    assert "has no i/momentum; copying the other records" in caplog.text  # in iteration 20


def test_an_archive_is_a_recording_that_a_run_may_stream_again(kits, tmp_path):
    path, archive = kits / "variable_based.bp5", tmp_path / "a.zarr"
    recorded("bp5", path, archive)
    ours, theirs = (Recording(path=str(p), first_step=20) for p in (archive, path))
    assert ours.offers() == theirs.offers()
    assert (ours.boxes(), ours.outputs) == (theirs.boxes(), (20, 30, 50))
    for a, b in zip(
        *(r.iterations(0, hosting=Hosting.INLINE) for r in (ours, theirs)), strict=True
    ):
        for frame, wanted in zip(a, b, strict=True):
            kit.assert_equal_frames(frame, wanted, kit.series())


def layout_with(path, **variables):
    """A copy of the first iteration, with further variables of no known meaning."""
    reader = streams.open_reader("bp5", path, name="s")
    layout = copy_iteration(reader.poll())
    reader.close()
    for name, array in variables.items():
        start = (0,) * np.ndim(array)
        layout.variables[name] = GlobalArray(
            dtype=array.dtype, shape=array.shape, blocks=((start, array),)
        )
    return layout


def test_what_means_nothing_to_us_is_kept_and_what_cannot_be_is_told(kits, tmp_path, caplog):
    odd = {
        "/solver/steps": np.array(7, np.int64),
        "/solver/matrix": np.arange(6, dtype=np.complex128).reshape(2, 3),
        "/data/fields/with a blank": np.ones((8, 10), np.float32),
    }
    layout = layout_with(kits / "variable_based.bp5", **odd)
    layout.attributes.update({"/one": np.float32(1), "/list_of_one": np.ones(1, "f4")})
    source = tmp_path / "odd.bp5"
    with AdiosWriter("BP5", source, None, parameters={}, encoding="variable_based") as writer:
        writer.put_layout(layout)
    recorded("bp5", source, tmp_path / "a.zarr")
    assert "/data/fields/with a blank is not recorded: " in caplog.text
    reader = streams.open_reader("zarr", tmp_path / "a.zarr", name="s")
    copy = copy_iteration(reader.poll())
    reader.close()
    for name in ("/solver/steps", "/solver/matrix"):
        ((_, array),) = copy.variables[name].blocks
        assert (array.dtype, array.shape) == (odd[name].dtype, odd[name].shape)
        np.testing.assert_array_equal(array, odd[name])
    assert "/data/fields/with a blank" not in copy.variables
    shapes = {name: np.shape(copy.attributes[name]) for name in ("/one", "/list_of_one")}
    assert shapes == {"/one": (), "/list_of_one": (1,)}


def test_plain_zarr_opens_an_archive_with_units_and_slices_it_by_its_log(kits, tmp_path):
    path, archive = kits / "variable_based.bp5", tmp_path / "a.zarr"
    recorded("bp5", path, archive)
    root = zarr.open_group(archive, mode="r")
    assert root["iterations"][:].tolist() == list(kit.ITERATIONS)
    assert root.attrs["openPMD"] == "1.1.0"
    name = "data/particles/e/momentum/x"
    unit = kit.series().units["e/momentum/x"]
    assert root[name].attrs["unitSI"] == unit.si
    assert root["data/particles/e/momentum"].attrs["unitDimension"] == list(unit.dimension)
    for line in (archive / LOG).read_text().splitlines():
        row = json.loads(line)
        part = row["arrays"]["/" + name]
        got = root[part["array"]][part["at"] : part["at"] + part["shape"][0]]
        frames = kit.frames(row["iteration"])
        np.testing.assert_array_equal(
            got, np.concatenate([frame.arrays["e/momentum/x"] for frame in frames])
        )


def test_wherever_the_log_is_cut_off_whole_iterations_are_left(kits, tmp_path):
    """As a killed recorder leaves it, whose last line is not all there."""
    path, archive = kits / "variable_based.bp5", tmp_path / "a.zarr"
    recorded("bp5", path, archive)
    (archive / "iterations" / "billow.writer").unlink()  # it did not come to its end
    whole, original = (archive / LOG).read_bytes(), taken("bp5", path)
    ends = np.cumsum([len(line) + 1 for line in whole.splitlines()])
    for size in (0, 1, ends[0] - 1, ends[0], ends[2] - 1, ends[2], len(whole)):
        (archive / LOG).write_bytes(whole[:size])
        reader = streams.open_reader("zarr", archive, name="s", follow=False)
        seen = kit.collect(reader)
        assert reader.state() is StreamState.PRODUCER_LOST
        kit.assert_same_bits(seen, original[: np.count_nonzero(ends <= size)])
        reader.close()


def test_a_full_disk_ends_the_recording_with_a_name_and_leaves_the_rest_readable(
    kits, tmp_path, monkeypatch
):
    path, archive = kits / "variable_based.bp5", tmp_path / "a.zarr"
    recorder = Recorder(streams.open_reader("bp5", path, name="s"), archive, live=False)
    assert recorder.turn()

    def full(*arguments):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("workflow.streams.archive.array.os.pwrite", full)
    with pytest.raises(StreamError, match="No space left"):
        recorder.turn()
    monkeypatch.undo()
    recorder.abandon()
    reader = streams.open_reader("zarr", archive, name="s")
    kit.assert_same_bits(kit.collect(reader), taken("bp5", path)[:1])
    assert reader.state() is StreamState.PRODUCER_LOST
    reader.close()


def test_what_nobody_wrote_is_not_a_number_in_an_archive_either(tmp_path):
    """Of E one box lacks a half; of whole numbers none may lack."""
    layout = build_layout(kit.series(), kit.frames(10), "variable_based")
    for name, path in (("E/x", "/data/fields/E/x"), ("id", "/data/particles/e/id")):
        whole = layout.variables.get(path, layout.variables["/data/particles/e/momentum/x"])
        dtype = np.dtype(np.int64 if name == "id" else whole.dtype)
        (start, block), *rest = [(s, b.astype(dtype)) for s, b in whole.blocks]
        blocks = ((start, block[: len(block) // 2]), *rest)
        layout.variables[path] = GlobalArray(dtype=dtype, shape=whole.shape, blocks=blocks)
    source, archive = tmp_path / "b.bp5", tmp_path / "a.zarr"
    with AdiosWriter("BP5", source, None, parameters={}, encoding="variable_based") as writer:
        writer.put_layout(layout)
    recorded("bp5", source, archive)
    for engine, path in (("bp5", source), ("zarr", archive)):
        reader = streams.open_reader(engine, path, name="s")
        arrival = reader.poll()
        first, *others = arrival.read(arrival.boxes, ["E"])
        holes = np.isnan(first.arrays["E/x"])
        assert holes.any(), engine
        assert not holes.all(), engine
        assert not any(np.isnan(frame.arrays["E/x"]).any() for frame in others), engine
        dropped, *_ = arrival.read(arrival.boxes, ["e/id"])
        assert "never written" in dropped.reason, engine
        reader.close()


@pytest.mark.parametrize("cleaned_up", [False, True])
def test_files_that_are_written_meanwhile_belong_to_a_series(tmp_path, cleaned_up):
    def put(iteration):
        path = tmp_path / f"s_{iteration:06d}.bp5"
        with streams.open_writer("bp5", path, kit.series()) as writer:
            writer.put(kit.frames(iteration))

    put(10)
    reader = streams.open_reader("bp5", tmp_path / "s_%06T.bp5", name="s")
    (first := reader.poll()).release()
    put(20)
    put(30)
    if cleaned_up:
        shutil.rmtree(tmp_path / "s_000010.bp5")
    later = [iteration for iteration, *_ in kit.collect(reader)]
    assert [first.iteration, *later] == [10, 20, 30]
    assert reader.state() is StreamState.ENDED
    reader.close()


def test_the_pace_is_as_recorded_or_as_asked_or_none():
    times = [1000.0, 1000.5, 1000.5, 1003.0, 1002.0]  # a clock may be set back
    as_recorded, asked, unknown = ReplayPacer(None), ReplayPacer(2.0), ReplayPacer(None)
    assert [as_recorded.gap_s(t) for t in times] == [0.0, 0.5, 0.0, 2.5, 0.0]
    assert [asked.gap_s(t) for t in times] == [2.0] * 5
    assert [unknown.gap_s(math.nan) for _ in times] == [0.0] * 5


def test_bytes_are_copied_too(tmp_path):
    """The engine cannot tell where their blocks are."""
    layout = build_layout(kit.series(), kit.frames(10), "variable_based")
    momentum = layout.variables["/data/particles/e/momentum/x"]
    values = np.arange(200, 200 + momentum.shape[0], dtype=np.uint8)
    blocks = [(s, values[s[0] : s[0] + len(block)]) for s, block in momentum.blocks]
    layout.variables["/data/particles/e/chargeState"] = GlobalArray(
        dtype=values.dtype, shape=values.shape, blocks=tuple(blocks)
    )
    writer = AdiosWriter("BP5", tmp_path / "b.bp5", None, parameters={}, encoding="variable_based")
    writer.put_layout(layout)
    writer.close()
    recorded("bp5", tmp_path / "b.bp5", tmp_path / "a.zarr")
    reader = streams.open_reader("zarr", tmp_path / "a.zarr", name="s")
    arrival = reader.poll()
    frames = arrival.read(arrival.boxes, ["e/chargeState"])
    np.testing.assert_array_equal(
        np.concatenate([frame.arrays["e/chargeState"] for frame in frames]), values
    )
    reader.close()
