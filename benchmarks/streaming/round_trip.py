"""The time from a simulation's output to its forecast by `billow infer`, beside a bare SST echo.

The simulation and the echo are processes that use only ADIOS2's Python bindings. The echo sends
each field back as float32. The model is the U-Net of `billow init --from`, on one thread.

ADIOS2 leaves Nagle's algorithm on, which makes small messages wait. For a second, tuned echo,
both processes turn it off. The simulation that talks to Billow is not tuned.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from workflow.streams.adios.engine import adios2, loopback
from workflow.streams.sst.tuning import NoDelaySockets
from workflow.system.processes import python_environment

SIDES = (32, 256)
WARM_UP = 20


def _open(folder: Path, name: str, mode: str) -> Any:
    io = (adios := adios2.Adios()).declare_io(name)
    io.set_engine("SST")
    io.set_parameters({"DataTransport": "WAN", "NetworkInterface": loopback()})
    stream = adios2.Stream(io, str(folder / name), mode)
    stream.owner = adios  # which must outlive it
    return stream


def _put(stream: Any, name: str, values: Any) -> None:
    stream.begin_step()
    stream.write(name, values, values.shape, [0] * values.ndim, values.shape)
    stream.end_step()


def _field(side: int, step: int) -> Any:
    y, x = np.indices((side, side)) * 2 * np.pi / side
    return 300 + 20 * np.sin(x - 0.1 * step) + 10 * np.cos(2 * y + 0.2 * step)


def simulate(folder: Path, side: int, steps: int, tuned: bool) -> None:
    """Print the median round trip [ms]."""
    sockets = NoDelaySockets()
    out, back, times = _open(folder, "state", "w"), _open(folder, "predictions", "r"), []
    for step in range(WARM_UP + steps):
        field, began = _field(side, step), time.perf_counter()
        _put(out, "T", field)
        back.begin_step()
        assert back.read("forecast/target").size == field.size
        back.end_step()
        times.append(time.perf_counter() - began)
        if tuned and step < WARM_UP:
            sockets.turn()
    out.close()
    back.begin_step()  # waits for the end
    back.close()
    print(1e3 * statistics.median(times[WARM_UP:]))


def echo(folder: Path, tuned: bool) -> None:
    sockets = NoDelaySockets()
    source, out = _open(folder, "state", "r"), _open(folder, "predictions", "w")
    while source.begin_step() == adios2.bindings.StepStatus.OK:
        if tuned:
            sockets.turn()
        field = source.read("T")
        source.end_step()
        _put(out, "forecast/target", field.astype(np.float32)[None, None])
    source.close()
    out.close()


def _python(statement: str) -> list[str]:
    return [sys.executable, "-c", f"from {__name__} import *; {statement}"]


def round_trip_ms(folder: Path, side: int, steps: int, server: list[str], tuned: bool) -> float:
    options: dict[str, Any] = {"cwd": folder, "env": python_environment(), "text": True}
    with subprocess.Popen(server, stdout=subprocess.DEVNULL, **options) as other:
        try:
            client = _python(f"simulate(Path(), {side}, {steps}, {tuned})")
            result = float(subprocess.check_output(client, timeout=120, **options))
            other.wait(30)
        finally:
            other.kill()
    return result


def trained_model(folder: Path, side: int) -> tuple[Path, float]:
    """Return the export of a briefly trained model, and the median time [ms] of one prediction."""
    import torch

    import billow
    from workflow.commands.suggestion.inventory import take_inventory
    from workflow.commands.suggestion.suggest import suggest_config

    with adios2.Stream(str(folder / "train.bp"), "w") as stream:
        for step in range(8):
            _put(stream, "T", _field(side, step))
    (folder / "train.yaml").write_text(suggest_config(take_inventory(folder / "train.bp")))
    run = billow.run(folder / "train.yaml", "limits.max_steps=2", out=folder / "run", inline=True)
    file = folder / "model.safetensors"
    call([sys.executable, "-m", "billow", "export", run.folder, "--out", file, "--allow-failing"])
    model, times = billow.load_model(file), []
    torch.set_num_threads(1)
    for step in range(2 * WARM_UP):
        inputs, began = {"input": _field(side, step)[None, None]}, time.perf_counter()
        model.predict(inputs)
        times.append(time.perf_counter() - began)
    return file, 1e3 * statistics.median(times[WARM_UP:])


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the round trip beside its target: twice the echo, plus the model's time."""
    rows = []
    for side in SIDES[:1] if quick else SIDES:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            model, model_ms = trained_model(folder, side)
            infer = [sys.executable, "-m", "billow", "infer", str(model)]
            servers = [
                [*infer, "--on", "state.sst", "--out", "predictions.sst"],
                _python("echo(Path(), False)"),
                _python("echo(Path(), True)"),
            ]
            rounds = [
                [round_trip_ms(folder, side, 50, s, s is servers[-1]) for s in servers]
                for _ in range(1 if quick else 3)
            ]
        ours, *echoes = map(statistics.median, zip(*rounds, strict=True))
        for kind, echo_ms in zip(("bare", "tuned"), echoes, strict=True):
            target = f"2 x {kind} echo ({echo_ms:.2f}) + model ({model_ms:.2f})"
            rows.append(row(f"{side} x {side}", "ms", ours, target, 2 * echo_ms + model_ms))
    show("Round trip of a forecast", rows, 2)
    return rows
