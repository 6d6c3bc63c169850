"""Write and submit a Slurm batch script, and query or cancel its job."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from workflow.commands.jobs.job import (
    CANCEL,
    EXIT_CODE,
    LOG,
    SCRIPT,
    WITH_HOST,
    JobStatus,
    write_manifest,
)
from workflow.commands.jobs.slurm_commands import command
from workflow.commands.jobs.slurm_options import merge
from workflow.errors import ConfigError
from workflow.system import gpus
from workflow.system.credentials import protect_credentials
from workflow.system.process import host

if TYPE_CHECKING:
    from workflow.commands.jobs.settings import SlurmSettings

# The settings that `job_main` needs inside the allocation.
RUNTIME = (
    "nodes",
    "container",
    "interface",
    "simulation",
    "simulation_nodes",
    "simulation_tasks",
    "simulation_option",
    "stop_simulation",
)
SHARING = {"--cpus-per-task", "--cpus-per-gpu", "--oversubscribe", "--exclusive"}
FINAL = {
    "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY",
    "PREEMPTED", "TIMEOUT",
}  # fmt: skip
# Slurm lets these variables override a script's directives.
OVERRIDING = {
    "time": "SBATCH_TIMELIMIT", "mem": "SBATCH_MEM_PER_NODE", "requeue": "SBATCH_NO_REQUEUE",
}  # fmt: skip
# Prefixes of the variables that describe a job, and of those among them that a site or user sets.
OF_A_JOB = (
    "SLURM_",
    "SLURMD_",
    "SRUN_",
    "PMI_",
    "PMIX_",
    gpus.CUDA,
    gpus.HIP,
    gpus.ROCR,
    gpus.ORDINAL,
)
PREFERENCES = (
    "SLURM_CONF",
    "SLURM_CLUSTERS",
    "SLURM_JWT",
    "SLURM_MPI_TYPE",
    "SLURM_ACCOUNT",
    "SLURM_HINT",
    "PMIX_MCA_",
)
QUEUE_FORMAT = "%i|%T|%R|%L|%o"
TEMPORARY = ("TMPDIR", "TMP", "TEMP", "RAY_TMPDIR", "XDG_RUNTIME_DIR")


def batch_script(settings: SlurmSettings, folder: Path, name: str, *, doctor: bool = False) -> str:
    """Return the script of a job that trains in `folder` or, with `doctor`, checks its nodes."""
    from workflow.commands.jobs.settings import LISTS, flag  # `billow status` does without pydantic

    if not str(folder).isprintable() or "\\" in str(folder):
        raise ConfigError("--out: Slurm cannot log to a path with a backslash or a line break.")
    values = {
        "job-name": name,
        "nodes": settings.nodes,
        "ntasks-per-node": 1,
        "cpus-per-task": settings.cpus,
        "gpus-per-node": None if settings.gpus == "0" else settings.gpus,
        "mem": settings.memory,
        "time": settings.time,
        "partition": settings.partition,
        "account": settings.account,
        "output": str(folder / LOG).replace("%", "%%"),
        "open-mode": "append",
        "signal": f"B:USR1@{settings.warning_s}",
    }
    options = [f"--{key}={value}" for key, value in values.items() if value is not None]
    options += ["--requeue", "--no-kill"]
    if not settings.cpus and SHARING.isdisjoint(o.partition("=")[0] for o in settings.option):
        options.append("--exclusive")
    main = [settings.interpreter, "-P", "-m", "workflow.commands.jobs.job_main"]
    if settings.container:
        main = ["bash", str(folder / WITH_HOST), *settings.container_words, *main]
    start = [f"exec {shlex.join(main)}", shlex.quote(str(folder))]
    for key in RUNTIME:
        value = getattr(settings, key)
        if value is True:
            start.append(flag(key))
            continue
        each = value if key in LISTS else [value]
        start += [f"{flag(key)}={shlex.quote(str(item))}" for item in each if item]
    lines = [
        "#!/bin/bash",
        *map(_directive, merge(options, settings.option)),
        "",
        "set -e",
        "trap '' USR1 USR2  # until Billow handles the warning",
        f"cd {shlex.quote(os.getcwd())}",
        *settings.setup,
        "",
        "# Starts Ray and the simulation with srun, then `billow run job/config.yaml --continue`.",
        "# On SIGUSR1 or SIGUSR2 it writes a checkpoint and requeues the job.",
        " \\\n    ".join([*start, *["--doctor"] * doctor]),
    ]
    return "\n".join(lines) + "\n"


def _directive(option: str) -> str:
    """Quote for sbatch, which treats a backslash as an escape inside any quotes."""
    name, equals, value = option.partition("=")
    if value and shlex.quote(value) != value:
        value = '"' + re.sub(r'(["\\])', r"\\\1", value) + '"'
    return f"#SBATCH {name}{equals}{value}"


def _of_enclosing_job() -> set[str]:
    """Return the variables of the job that this process runs in, such as a Jupyter server's.

    A new job would inherit those that it does not set, and srun would take them for options.
    """
    job = os.environ.get("SLURM_JOB_ID")
    if not job:
        return set()
    names = {n for n in os.environ if n.startswith(OF_A_JOB) and not n.startswith(PREFERENCES)}
    # A folder that is named after a job is removed at its end.
    return names | {n for n in TEMPORARY if job in re.findall(r"\d+", os.environ.get(n, ""))}


def submit(script: str, folder: Path) -> SlurmJob:
    """Submit a script. Raise ConfigError with Slurm's reason if it is rejected."""
    protect_credentials(folder, script)  # as in --setup
    (folder / SCRIPT).write_text(script)
    (folder / WITH_HOST).write_text(host.SCRIPT.read_text())
    names = re.findall(r"^#SBATCH --([\w-]+)", script, re.M)
    unset = frozenset(OVERRIDING.get(n, f"SBATCH_{n.upper().replace('-', '_')}") for n in names)
    unset |= _of_enclosing_job()
    try:
        output = command("sbatch", "--parsable", str(folder / SCRIPT), unset=unset)
    except ConfigError as e:
        raise ConfigError(f"The job was not submitted. {e}") from e
    found = re.search(r"^(\d+)(?:;(\S+))?$", output, re.M)
    if not found:
        raise ConfigError(f"sbatch returned no job ID: {output!r}")
    write_manifest(folder, scheduler="slurm", id=found[1], cluster=found[2] or "")
    return SlurmJob(found[1], folder, cluster=found[2] or "")


