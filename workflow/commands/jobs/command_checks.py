"""Check the commands of a Slurm job before it waits in the queue."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from workflow.commands.jobs import container_trial
from workflow.commands.jobs.settings import SlurmSettings
from workflow.commands.jobs.slurm_commands import command
from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.system.files import nearest_existing
from workflow.system.process import host
from workflow.system.process.programs import (
    NO_SHELL,
    OPERATOR,
    shell_expansion,
    shell_operator,
    why_unstartable,
)


def check_commands(settings: SlurmSettings, config: Config, folder: Path) -> Iterator[str]:
    """Yield warnings about a job's commands, and raise ConfigError if one cannot start."""
    for option, line in {
        "--simulation": settings.simulation,
        "--container": settings.container,
    }.items():
        if line:
            yield from _check_line(settings, option, line)
    if settings.container:
        yield from _try_container(settings, folder)
    elif host.in_container() and not settings.python:
        raise ConfigError("Billow runs in a container here, so the job needs --container too.")
    else:
        yield from _check_start(settings, "--python", [settings.interpreter])
    ensemble = config.source.ensemble
    if ensemble is None or not ensemble.command:
        return
    for word in filter(OPERATOR.fullmatch, ensemble.command):
        yield f"source.ensemble.command: '{word}' is shell syntax. {NO_SHELL}"
    start = [*takewhile(lambda word: "{" not in word, ensemble.command)]  # of every member
    if start and not ensemble.launcher:
        yield from _check_start(settings, "source.ensemble.command", start)


def _check_line(settings: SlurmSettings, option: str, line: str) -> Iterator[str]:
    words = shlex.split(line)
    syntax = shell_operator(line) or shell_expansion(line)
    if syntax:
        message = f"{option}: '{syntax}' is shell syntax. {NO_SHELL}"
        if OPERATOR.fullmatch(syntax) and syntax in words:  # and not a part of a formula
            raise ConfigError(message)
        yield message
    if os.path.isfile(words[0]):  # srun also looks in the current folder
        words[0] = os.path.abspath(words[0])
    yield from _check_start(settings, option, words)


def _check_start(settings: SlurmSettings, option: str, words: list[str]) -> Iterator[str]:
    if problem := why_unstartable(words):
        yield _unless_set_up(f"{option}: {problem}", may_be=_may_be_set_up(settings, words[0]))


def _may_be_set_up(settings: SlurmSettings, program: str) -> bool:
    """Return whether the set-up lines, which do not run here, may provide a program."""
    setup = "\n".join(settings.setup)
    if not setup or re.search(r"[=$~]", program):
        return False
    changes_files = re.search(r"\b(cd|make|cp|ln|tar|sbcast)\b", setup)
    return "/" not in program or Path(program).name in setup or bool(changes_files)


def _unless_set_up(problem: str, *, may_be: bool) -> str:
    if not may_be:
        raise ConfigError(problem)
    return f"{problem} The job will fail unless its set-up lines change that."


def _try_container(settings: SlurmSettings, folder: Path) -> Iterator[str]:
    """Start the container as the job's script does."""
    start = ["/bin/bash", "-c", host.SCRIPT.read_text(), "bash", *settings.container_words]
    # The image may hold an earlier release, which lacks the module.
    start += [settings.interpreter, "-P", "-c", Path(container_trial.__file__).read_text()]
    arguments = [os.readlink("/proc/self/ns/pid"), os.getcwd(), str(nearest_existing(folder))]
    line = container_trial.LINE
    script = f"trap '' USR1; exec {shlex.join(start)} $$ {shlex.join(arguments)} < <(echo {line})"
    try:
        if line in command("/bin/bash", "-c", script):
            return
        reason = "It must pass on standard output"
    except ConfigError as e:
        reason = str(e).splitlines()[-1].rstrip(".")
    problem = f"--container cannot run Billow with '{settings.interpreter}': {reason}."
    yield _unless_set_up(problem, may_be=bool(settings.setup))
