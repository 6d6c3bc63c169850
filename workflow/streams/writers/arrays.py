"""`billow.Writer`: publish a simulation's NumPy arrays as openPMD."""

from __future__ import annotations

import ctypes
import json
import os
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from workflow.data.types import Unit
from workflow.errors import ConfigError, StreamError
from workflow.streams.array_frames import FrameBuilder
from workflow.streams.openpmd.labels import check_parameters
from workflow.streams.writers.layouts import LayoutBuilder
from workflow.streams.writers.proxy import WriterSetup
from workflow.streams.writers.simulation import SimulationWriter
from workflow.system.output_timer import OutputTimer, process_age_s
from workflow.system.processes import reserve_standard_descriptors

if TYPE_CHECKING:
    from workflow.streams.writers.adios import AdiosWriter


# Environment variables that an ensemble sets for its members.
OUTPUT = "BILLOW_OUTPUT"
PARAMETERS = "BILLOW_PARAMETERS"
ENGINE_PARAMETERS = "BILLOW_ENGINE_PARAMETERS"

ENGINES = {".sst": "SST", ".bp5": "BP5", ".bp": "BP5"}

_file_writers: weakref.WeakSet[AdiosWriter] = weakref.WeakSet()


def _leave_files_to_parent() -> None:
    """Keep a forked child from destroying its copy of an engine, which would close the file."""
    for writer in _file_writers:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(writer))


os.register_at_fork(after_in_child=_leave_files_to_parent)


class Writer:
    """Sends a simulation's arrays to a run, or saves them for one.

        with billow.Writer("heat.sst") as writer:
            writer.write(step, {"u": u})

    A stream blocks until a run connects, and whenever the run falls behind. Once the run
    has finished or failed, or this process has got a stop signal, steps that no run takes are
    discarded and the simulation goes on. If the block raises an exception, the run receives the
    earlier steps and then reports a lost simulation. A helper process sends the stream, and only
    the calling thread is blocked, so the run can be in another thread of the same process.

    A writer belongs to the process that made it. In a forked child, closing it does nothing.

    Args:
        path: A live stream (.sst) or a file (.bp5), which is replaced if it exists. A member of an
            ensemble can omit it.
        spacing: Cell size [m]: one number, or one per axis in the order of the arrays' axes.
            With `()` there is no grid, and the fields are numbers and vectors.
        origin: Lower corner of the grid [m], in the same form.
        dt: Time per step [s].
        units: By record, such as "u" or "e/momentum": a text ("km/s", "eV"), a factor that converts
            to SI, or a `Unit`.
        parameters: Numbers that describe the simulation, available as `Frame.parameters`.
        wait: If a signal stops or kills the run, say so and wait for it to be resumed. If False,
            steps are discarded meanwhile.
        engine_parameters: ADIOS2 parameters, such as {"NetworkInterface": "ib0"}. By default a
            stream is reachable only from this machine.

    Attributes:
        parameters: The given parameters, overridden in an ensemble by those of this member.

    Raises:
        ConfigError: An argument is invalid.
        StreamError: The path cannot be written, or another writer uses the stream or file.
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None = None,
        *,
        spacing: float | Sequence[float] = 1.0,
        origin: float | Sequence[float] = 0.0,
        dt: float = 1.0,
        units: Mapping[str, Unit | str | float] | None = None,
        parameters: Mapping[str, float] | None = None,
        wait: bool = True,
        engine_parameters: Mapping[str, str] | None = None,
    ) -> None:
        if path is None and OUTPUT not in os.environ:
            raise ConfigError("Outside an ensemble, Writer needs a path, such as 'heat.sst'.")
        place = Path(os.environ[OUTPUT] if path is None else path).expanduser().absolute()
        if place.suffix not in ENGINES or "%" in place.name:
            raise ConfigError(f"Writer needs one .sst stream or .bp5 file, got '{place.name}'.")
        frames = FrameBuilder(spacing=spacing, origin=origin, dt=dt, units=units)
        self._layouts = LayoutBuilder(frames)
        self.parameters: dict[str, Any] = dict(check_parameters(parameters or {}))
        self.parameters |= json.loads(os.environ.get(PARAMETERS, "{}"))
        self._live = place.suffix == ".sst"
        self._closed = False
        self._owner = os.getpid()
        self._timer = OutputTimer(set_up_s=process_age_s())  # it may have computed its outputs
        self._writer: AdiosWriter | SimulationWriter
        chosen = dict(engine_parameters or {})
        if self._live:
            chosen = json.loads(os.environ.get(ENGINE_PARAMETERS, "{}")) | chosen
            awaits_resume = wait and OUTPUT not in os.environ  # a member ends with its run
            self._writer = SimulationWriter(
                place, parameters=chosen, awaits_resume=awaits_resume, pace=self._timer.pace
            )
        else:
            reserve_standard_descriptors()
            self._writer = WriterSetup(engine="BP5", path=place, parameters=chosen).open()
            _file_writers.add(self._writer)

    def write(
        self,
        step: int,
        fields: Mapping[str, Any] | None = None,
        *,
        time: float | None = None,
        particles: Mapping[str, Mapping[str, Any]] | None = None,
        parameters: Mapping[str, float] | None = None,
    ) -> None:
        """Write one step. The arrays may be modified as soon as this returns.

        Args:
            step: The step number, greater than the previous one.
            fields: Arrays of shape (x,), (y, x) or (z, y, x). The largest defines the grid, and
                others, such as sensors, may have any shape. A vector field is a dict or tuple of
                components. An array (components, *grid) also works if another field or `spacing`
                shows how many axes the grid has. The dicts "before" and "after" are a table of
                states, with arrays (rows,) or (rows, columns) and any number of rows.
            time: Simulation time [s]; by default `step * dt`.
            particles: Records by species, such as {"e": {"position": x, "mass": m}}. A record has
                shape (n,) or (n, components), or is a dict of components or a number.
            parameters: Additional or changed parameters for this step.

        Raises:
            DataError: The arguments are invalid. Nothing was written, and writing can continue.
            StreamError: The writer is closed or of another process, or its file cannot be written.
        """
        if os.getpid() != self._owner:
            raise StreamError(
                f"The writer belongs to process {self._owner}, and this is a fork of that. Send "
                "the arrays to that process, or make the Writer after the fork."
            )
        if self._closed:
            raise StreamError("The writer is closed. Call write() inside the 'with' block.")
        self._timer.stop()
        numbers = {n: v for n, v in self.parameters.items() if not isinstance(v, str)}
        numbers |= parameters or {}
        layout = self._layouts.build(step, fields, time, particles, numbers)
        self._writer.put_layout(layout)
        self._layouts.note_written(layout.iteration)
        self._timer.start()

    def close(self) -> None:
        """Mark the simulation as complete, once the run has received all steps."""
        if os.getpid() != self._owner:
            return
        self._closed = True
        self._writer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None or (isinstance(error, SystemExit) and not error.code):
            self.close()
        elif not self._closed and os.getpid() == self._owner:
            self._closed = True
            with suppress(StreamError, OSError):  # the simulation's own error matters more
                if self._live and not isinstance(error, KeyboardInterrupt):
                    self._writer.break_off()
                self._writer.abandon()
