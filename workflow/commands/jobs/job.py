"""The files of a submitted job, and the interface of its scheduler.

job/manifest.json   format version, scheduler, job ID, and the address of a Ray job server
job/config.yaml     the keys that the submitted config and its overrides set
job/job.sbatch      the Slurm script
job/with_host.sh    what that script starts a container with
job/code.json       digests of the user's code at the submission to Slurm
job/job.log         its output, over all requeues
job/exit_code       written when a Slurm job ends for good
job/simulation.log  the output of --simulation, whose exit code is in job/simulation_exit_code
job/cancel          asks a Slurm job to stop without a requeue
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from workflow.driver.source.job_context import SIMULATION_EXIT_CODE
from workflow.errors import ConfigError
from workflow.system.credentials import protect_credentials

if TYPE_CHECKING:
    from workflow.config.loader import Config

VERSION = 1
MANIFEST, CONFIG = "job/manifest.json", "job/config.yaml"
SCRIPT, LOG = "job/job.sbatch", "job/job.log"
WITH_HOST, CODE = "job/with_host.sh", "job/code.json"
EXIT_CODE, CANCEL = "job/exit_code", "job/cancel"


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """A job as its scheduler sees it. An `active` job is queued or running."""

    state: str
    active: bool
    detail: str = ""
    exit_code: int | None = None


class Job(Protocol):
    """A submitted run."""

    id: str

    def status(self) -> JobStatus:
        """Query the scheduler."""

    def output(self, offset: int) -> bytes:
        """Return the job's output from a byte offset."""

    def cancel(self, *, now: bool) -> None:
        """Ask the run to stop with a checkpoint or, with `now`, have the scheduler end it."""


def write_job(folder: Path, config: Config) -> None:
    """Store the config, so that later edits do not affect a queued or requeued job."""
    from workflow.config.loader import dump_given  # `billow status` does without pydantic

    try:
        (folder / "journal").mkdir(parents=True, exist_ok=True)
        protect_credentials(folder, config.model_dump(mode="json"))
        (folder / CONFIG).parent.mkdir(exist_ok=True)
        (folder / CONFIG).write_text(dump_given(config))
        for stale in (EXIT_CODE, CANCEL, SIMULATION_EXIT_CODE):
            (folder / stale).unlink(missing_ok=True)
        if not (folder / MANIFEST).exists():
            write_manifest(folder)
    except OSError as e:
        raise ConfigError(f"--out {folder}: cannot make the run folder: {e}.") from e


def write_manifest(folder: Path, **fields: str) -> None:
    """Record how to find the job."""
    (folder / MANIFEST).write_text(json.dumps({"version": VERSION, **fields}) + "\n")


def read_manifest(folder: Path) -> dict[str, Any]:
    """Return a job's manifest, which is empty if the run was not submitted."""
    try:
        manifest = dict(json.loads((folder / MANIFEST).read_text()))
    except FileNotFoundError, NotADirectoryError:
        return {}
    except (OSError, ValueError, TypeError) as e:
        raise ConfigError(f"{folder / MANIFEST} cannot be read: {e}") from e
    if manifest.get("version") != VERSION:
        raise ConfigError(f"{folder / MANIFEST} has an unknown format. Update Billow.")
    return manifest
