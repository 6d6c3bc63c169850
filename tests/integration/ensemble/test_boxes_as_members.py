"""Producers that pass off boxes as members get the right values, or are pointed to ensembles."""

from dataclasses import replace

import numpy as np
import pytest

from workflow import streams
from workflow.data.types import Box, Frame, Grid, Series, Unit
from workflow.errors import DataError
from workflow.streams.memory import MemoryStream

UNITS = dict.fromkeys(("T", "alpha"), Unit(si=1.0))
GRID = Grid(shape=(4, 12), spacing_m=(1.0, 1.0))
SERIES = Series(grid=GRID, dt_s=1.0, software="", units=UNITS, meshes=frozenset(UNITS))
FRAMES = [
    Frame(
        stream="",
        iteration=0,
        time_s=0.0,
        dt_s=1.0,
        box=Box(index=i, offset=(0, 4 * i), extent=(4, 4)),
        arrays={"T": np.ones((4, 4)), "alpha": np.array([i / 2])},
    )
    for i in range(3)
]


@pytest.mark.parametrize("engine", ["memory", "bp5"])
def test_boxes_as_members(tmp_path, engine):
    path, memory = tmp_path / "a.bp5", MemoryStream(name="a", series=SERIES)
    writer = memory if engine == "memory" else streams.open_writer(engine, path, SERIES)
    with pytest.raises(DataError, match=r"overlap.*source\.ensemble"):
        writer.put([replace(f, box=replace(f.box, offset=(0, 0))) for f in FRAMES])
    with pytest.raises(DataError, match=r"parameters.*source\.ensemble"):
        writer.put([replace(f, parameters={"a": f.box.index}) for f in FRAMES])
    writer.put(FRAMES)
    writer.close()
    reader = memory.reader() if engine == "memory" else streams.open_reader(engine, path, name="a")
    arrival = reader.poll()
    frames = arrival.read(arrival.boxes, ["alpha"])
    reader.close()
    assert [frame.arrays["alpha"].tolist() for frame in frames] == [[0], [0.5], [1]]