class QueueRow(NamedTuple):
    """A job as squeue lists it, in the fields of `QUEUE_FORMAT`."""

    id: str
    state: str
    nodes_or_reason: str
    time_left: str
    script: str


def statuses(jobs: Sequence[SlurmJob]) -> list[JobStatus]:
    """Return the status of jobs of one cluster, with a single query."""
    are_own = len(jobs) > 1 and all(job.is_own() for job in jobs)
    rows = _queue(jobs[0].cluster, (job.id for job in jobs), are_own=are_own)
    return [job.status_from(rows.get(job.id)) for job in jobs]


def _queue(cluster: str, ids: Iterable[str], *, are_own: bool = False) -> dict[str, QueueRow]:
    """Return the rows, by ID, of those jobs that Slurm still knows."""
    user = ["--me"] if are_own else []  # for several IDs, squeue otherwise fetches the whole queue
    query = ("--noheader", "--states=all", f"--jobs={','.join(ids)}", f"--format={QUEUE_FORMAT}")
    try:
        lines = command("squeue", *_on(cluster), *user, *query).splitlines()
    except ConfigError as e:
        if "Invalid job id specified" not in str(e):  # which it says only of a single job
            raise
        return {}
    width = len(QueueRow._fields)
    rows = (line.split("|", width - 1) for line in lines)
    return {row[0]: QueueRow(*row) for row in rows if len(row) == width}


def _on(cluster: str) -> list[str]:
    return [f"--clusters={cluster}"] if cluster else []


class SlurmJob:
    """A `Job` under Slurm. `cluster` is its cluster at a site that has several."""

    def __init__(self, job_id: str, folder: Path, *, cluster: str = "") -> None:
        self.id, self._folder = job_id, folder
        self.cluster = cluster

    @classmethod
    def of(cls, manifest: Mapping[str, Any], folder: Path) -> SlurmJob | None:
        """Return the job that a run folder's manifest names, if it is one of Slurm."""
        if manifest.get("scheduler") != "slurm":
            return None
        return cls(manifest["id"], folder.resolve(), cluster=manifest.get("cluster", ""))

    def is_own(self) -> bool:
        """Return whether this user has submitted the job."""
        script = self._folder / SCRIPT
        return script.exists() and script.stat().st_uid == os.getuid()

    def status(self) -> JobStatus:
        return statuses([self])[0]

    def status_from(self, row: QueueRow | None) -> JobStatus:
        """Return the status, given what the queue lists under the job's ID."""
        if row and row.script != str(self._folder / SCRIPT):
            row = None  # IDs are reused, and a run folder may be a copy
        if row and row.state not in FINAL:
            detail = row.nodes_or_reason
            if row.state == "RUNNING":
                detail = f"on {detail}, time left {row.time_left}"
            return JobStatus(state=row.state, active=True, detail=detail)
        code = None
        with suppress(OSError, ValueError):
            code = int((self._folder / EXIT_CODE).read_text())
        state = row.state if row else "FINISHED"
        if code != 0 and (self._folder / CANCEL).exists():
            state, code = "CANCELLED", code or 130
        return JobStatus(state=state, active=False, exit_code=code)

    def output(self, offset: int) -> bytes:
        with suppress(FileNotFoundError), (self._folder / LOG).open("rb") as file:
            file.seek(offset)
            return file.read()
        return b""

    def requeue(self) -> None:
        """Requeue the job from inside it. Raise ConfigError if the site does not allow that."""
        try:
            command("scontrol", "requeue", self.id)
        except ConfigError as e:
            raise ConfigError(
                f"Slurm did not requeue the job ({e}). To go on from the last checkpoint, submit "
                f"it again with --out {shlex.quote(str(self._folder))} --continue."
            ) from e

    def cancel(self, *, now: bool) -> None:
        (self._folder / CANCEL).touch()
        if now or self.status().state != "RUNNING":
            command("scancel", *_on(self.cluster), "--", self.id)
