"""Add what Slurm knows to the status of runs, without letting a page wait for it."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path

from workflow.commands.jobs.job import MANIFEST, JobStatus, read_manifest
from workflow.commands.jobs.query_pace import QueryPace
from workflow.commands.jobs.slurm import SlurmJob, statuses
from workflow.errors import ConfigError
from workflow.state.journal import run_file
from workflow.state.liveness import RunStatus
from workflow.system.commands import billow_command

IN_QUEUE = ("PENDING", "REQUEUED", "REQUEUE_HOLD", "REQUEUE_FED", "SPECIAL_EXIT")


@dataclass
class _Watched:
    """One submission of a run. Times of files are 0 if they do not exist."""

    job: SlurmJob
    folder: Path
    submitted_at: float  # the time of its manifest
    status: JobStatus | None = None
    problem: str = ""  # why Slurm has not answered
    waited_at: float | None = None  # the time of the journal while the job was last queued

    @property
    def may_change(self) -> bool:
        return self.status is None or self.status.active


class QueueWatch:
    """Queries the jobs whose runs are asked for, all at once and in the background."""

    def __init__(self) -> None:
        self._watched: dict[Path, _Watched] = {}
        self._pace = QueryPace()
        self._querying = threading.Lock()

    def __call__(self, folder: Path, run: RunStatus) -> RunStatus:
        """Return the status of a run, given what its own files show."""
        written_at = _modified_at(run_file(folder))
        if written_at and run.state in ("running", "waiting"):
            return run
        watched = self._submission(folder)
        if watched is None or (run.word == "ended" and written_at > watched.submitted_at):
            return run
        if watched.may_change and self._querying.acquire(blocking=False):
            if self._pace.take_turn(time.monotonic()):
                threading.Thread(target=self._query, daemon=True).start()
            else:
                self._querying.release()
        return _status(folder, run, watched, written_at)

    def _submission(self, folder: Path) -> _Watched | None:
        submitted_at = _modified_at(folder / MANIFEST)
        known = self._watched.get(folder)
        if known is None or known.submitted_at != submitted_at:
            try:
                job = SlurmJob.of(read_manifest(folder), folder)
            except ConfigError:
                return None
            if job is None:
                return None
            self._watched[folder] = _Watched(job, folder, submitted_at)
        return self._watched[folder]

    def _query(self) -> None:
        try:
            open_jobs = [watched for watched in [*self._watched.values()] if watched.may_change]
            for cluster in {watched.job.cluster for watched in open_jobs}:
                _update([watched for watched in open_jobs if watched.job.cluster == cluster])
        finally:
            self._querying.release()


def _update(of_cluster: list[_Watched]) -> None:
    try:
        answers = statuses([watched.job for watched in of_cluster])
    except ConfigError as e:  # Slurm is busy, or the folders were copied from their cluster
        for watched in of_cluster:
            watched.problem = str(e)
        return
    for watched, status in zip(of_cluster, answers, strict=True):
        if status.state in IN_QUEUE:
            watched.waited_at = _modified_at(run_file(watched.folder))
        watched.status, watched.problem = status, ""


def _status(folder: Path, run: RunStatus, watched: _Watched, written_at: float) -> RunStatus:
    job, name = watched.status, f"job {watched.job.id}"
    if job is None:
        asking = RunStatus(state="waiting", why=f"asking Slurm for {name}", over=False)
        return run if watched.problem else asking
    has_begun = written_at > watched.submitted_at
    text = f"{name} is {job.state} {job.detail}".rstrip()
    if job.state in IN_QUEUE:
        if written_at != watched.waited_at:  # the job has run since Slurm's answer
            return run
        return RunStatus(state="requeued" if has_begun else "queued", why=text, over=False)
    if job.active and (not has_begun or written_at == watched.waited_at):
        return RunStatus(state="running", why=f"starting; {text}", over=False)
    if not job.active and not written_at:
        why = f"{text}, and the run has not begun. See: {billow_command('logs', folder)}"
        return RunStatus(state="stopped" if job.state == "CANCELLED" else "failed", why=why)
    return replace(run, why=f"{run.why}; {text}")


def _modified_at(file: Path) -> float:
    try:
        return file.stat().st_mtime
    except OSError:
        return 0.0
