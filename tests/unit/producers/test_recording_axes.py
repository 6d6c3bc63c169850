"""A recording keeps the axis names of the simulation that wrote it."""

import numpy as np
import openpmd_api as io
import pytest

from producers.recording import Recording
from workflow import streams
from workflow.data.types import Hosting


@pytest.mark.parametrize("labels", ["zx", "xz", "z"])
def test_axis_names_survive_streaming(tmp_path, labels):
    values = np.arange(12.0).reshape((3, 4) if len(labels) == 2 else 12)
    series = io.Series(str(tmp_path / "in.bp5"), io.Access.create)
    iteration = series.write_iterations()[0]
    mesh = iteration.meshes["rho"]
    mesh.axis_labels, mesh.grid_spacing = list(labels), [1.0] * len(labels)
    mesh.grid_global_offset = [0.0] * len(labels)
    for record, array in ((mesh, values), (iteration.particles["e"]["weighting"], np.ones(5))):
        record.reset_dataset(io.Dataset(array.dtype, array.shape))
        record.store_chunk(array)
    series.close()

    recording = Recording(path=str(tmp_path / "in.bp5"))
    with streams.open_writer("bp5", tmp_path / "out.bp5", recording.series()) as writer:
        for frames in recording.iterations(0, hosting=Hosting.INLINE):
            writer.put(frames)
    reader = streams.open_reader("bp5", tmp_path / "out.bp5", name="s")
    arrival = reader.poll()
    (frame,) = arrival.read(arrival.boxes, ["rho"])
    grid = arrival.series().grid
    reader.close()
    assert frame.box.axes == grid.axes == tuple(sorted(labels))
    np.testing.assert_array_equal(frame.arrays["rho"], values.T if labels == "xz" else values)
