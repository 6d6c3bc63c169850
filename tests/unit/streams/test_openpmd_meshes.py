"""Particles whose positions mean another thing than the mesh's cells."""

import dataclasses

from tests.support import stream_kit as kit
from workflow import streams


def moved(frame, cells):
    """The frame with its electrons so many cells further along x, as a moving window has it."""
    x = "e/positionOffset/x"
    return dataclasses.replace(frame, arrays={**frame.arrays, x: frame.arrays[x] + cells})


def read_all(path, cells):
    with streams.open_writer("zarr", path, kit.series()) as writer:
        for iteration in kit.ITERATIONS:
            writer.put([moved(frame, cells) for frame in kit.frames(iteration)])
    reader = streams.open_reader("zarr", path, name="s")
    kit.collect(reader)
    reader.close()


def test_particles_that_leave_the_mesh_with_the_window_are_told_once(tmp_path, caplog):
    read_all(tmp_path / "there.zarr", 0)
    assert "outside the mesh" not in caplog.text
    read_all(tmp_path / "gone.zarr", 50)
    (said,) = [r.getMessage() for r in caplog.records if "outside the mesh" in r.getMessage()]
    assert "particles of e lie outside the mesh: x from" in said
    assert "positionOffset" in said
