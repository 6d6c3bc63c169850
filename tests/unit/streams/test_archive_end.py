"""An archive whose log was cut off is no shorter series that ended."""

import pytest

from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState


@pytest.fixture
def archive(tmp_path):
    """A closed archive, and its log."""
    with streams.open_writer("zarr", tmp_path / "a.zarr", kit.series()) as writer:
        for iteration in kit.ITERATIONS:
            writer.put(kit.frames(iteration))
    return tmp_path / "a.zarr", tmp_path / "a.zarr" / "iterations" / "log.jsonl"


def read(path):
    reader = streams.open_reader("zarr", path, name="s")
    seen = [iteration for iteration, *_ in kit.collect(reader)]
    reader.close()
    return seen, reader.state()


def test_a_whole_archive_ends(archive):
    assert read(archive[0]) == (list(kit.ITERATIONS), StreamState.ENDED)


@pytest.mark.parametrize("more", [0, 40], ids=["after a line", "within a line"])
def test_an_archive_whose_log_was_cut_off_is_lost_and_not_an_end(archive, caplog, more):
    path, log = archive
    lines = log.read_bytes().splitlines(keepends=True)
    log.write_bytes(b"".join(lines[:2]) + lines[2][:more])
    assert read(path) == (list(kit.ITERATIONS[:2]), StreamState.PRODUCER_LOST)
    assert "truncated: 2 of 4 iterations" in caplog.text
