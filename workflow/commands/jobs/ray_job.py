"""Submit a run to an existing Ray cluster through Ray Jobs."""

from __future__ import annotations

import shlex
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from workflow.commands.jobs.job import CONFIG, MANIFEST, JobStatus, write_job
from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.runtime.ray_jobs import RayJobs

STAGED = "billow-submitted"  # holds the config in the uploaded folder
NOT_SHARED = (
    "The cluster does not see the run folder. Pass --out with a durable path on the cluster."
)


def entrypoint(words: Sequence[str], *, python: str, shared: Path | None = None) -> str:
    """Return the shell line for a Billow command. It fails unless it sees the folder `shared`."""
    line = shlex.join(["exec", python, "-u", "-m", "billow", *words, "--address=auto"])
    if shared is None:
        return line
    manifest = shlex.quote(str(shared / MANIFEST))
    return f"test -e {manifest} || {{ echo {shlex.quote(NOT_SHARED)}; exit 2; }}; {line}"


def staged_config() -> str:
    """Return the path of the config in the job's working folder."""
    return f"{STAGED}/{CONFIG}"


def submit(
    address: str, line: str, *, config: Config | None, files: Sequence[Path], folder: Path
) -> RayJob:
    """Upload the config and `files`, and run a shell line among them as the job of `folder`."""
    server = RayJobs(address)
    with tempfile.TemporaryDirectory(prefix="billow-job-") as temporary:
        staged = Path(temporary)
        (staged / STAGED).mkdir()
        if config is not None:
            write_job(staged / STAGED, config)
        for path in dict.fromkeys(files):
            if (target := staged / path.name).exists():
                raise ConfigError(f"Two files to upload are named {path.name}. Rename one.")
            try:
                if path.is_dir():
                    shutil.copytree(
                        path, target, ignore=shutil.ignore_patterns("__pycache__", ".*")
                    )
                else:
                    shutil.copy(path, target)
            except OSError as e:
                raise ConfigError(f"Cannot upload {path}: {e}") from e
        return RayJob(server.submit(line, files=staged, folder=folder), server)


def find(address: str, folder: Path) -> RayJob | None:
    """Return the latest job of a run folder that the server knows."""
    server = RayJobs(address)
    job_id = server.find(folder)
    return None if job_id is None else RayJob(job_id, server)


class RayJob:
    """A `Job` under Ray Jobs, which always allows time for a checkpoint when it is cancelled."""

    def __init__(self, job_id: str, server: RayJobs) -> None:
        self.id, self._server = job_id, server

    def status(self) -> JobStatus:
        state, code = self._server.status(self.id)
        code = 130 if state == "STOPPED" else code
        return JobStatus(state=state, active=state in ("PENDING", "RUNNING"), exit_code=code)

    def output(self, offset: int) -> bytes:
        return self._server.logs(self.id).encode()[offset:]

    def cancel(self, *, now: bool) -> None:
        self._server.stop(self.id)
