"""The room of the ADIOS2 engine: what writer and reader share, and the step a reader holds open.

Only this package knows adios2; its errors become ours here. What was measured
with adios2 2.12.1 and shapes this code:

- Open, EndStep and PerformGets of the Python bindings hold the interpreter lock while they wait:
  no other thread of the process runs. So an end of an SST stream lives in its own process.
- An attribute cannot be changed, but it can be removed and defined anew; readers see the new value.
- By default SST sends every reader the whole step as soon as it is there, whatever the reader wants
  of it. With `SpeculativePreloadMode` OFF, which the reader decides, a range of a variable crosses
  when it is asked for, and nothing else: a request per contiguous range, many under way at once.
- SST binds its port on all interfaces; `NetworkInterface` chooses which address it tells readers.

ADIOS2, imported without PyTorch.

adios2 imports torch where it is installed, for arrays that we never give it: half a second and some
200 MiB in every process that opens a stream, and a slow exit. A missing torch is fine with it.
"""

from __future__ import annotations

import re
import socket
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any, cast

import numpy as np

from workflow.errors import DataError, StreamBroken
from workflow.streams.adios.index import CHANGED, INDEX, IndexCache
from workflow.streams.backpressure import queue_limit
from workflow.streams.openpmd.step import Span, StreamWarnings, fill_unwritten, is_covered
from workflow.types import Array

DTYPES = {
    "char": "i1",
    "float": "f4",
    "double": "f8",
    "float complex": "c8",
    "double complex": "c16",
    **{f"int{bits}_t": f"i{bits // 8}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}_t": f"u{bits // 8}" for bits in (8, 16, 32, 64)},
}

WRITER_GONE = "Writer failed before returning data"  # SST's words for it
AT_ONCE = (
    256  # requests under way: SST seeks each answer's among all, so 12,000 take 4 times longer
)
ROUTES = ("NetworkInterface", "DataInterface", "ControlInterface")


def _import_without_torch() -> tuple[Any, Any]:
    hidden = "torch" not in sys.modules
    if hidden:
        cast(dict[str, Any], sys.modules)["torch"] = None  # an import of it now fails
    try:
        import adios2
        import adios2.bindings
    finally:
        if hidden:
            del sys.modules["torch"]
    return adios2, adios2.bindings


adios2, bindings = _import_without_torch()


def loopback() -> str:
    """Name of the interface that stays on this machine."""
    names = [name for _, name in socket.if_nameindex()]
    return next((name for name in names if name.startswith("lo")), "lo")


def sst_parameters(parameters: Mapping[str, str], *, writer: bool) -> dict[str, str]:
    """ADIOS2's own parameter names, with our defaults; refuses a queue without bound."""
    chosen = {str(k): str(v) for k, v in parameters.items()}
    chosen.setdefault("DataTransport", "WAN")
    if writer:
        chosen.setdefault("QueueLimit", "2")
        chosen.setdefault("QueueFullPolicy", "Block")
        chosen.setdefault("RendezvousReaderCount", "1")
        queue_limit(chosen, 2)
    else:
        chosen.setdefault("SpeculativePreloadMode", "OFF")
    chosen.pop("unbounded", None)  # a word of ours
    if not any(name in chosen for name in ROUTES):
        chosen["NetworkInterface"] = loopback()
    return chosen


def error_message(error: Exception) -> str:
    """An engine's error in one line without its colours."""
    text = re.sub(r"\x1b\[[0-9;]*m", "", str(error))
    return " ".join(text.split())[:300]


