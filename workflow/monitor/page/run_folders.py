"""Find the runs to compare, and give them short names."""

from __future__ import annotations

import logging
import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from workflow.errors import ConfigError
from workflow.monitor.run_stats import sanitise
from workflow.state.journal import FOLDER
from workflow.state.liveness import SUMMARY

log = logging.getLogger(__name__)

SHORT = 20  # characters; longer names lose the words that all of them start with


def is_run(folder: Path) -> bool:
    """Return whether a folder has a journal."""
    return os.path.isdir(folder / FOLDER)


def find_runs(paths: Sequence[Path]) -> list[Path]:
    """Return the given run folders, and those directly inside the other paths, once each.

    A run that has lost its journal is included, so that the table reports it.

    Raises:
        ConfigError: A path does not exist, or no path leads to a journal.
    """
    found: dict[str, Path] = {}
    without_runs = []
    for path in paths:
        if not os.path.exists(path):
            raise ConfigError(f"{path} is not a run folder: it does not exist.")
        runs = runs_in(path)
        for run in runs:
            found.setdefault(os.path.realpath(run), run)
        if not runs:
            without_runs.append(path)
    if not any(map(is_run, found.values())):
        raise ConfigError(
            f"{paths[0]} is not a run folder: it has no journal/, and neither has a folder in it. "
            "Pass the folder that `billow run` printed."
        )
    for path in without_runs:
        log.warning("Skipping %s, which is not a run folder and contains none.", path)
    return list(found.values())


def runs_in(path: Path) -> list[Path]:
    """Return a run folder itself, or the runs directly inside another folder."""
    return [path] if _was_run(path) else sorted(filter(_was_run, _children(path)), key=_order)


def short_names(folders: Sequence[Path]) -> list[str]:
    """Name each folder by the shortest end of its path that tells it from the others."""
    parts = [Path(os.path.abspath(folder)).parts for folder in folders]
    names = [own[-1] for own in parts]
    for depth in range(2, max(map(len, parts)) + 1):
        uses = Counter(names)
        names = [
            name if uses[name] == 1 else str(Path(*own[-depth:]))
            for name, own in zip(names, parts, strict=True)
        ]
    cut, longest = 0, max(map(len, names))
    for separator in re.finditer(r"[-_/ ]", min(names, key=len)[:-1]):
        start = separator.string[: separator.end()]
        if longest - cut > SHORT and all(name.startswith(start) for name in names):
            cut = len(start)
    return [sanitise(f"…{name[cut:]}" if cut else name, 255) for name in names]


def _was_run(folder: Path) -> bool:
    files = (folder / SUMMARY, folder / "config.yaml")
    return is_run(folder) or all(map(os.path.isfile, files))


def _children(path: Path) -> list[Path]:
    try:
        return list(path.iterdir())
    except OSError:  # a file, or a folder of another user
        return []


def _order(folder: Path) -> list[str]:
    """Return a sort key that puts run-2 before run-10, and lr-0.003 before lr-0.01."""
    words = re.split(r"(?<![.\d])(\d+)", folder.name)
    return [word.zfill(20) if word.isdecimal() else word for word in words]
