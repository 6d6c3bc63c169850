"""Checks of one host that `billow doctor` runs locally and on each node of a cluster."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np

from workflow import streams
from workflow.data.types import Box, Frame, Grid, Series, StreamState, Unit
from workflow.driver.folder import PACKAGES, _version
from workflow.errors import ConfigError
from workflow.streams.backpressure import Backpressure
from workflow.streams.sst.contact import Contact, read_contact
from workflow.streams.sst.presence import adios_version
from workflow.system.files import nearest_existing
from workflow.system.process.parent_death import Lifeline, exit_with_parent
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON

STEPS = 3
DEADLINE_S = 60.0  # for the writer to start, and for the transfer
GIB = 2**30


def versions() -> dict[str, str | None]:
    """Return the versions of Python and the main packages, with None for a missing one."""
    found = {"python": sys.version.split()[0]} | {name: _version(name) for name in PACKAGES}
    try:  # a site's own build may have no package metadata, or hide the wheel
        from workflow.streams.adios.engine import adios2
    except ConfigError, ImportError:
        return found | {"adios2": None}
    return found | {"adios2": adios2.__version__}


def shared_memory() -> str:
    """Describe the free shared memory. Raise OSError if it cannot be written."""
    place = Path("/dev/shm")
    if not place.exists():
        return "no /dev/shm on this system: Ray uses files instead"
    with tempfile.TemporaryFile(dir=place) as file:
        file.write(b"\0")
    free = shutil.disk_usage(place).free
    note = "" if free > GIB / 2 else "; small: set cluster.object_store_mb below it"
    return f"{free / GIB:.1f} GiB free in /dev/shm{note}"


class ProbeWriter:
    """Streams a few iterations from a subprocess, since opening a stream holds the GIL.

    The stream's files are in the run `folder`, or as near to it as exists, because their file
    system matters. If that cannot be written, they are in the temporary folder.
    """

    def __init__(self, folder: Path) -> None:
        existing = nearest_existing(folder)
        place = existing if os.access(existing, os.W_OK) else None
        self._path = Path(tempfile.mkdtemp(prefix=".billow-doctor-", dir=place)) / "doctor.sst"
        self._lifeline = Lifeline()
        self._process = spawn([*PYTHON, "-m", __name__, self._path], lifeline=self._lifeline)

    def contact(self) -> Contact:
        """Wait for the stream's contact. Raise OSError if none appears."""
        until = time.monotonic() + DEADLINE_S
        while (found := read_contact(self._path)[0]) is None:
            # An ADIOS2 build without SST exits the process that opens a stream.
            if (code := self._process.poll()) is not None:
                raise OSError(
                    f"The writer process exited with code {code}. Install ADIOS2 2.12 or later "
                    f"with SST support (found {_version('adios2')})."
                )
            if time.monotonic() > until:
                raise TimeoutError(f"The writer did not start within {DEADLINE_S:g} s.")
            time.sleep(0.02)
        return replace(found, version=adios_version())

    def close(self) -> None:
        """End the writer and remove its files."""
        self._process.kill()
        self._process.wait()
        shutil.rmtree(self._path.parent, ignore_errors=True)


def read_stream(contact: Contact) -> None:
    """Read the stream of a `ProbeWriter`, and raise unless its values arrive."""
    until, got = time.monotonic() + DEADLINE_S, []
    reader = streams.open_reader(
        "sst",
        Path(contact.path),
        contact=contact,
        name="doctor",
        silence_s=10.0,
        deadline_s=DEADLINE_S,
    )
    with closing(reader):
        while reader.state() in (StreamState.RUNNING, StreamState.STALLED):
            if time.monotonic() > until:
                raise TimeoutError(f"The stream did not arrive within {DEADLINE_S:g} s.")
            if (arrival := reader.poll()) is None:
                time.sleep(0.002)
                continue
            frame = arrival.read(arrival.boxes, ["E"])[0]
            assert isinstance(frame, Frame)
            got.append(int(frame.arrays["E/x"][0, 0]))
            arrival.release()
    if got != list(range(STEPS)):
        raise OSError(f"Sent iterations {list(range(STEPS))} but received {got}.")


def _write_steps(path: Path) -> None:

    unit = Unit(si=1.0)
    series = Series(
        grid=Grid(shape=(4, 4), spacing_m=(1.0, 1.0)),
        dt_s=1.0,
        software="billow doctor",
        units={"E/x": unit},
        meshes=frozenset({"E"}),
        mesh_position={"E/x": (0.5, 0.0)},
    )
    writer = streams.open_writer("sst", path, series, pressure=Backpressure())  # as in a run
    for step in range(STEPS):
        writer.put([_doctor_frame(step, unit)])
    writer.close()


def _doctor_frame(step: int, unit: Unit) -> Frame:
    return Frame(
        stream="doctor",
        iteration=step,
        time_s=float(step),
        dt_s=1.0,
        box=Box(index=0, offset=(0, 0), extent=(4, 4)),
        arrays={"E/x": np.full((4, 4), step, np.float32)},
        units={"E/x": unit},
    )


if __name__ == "__main__":
    exit_with_parent()
    _write_steps(Path(sys.argv[1]))
