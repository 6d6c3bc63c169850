"""Tell whether the user's code has changed while a job waited. A job runs the current files."""

from __future__ import annotations

import hashlib
import json
import os
import shlex
from pathlib import Path

from workflow.commands.jobs.job import CODE
from workflow.commands.jobs.settings import SlurmSettings
from workflow.config.loader import Config
from workflow.state.plugin_code import user_files
from workflow.system.process.programs import SCRIPTS

VERSION = 1
MAX_BYTES = 2**26  # that are compared of a file, which may be a container's image


def record_code(folder: Path, settings: SlurmSettings, config: Config) -> None:
    """Store the digests of the plug-ins, and of the programs and scripts that commands name."""
    files = [*user_files(config.model_dump(mode="json")).values()]
    words = shlex.split(settings.simulation or "")
    if config.source.ensemble is not None:
        words += config.source.ensemble.command or []
    named = filter(os.path.isfile, words)
    files += [Path(name) for name in named if name.endswith(SCRIPTS) or os.access(name, os.X_OK)]
    digests = {str(file.absolute()): _digest(file) for file in files}
    (folder / CODE).write_text(json.dumps({"version": VERSION, "files": digests}) + "\n")


def changed_code(folder: Path) -> list[str]:
    """Return the recorded files that have other contents now. A container may not see all."""
    digests = json.loads((folder / CODE).read_text())["files"]
    return [file for file, digest in digests.items() if _digest(Path(file)) not in (digest, None)]


def _digest(file: Path) -> str | None:
    try:
        with file.open("rb") as opened:
            return hashlib.sha256(opened.read(MAX_BYTES)).hexdigest()
    except OSError:
        return None