class EngineStep:
    """The step that an open engine is in; see `step.StreamStep`.

    `recall`: what is known from the steps before; one for every stream.
    """

    def __init__(self, io: Any, engine: Any, notices: StreamWarnings, recall: IndexCache) -> None:
        self._io, self._engine, self._notices, self._recall = io, engine, notices, recall
        self.bytes_read = 0
        self._small: dict[str, Array] = {}  # variables whose values are known without a transfer
        self._spans: dict[str, list[Span]] = {}
        self._writers: dict[str, list[int]] = {}
        self._solid: dict[str, bool] = {}  # whether every number of a variable was written
        recall.turn(engine.CurrentStep(), self._ask(CHANGED))
        found = recall.read(self._ask(INDEX))
        if found is None:
            self._variables = self._look()
            found = recall.read(self._ask(INDEX))
        self._indexed = found is not None
        if found is not None:
            self._variables, self._small = found

    def _look(self) -> dict[str, tuple[int, ...]]:
        """Shapes of all variables that hold numbers."""
        shapes: dict[str, tuple[int, ...]] = {}
        types: dict[str, np.dtype[Any]] = {}
        for name, facts in self._io.AvailableVariables().items():
            shape = _shape(facts["Shape"])
            if facts["Type"] not in DTYPES:
                self._notices.say(
                    name,
                    f"{name} is of type {facts['Type']}, which is no number of "
                    "NumPy's: it is left out",
                )
            elif not shape and facts["SingleValue"] != "true":
                self._notices.say(
                    name,
                    f"{name} is local to its writers, with no place in a whole: it is left out",
                )
            else:
                shapes[name], types[name] = shape, np.dtype(DTYPES[facts["Type"]])
        self._recall.learn(types, shapes)
        return shapes

    def variables(self) -> Collection[str]:
        return self._variables.keys()

    def attributes(self) -> Collection[str]:
        if not self._recall.names:
            self._recall.names.update(self._io.AvailableAttributes())
        return self._recall.names

    def attribute(self, name: str) -> Any:
        said = self._recall.said
        if name not in said:
            said[name] = self._ask(name)
        return said[name]

    def _ask(self, name: str) -> Any:
        attribute = self._io.InquireAttribute(name)
        if not attribute:
            return None
        if attribute.Type() == "string":
            texts = attribute.DataString()
            return texts[0] if len(texts) == 1 else list(texts)
        if attribute.Type() == "long double":  # the bindings cannot hand it over, only its text
            self._notices.say(
                name,
                f"{name} is a long double, of which ADIOS2's Python side tells "
                "six digits: write it as double",
            )
            text = self._io.AvailableAttributes()[name]["Value"]
            return np.array([float(word) for word in text.strip("{} ").split(",")])
        data = np.array(attribute.Data())  # a copy: the engine's memory is gone with the step
        data.flags.writeable = False  # whoever asks next gets the same
        return data.reshape(()) if attribute.SingleValue() else data

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._variables[variable]

    def itemsize(self, variable: str) -> int:
        return self._recall.itemsize(variable)

    def spans(self, variable: str) -> list[Span]:
        if variable not in self._spans:
            try:
                blocks = self._engine.BlocksInfo(variable, self._engine.CurrentStep())
            except UnicodeDecodeError:  # of bytes the bindings take the extremes for text
                blocks = []
            except Exception as e:
                raise DataError(f"{variable}: its blocks are unreadable: {error_message(e)}") from e
            self._spans[variable] = [(_shape(b["Start"]), _shape(b["Count"])) for b in blocks]
            self._writers[variable] = [int(b["WriterID"]) for b in blocks]
        return self._spans[variable]

    def writers(self, variable: str) -> list[int]:
        self.spans(variable)
        return self._writers[variable]

    def _room_for(self, name: str, start: Sequence[int], count: Sequence[int], kind: str) -> Array:
        """Memory for a part of a variable. What nobody wrote is not a number, nor any other."""
        if not count or 0 in count or self._is_solid(name):
            return np.empty(count, DTYPES[kind])
        if is_covered(start, count, self.spans(name)):
            return np.empty(count, DTYPES[kind])
        nothing = fill_unwritten(name, count, np.dtype(DTYPES[kind]))
        self._notices.say(f"holes {name}", f"{name}: some of it was never written, and is NaN")
        return nothing

    def _is_solid(self, name: str) -> bool:
        """Known of a step with an index: its writer gives none to one that has holes."""
        if self._indexed:
            return True
        if name not in self._solid:
            shape, blocks = self._variables[name], self.spans(name)
            self._solid[name] = not blocks or is_covered((0,) * len(shape), shape, blocks)
        return self._solid[name]

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        if all(name in self._small for name, _ in wanted):
            return [self._small[name][_slices(span)].copy() for name, span in wanted]
        arrays = []
        try:
            for name, (start, count) in wanted:
                variable = self._io.InquireVariable(name)
                if not variable:
                    raise DataError(f"missing: {name}")
                if variable.Type() not in DTYPES:
                    raise DataError(f"{name} is of type {variable.Type()}, which is no number")
                array = self._room_for(name, start, count, variable.Type())
                arrays.append(array)
                if array.size:  # a transfer of nothing is an error to the engine
                    if count:
                        variable.SetSelection((start, count))
                    self._engine.Get(variable, array, bindings.Mode.Deferred)
                    if len(arrays) % AT_ONCE == 0:
                        self._engine.PerformGets()
            self._engine.PerformGets()
        except DataError:
            raise
        except Exception as e:
            if WRITER_GONE in str(e):
                raise StreamBroken(
                    f"its producer died during a transfer: {error_message(e)}"
                ) from e
            if packed := re.search(r"didn't compile with (\w+) library", str(e)):
                raise DataError(
                    f"{wanted[0][0]}: compressed with {packed[1]}, which this ADIOS2 cannot undo. "
                    "Have it written without; a file is copied so by openPMD-api's openpmd-pipe"
                ) from e
            raise DataError(error_message(e)) from e
        self.bytes_read += sum(a.nbytes for a in arrays)
        return arrays


def _shape(text: str) -> tuple[int, ...]:
    """ "48, 40" -> (48, 40); a single value has shape ()."""
    return tuple(int(n) for n in text.split(",") if n.strip())


def _slices(span: Span) -> tuple[slice, ...]:
    return tuple(slice(start, start + count) for start, count in zip(*span, strict=True))
