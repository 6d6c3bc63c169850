"""Create the run folder, which all other tools read.

config.yaml     the resolved config
manifest.json   versions, seed, plug-ins, host facts
code/           copies of the user's plug-in files, which are never imported
journal/        *.jsonl, one file per process
checkpoints/    weights, optimizer, normalisation
recording/      an archive for each restart of the stream, if source.record is set
telemetry/      counters of all hosts, and the diagnosis
tensorboard/    event files of the TensorBoard logger
stream/ logs/   the streams' contact files, and process output
snapshots/      caches of a long journal's overview and charts
page.url        address of the live page
summary.json    results of the run
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow.config.loader import dump_config
from workflow.data import saved_objects
from workflow.driver.planning.plan import Plan
from workflow.errors import ConfigError
from workflow.state.checkpoint import list_checkpoints
from workflow.state.journal import encode
from workflow.state.plugin_code import copy_code, references
from workflow.system.commands import FROM_PYTHON, billow_command
from workflow.system.credentials import protect_credentials
from workflow.system.files import dated_path, replacing

PACKAGES = ("billow", "adios2", "numba", "numpy", "ray", "torch", "safetensors")


def make_run_folder(out: Path | None, name: str) -> Path:
    """Create an empty run folder; raise ConfigError if it is in use or cannot be written."""
    folder = out or dated_path(Path("runs"), name)
    try:
        while out is None and not _claim(folder):  # the runs of a sweep start together
            folder = dated_path(Path("runs"), name)
        if folder.exists() and any(folder.iterdir()):
            raise ConfigError(
                f"--out {folder}: the folder already contains files. Choose an empty or new folder."
                + _how_to_continue(folder)
            )
        (folder / "journal").mkdir(parents=True, exist_ok=True)
    except OSError as e:
        raise ConfigError(f"--out {folder}: cannot make the run folder: {e}.") from e
    return folder.resolve()


def _how_to_continue(folder: Path) -> str:
    if list_checkpoints(folder):
        command = billow_command("run", "--resume", folder)
        flag = "" if FROM_PYTHON.get() else "add --continue, or "
        return f" To go on with the run in it, {flag}use: {command}"
    if (folder / "manifest.json").exists() and not FROM_PYTHON.get():
        return " Its run has no checkpoint to --resume from; add --continue to start it again."
    return ""


def _claim(folder: Path) -> bool:
    """Create a folder, unless another process has just done so."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):
        folder.mkdir()
        return True
    return False


def describe_run(folder: Path, plan: Plan, *, inline: bool, command: list[str]) -> None:
    """Write config.yaml and manifest.json. The manifest lists earlier starts of a resumed run."""
    values = plan.config.model_dump(mode="json")
    protect_credentials(folder, [values, command])
    with replacing(folder / "config.yaml") as new:
        new.write_text(dump_config(plan.config, plan.given))
    copy_code(values, folder)
    plug_ins = {
        "producer": plan.producer,
        "chain": plan.chain,
        "normaliser": plan.normaliser,
        "keep": plan.keep,
        "draw": plan.draw,
        "evict": plan.evict,
        "model": plan.model,
        "optimizer": plan.optimizer,
        "rule": plan.rule,
        "attacks": dict(plan.attacks),
    }
    manifest = {
        "command": command,
        "seed": plan.config.seed,
        "inline": inline,
        "plug_ins": {name: repr(plug_in) for name, plug_in in plug_ins.items()},
        "modules": saved_objects.module_sizes(references(plan.config.learners.model)),
        "versions": {name: _version(name) for name in PACKAGES},
        "python": sys.version.split()[0],
        "host": {
            "name": socket.gethostname(),
            "system": platform.platform(),
            "cpus": os.cpu_count(),
        },
        "started": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        "pid": os.getpid(),
        "earlier": _starts(folder),
    }
    write_json(folder / "manifest.json", manifest)


def _starts(folder: Path) -> list[dict[str, Any]]:
    """Return the time, host and command of each earlier start of this run."""
    try:
        last = json.loads((folder / "manifest.json").read_text())
    except OSError, ValueError:
        return []
    return [
        *last.get("earlier", ()),
        {name: last[name] for name in ("started", "command", "host", "pid")},
    ]


def write_json(path: Path, value: Mapping[str, Any]) -> None:
    """Write JSON atomically, encoding non-finite numbers as the journal does."""
    with replacing(path) as new:
        new.write_text(json.dumps(json.loads(encode(value)), indent=2) + "\n")


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
