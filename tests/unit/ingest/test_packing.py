"""A repeated array is stored once, until it changes or its copy is lost."""

import numpy as np

from workflow.data.arrays import stored
from workflow.data.types import Box, Sample
from workflow.ingest.actors import packing
from workflow.ingest.detached import fetch_list
from workflow.ingest.messages import SampleResult
from workflow.runtime.executor import InlineExecutor

BOX = Box(index=0, offset=(0,), extent=(1,))


def test_only_an_equal_array_that_still_exists_is_shared(monkeypatch):
    executor = InlineExecutor()
    known = {}

    def source_of(mesh):
        arrays = {"mesh": mesh.copy(), "field": np.ones(2**16)}
        sample = Sample(stream="", iteration=0, time_s=0, box=BOX, arrays=arrays)
        result, *values = packing.pack(SampleResult(), [[sample]], 2, repeated=["mesh"])
        payloads = [executor.keep(value) for value in values]
        (received,) = fetch_list(
            executor, packing.unpack(executor, result, payloads, known=known)[0]
        )
        np.testing.assert_equal(stored.fetched(received.arrays), arrays)
        assert len(received.arrays["field"].pieces[0].source.arrays) == 1  # it keeps no mesh alive
        return received.arrays["mesh"].pieces[0].source

    mesh = np.arange(1000.0)
    first = source_of(mesh)
    assert source_of(np.append(mesh[:-1], 0)) is not first
    assert source_of(mesh) is first
    monkeypatch.setattr(stored.LocalSource, "exists", lambda source: source is not first)
    assert source_of(mesh) is not first
