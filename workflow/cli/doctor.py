"""`billow doctor`: test whether this machine can run Billow."""

from __future__ import annotations

import multiprocessing
import os
import platform
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from workflow.driver.folder import PACKAGES, _version
from workflow.types import Box, Frame, Grid, Series, StreamState, Unit
from workflow.utils.install import install_command

STEPS = 3
DEADLINE_S = 30.0  # for the writer process to start
GIB = 2**30


def host_facts() -> dict[str, Any]:
    """Return the machine and package versions to store with benchmark results."""
    return {
        "name": socket.gethostname(),
        "system": platform.platform(),
        "cpus": os.cpu_count(),
        "python": sys.version.split()[0],
        "versions": {name: _version(name) for name in PACKAGES},
    }


def report() -> int:
    """Print the result of each check. Return 0 if all required checks pass, otherwise 3."""
    checks: list[tuple[str, Callable[[], str], bool]] = [
        ("python", lambda: sys.version.split()[0], True),
        ("processors", lambda: f"{os.cpu_count()}", True),
        ("shared memory", _shared_memory, True),
        ("packages", _packages, True),
        ("SST self-stream", _self_stream, True),
        ("ray", _ray, True),
        ("torch", _torch, True),
        ("tensorboard", _tensorboard, False),
    ]
    good = True
    for name, check, needed in checks:
        try:
            verdict, mark = check(), "ok"
        except Exception as e:  # any error fails the check
            verdict, mark = f"{type(e).__name__}: {e}", "FAILS" if needed else "absent"
            good = good and not needed
        print(f"{mark:7} {name:16} {verdict}", flush=True)
    print("this machine can run Billow" if good else "Billow cannot run: fix the failed checks")
    return 0 if good else 3


def _shared_memory() -> str:
    place = Path("/dev/shm")
    if not place.exists():
        return "no /dev/shm on this system: Ray uses files instead"
    free = shutil.disk_usage(place).free
    note = "" if free > GIB / 2 else "; small: set cluster.object_store_mb below it"
    return f"{free / GIB:.1f} GiB free in /dev/shm{note}"


def _packages() -> str:
    versions = {name: _version(name) for name in PACKAGES}
    missing = [name for name, version in versions.items() if version is None]
    if missing:
        raise ImportError(f"not installed: {', '.join(missing)}")
    return ", ".join(f"{name} {version}" for name, version in versions.items())


def _self_stream() -> str:
    """Stream three iterations from a subprocess over SST."""
    from workflow import streams
    from workflow.streams.contact import read_contact

    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="billow-doctor-") as folder:
        path = Path(folder) / "doctor.sst"
        # Use a subprocess: opening a stream holds the GIL until the other end connects.
        writer = multiprocessing.get_context("spawn").Process(target=_write_steps, args=(path,))
        writer.start()
        try:
            # An ADIOS2 build without SST exits the process that opens a stream.
            while read_contact(path)[0] is None:
                if writer.exitcode is not None:
                    raise OSError(
                        f"The writer process exited with code {writer.exitcode}. Install ADIOS2 "
                        f"2.12 or later with SST support (found {_version('adios2')})."
                    )
                if time.monotonic() - began > DEADLINE_S:
                    raise TimeoutError(f"The writer did not start within {DEADLINE_S:g} s.")
                time.sleep(0.02)
            reader = streams.open_reader(
                "sst", path, name="doctor", silence_s=10.0, deadline_s=DEADLINE_S
            )
            got: list[int] = []
            while reader.state() in (StreamState.RUNNING, StreamState.STALLED):
                arrival = reader.poll()
                if arrival is None:
                    if time.monotonic() - began > 60.0:
                        raise TimeoutError("no iteration within 60 s: is adios2 2.12 or later?")
                    time.sleep(0.002)
                    continue
                frame = arrival.read(arrival.boxes, ["E"])[0]
                assert isinstance(frame, Frame)
                got.append(int(frame.arrays["E/x"][0, 0]))
                arrival.release()
            reader.close()
        finally:
            writer.kill()
            writer.join()
    if got != list(range(STEPS)):
        raise OSError(f"Sent iterations {list(range(STEPS))} but received {got}.")
    return f"{STEPS} iterations from a subprocess in {time.monotonic() - began:.1f} s"


def _write_steps(path: Path) -> None:
    from workflow import streams

    unit = Unit(si=1.0)
    series = Series(
        grid=Grid(shape=(4, 4), spacing_m=(1.0, 1.0)),
        dt_s=1.0,
        software="billow doctor",
        units={"E/x": unit},
        meshes=frozenset({"E"}),
        mesh_position={"E/x": (0.5, 0.0)},
    )
    writer = streams.open_writer("sst", path, series)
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


def _ray() -> str:
    from workflow.runtime.ray_executor import RayExecutor

    began = time.monotonic()
    host = RayExecutor(address=None, object_store_mb=100, cpus={}, gpus={})
    try:
        node, started = host.start("doctor", "check", _Echo, {})
        host.result(started)
        if host.result(host.call(node, "echo", 1)) != 1:
            raise OSError("A test actor returned a wrong result.")
    finally:
        host.close()
    return f"started and responded in {time.monotonic() - began:.1f} s"


class _Echo:
    def echo(self, value: int) -> int:
        return value


def _torch() -> str:
    from workflow.plugins import load

    device = load("learners.autoencoder:resolve_device", "doctor")("auto")
    return f"learners compute on {device}"


def _tensorboard() -> str:
    version = _version("tensorboard")
    if version is None:
        raise ImportError(f"not installed. Run: {install_command('tensorboard')}")
    return f"curves are exported, tensorboard {version}"
