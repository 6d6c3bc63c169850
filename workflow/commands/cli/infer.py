"""Options of `billow infer`, which is implemented in `workflow.commands.inference`."""

from __future__ import annotations

import argparse
import math
from contextlib import suppress
from dataclasses import fields
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand, add_allow_changed_code, add_trust
from workflow.errors import sanitise_text

EXAMPLES = """MODEL is a run folder, a checkpoint or a file from `billow export`. SOURCE is a live
stream or a recording; if radiation is a separate series, list it second. When a live stream is too
fast, outputs are dropped and counted, so that the simulation does not wait.

examples:
  billow infer khi.safetensors --on unseen.bp5 --out predictions.bp5
  billow infer runs/khi-fields-20260101-120000 --follow --on simData.sst --out predictions.sst
"""
COUNTS = {
    "--actors": "Ray actors that share the boxes (default: 0, compute in this process)",
    "--threads": "PyTorch threads per actor (default: 1)",
    "--draws": "clouds that an inversion draws per frame (default: 1)",
    "--queue": "outputs of a live source that may wait (default: 8)",
    "--skip-every": "under back-pressure, skip every N-th residual block (default: 0, none)",
    "--readers": "readers that an output stream waits for at the start (default: 1)",
}


def _parameter(text: str) -> tuple[str, float]:
    name, _, value = text.rpartition("=")
    with suppress(ValueError):
        if name and math.isfinite(float(value)):
            return name, float(value)
    raise argparse.ArgumentTypeError(f"'{text}' is not NAME=NUMBER")


def add_commands(add: AddCommand) -> None:
    add_options(add("infer", run, EXAMPLES))


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments to its parser."""
    add = command.add_argument
    add("model", type=Path, metavar="MODEL")
    add(
        "--on",
        type=Path,
        nargs="+",
        action="extend",
        required=True,
        metavar="SOURCE",
        help="the input data",
    )
    add(
        "--out",
        type=Path,
        required=True,
        metavar="STREAM",
        help="a new .sst, .bp5 or .pvd (ParaView)",
    )
    add(
        "--parameter",
        type=_parameter,
        action="append",
        dest="parameters",
        metavar="NAME=VALUE",
        help="a parameter of the model, in place of the source's own; may be repeated",
    )
    add("--follow", action="store_true", help="switch to each new checkpoint of the run")
    add_trust(command)
    add_allow_changed_code(command)
    add("--lossless", action="store_true", help="make a live source wait; never skip or drop")
    for flag, text in COUNTS.items():
        add(flag, type=int, metavar="N", help=text)
    add(
        "--wait",
        type=float,
        metavar="SECONDS",
        help="for a stream to appear (default: 60), or an unclosed file to grow (at least 300)",
    )
    add("--plain", action="store_true", help="print lines, not live progress")


def run(options: argparse.Namespace) -> int:
    """Run the inference and return the exit code. Errors propagate to `main`."""
    from workflow.commands.inference.run import Settings, infer  # only now: it opens streams
    from workflow.system.progress import Progress

    given = {f.name: getattr(options, f.name) for f in fields(Settings)}
    given["parameters"] = dict(options.parameters or ())
    settings = Settings(**{name: value for name, value in given.items() if value is not None})
    screen = Progress(plain=options.plain)
    summary = infer(options.model, options.on, options.out, settings, screen)
    for line in summary.text(with_actors=settings.actors > 0).splitlines():
        screen.print(sanitise_text(line))
    return 130 if summary.interrupted else 3 if summary.source_lost else 0
