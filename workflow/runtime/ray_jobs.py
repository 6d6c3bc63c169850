"""A client of the Ray Jobs API, which finds jobs by their run folder."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray.exceptions

from workflow.data.plugins import shorten
from workflow.errors import ConfigError
from workflow.system.install import install_command

FOLDER = "billow_run_folder"  # a key of a job's metadata
STOP_S = 120  # time for the last checkpoint; Ray's default is 3 s


class RayJobs:
    """The job server at an HTTP address. Every method raises ConfigError if a request fails."""

    def __init__(self, address: str) -> None:
        self._address = address
        try:
            import ray.dashboard.optional_deps  # noqa: F401
            from ray.job_submission import JobSubmissionClient
        except ImportError as e:
            raise ConfigError(f"Ray Jobs needs an extra. Run: {install_command('jobs')}") from e
        for name in ("ray", "ray.dashboard.modules.dashboard_sdk"):
            logging.getLogger(name).setLevel(logging.WARNING)
        for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):  # they would override `address`
            os.environ.pop(name, None)
        with self._request():
            self._client: Any = JobSubmissionClient(address)

    def submit(self, command: str, *, files: Path, folder: Path) -> str:
        """Run a shell command in an uploaded copy of `files`, and return the job's ID."""
        if (job := self.find(folder)) and self.status(job)[0] in ("PENDING", "RUNNING"):
            raise ConfigError(f"{folder} already has job {job}. Cancel it first.")
        variables = {"RAY_JOB_STOP_WAIT_TIME_S": str(STOP_S)}
        with self._request():
            return str(
                self._client.submit_job(
                    entrypoint=command,
                    runtime_env={"working_dir": str(files), "env_vars": variables},
                    metadata={FOLDER: str(folder)},
                )
            )

    def find(self, folder: Path) -> str | None:
        """Return the ID of the latest job with this run folder."""
        with self._request():
            jobs = self._client.list_jobs()
        own = [j for j in jobs if j.submission_id and (j.metadata or {}).get(FOLDER) == str(folder)]
        return str(max(own, key=lambda job: job.start_time or 0).submission_id) if own else None

    def status(self, job: str) -> tuple[str, int | None]:
        """Return a job's state, such as "RUNNING", and its exit code if known."""
        with self._request():
            info = self._client.get_job_info(job)
        return info.status.value, info.driver_exit_code

    def logs(self, job: str) -> str:
        """Return a job's output so far."""
        with self._request():
            return str(self._client.get_job_logs(job))

    def stop(self, job: str) -> None:
        """Send SIGTERM to a job."""
        with self._request():
            self._client.stop_job(job)

    @contextmanager
    def _request(self) -> Iterator[None]:
        try:
            yield
        except (OSError, RuntimeError, ValueError, ray.exceptions.RayError) as e:
            raise ConfigError(f"Ray Jobs at {self._address}: {shorten(str(e), 600)}") from e
