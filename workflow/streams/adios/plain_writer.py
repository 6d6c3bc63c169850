"""Write named arrays as ADIOS2 steps, without openPMD metadata."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from workflow.streams.adios.writer import AdiosWriter
from workflow.streams.openpmd.schema import GlobalArray
from workflow.types import Array


class PlainWriter(AdiosWriter):
    """An `AdiosWriter` of whole arrays, with constant text attributes."""

    def __init__(
        self, engine: str, path: Path, parameters: Mapping[str, str], attributes: Mapping[str, str]
    ) -> None:
        super().__init__(engine, path, None, parameters=parameters, encoding="variable_based")
        self._attributes.define(attributes, None)

    def put_arrays(self, arrays: Mapping[str, Array]) -> None:
        """Publish one step. Empty arrays are left out."""
        variables = {
            name: GlobalArray(dtype=a.dtype, shape=a.shape, blocks=(((0,) * a.ndim, a),))
            for name, a in arrays.items()
            if a.size
        }
        self._check(variables)
        self._begin_step()
        alive = [self._put(name, array) for name, array in variables.items()]
        self._wait(self._engine.EndStep)
        del alive  # the engine reads deferred blocks until the step has ended
