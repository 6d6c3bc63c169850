"""`billow status`, `logs`, `cancel` and `scale`: follow and control a run from another host."""

from __future__ import annotations

import argparse
import codecs
import getpass
import json
import logging
import shlex
import socket
import sys
import time
import zlib
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand
from workflow.commands.jobs.job import CONFIG, Job, JobStatus, read_manifest
from workflow.commands.jobs.query_pace import QueryPace
from workflow.commands.jobs.slurm import SlurmJob
from workflow.errors import ConfigError, sanitise_text
from workflow.monitor.overview_reader import read_overview
from workflow.monitor.terminal import LiveView
from workflow.state.journal import run_file
from workflow.state.liveness import RunStatus, run_status
from workflow.state.scale_request import request_learners
from workflow.system.process.host import in_container

log = logging.getLogger(__name__)

POLL_S, MAX_POLL_S = 1.0, 10.0  # for a job's output; `QueryPace` limits the queries of its state
RETRIES = 10  # consecutive failed queries to tolerate while waiting
CANCEL_S = 180.0  # time for the last checkpoint


def add_commands(add: AddCommand) -> None:
    """Add the commands to the parser."""
    for name, function, option, meaning in (
        ("status", _status, "--json", "print JSON"),
        ("logs", _logs, "--follow", "continue until the job ends"),
        ("cancel", _cancel, "--now", "call scancel at once"),
    ):
        command = add(name, function, f"example: billow {name} runs/first")
        command.add_argument("folder", type=lambda text: Path(text).resolve(), metavar="RUNFOLDER")
        command.add_argument(option, action="store_true", help=meaning)
        command.add_argument(
            "--address", metavar="URL", help="Ray job server, if the folder is only on its cluster"
        )
    example = "example: billow scale runs/first --learners 4"
    scale = add("scale", _scale, example)
    scale.add_argument("folder", type=Path, metavar="RUNFOLDER")
    scale.add_argument("--learners", type=int, required=True, metavar="N", help="the new number")


def find_job(folder: Path, address: str | None = None) -> Job | None:
    """Return the latest job of a run folder, if it has one."""
    manifest = read_manifest(folder)
    # The token must not go to a server named by a folder that was copied from someone else.
    if address or (manifest.get("scheduler") == "ray" and manifest.get("path") == str(folder)):
        from workflow.commands.jobs import ray_job

        return ray_job.find(address or manifest["address"], folder)
    return SlurmJob.of(manifest, folder)


def print_tunnel(folder: Path) -> None:
    """Print the command that serves the live page from this host through SSH."""
    port = 20000 + zlib.crc32(bytes(folder)) % 10000  # login nodes have many users
    watch = ["billow", "watch", str(folder), "--page", f"--port={port}"]
    try:
        host = f"{getpass.getuser()}@{socket.gethostname()}"
    except KeyError, OSError:  # a container's user may have no name
        host = socket.gethostname()
    tunnel = ["ssh", "-t", "-L", f"{port}:127.0.0.1:{port}", host]
    if in_container():  # ssh would not find this Python
        commands = [tunnel, watch]
    else:
        commands = [[*tunnel, shlex.join([sys.executable, "-m", *watch])]]
    print("page: run this on your computer, then open the address that it prints")
    for words in commands:
        print(f"  {shlex.join(words)}", flush=True)


def follow(job: Job) -> int:
    """Print a job's output until it ends, and return its exit code."""
    decoder, offset = codecs.getincrementaldecoder("utf-8")("replace"), 0

    def show() -> bool:
        nonlocal offset
        new = job.output(offset)
        offset += len(new)
        print(sanitise_text(decoder.decode(new)), end="", flush=True)
        return False

    code = _Follower(job).wait(until=show).exit_code
    return code if code in (0, 2, 130) else 3


def watch_job(folder: Path, show: Callable[[], RunStatus], *, once: bool) -> None:
    """Call `show` for each start of a run, waiting while its job is queued or requeued."""
    try:  # `watch` contacts no server that a folder names
        job = SlurmJob.of(read_manifest(folder), folder)
        follower = None if job is None else _Follower(job)
        status = None if follower is None else follower.status()
    except ConfigError:  # the folder was copied from its cluster
        follower = status = None

    def running() -> bool:
        return run_file(folder).exists() and run_status(folder, time.time()).state in (
            "running",
            "waiting",
        )

    if follower is None or status is None or not status.active:
        show()
    elif once:
        print(_describe(follower.job, status))
        if run_file(folder).exists():
            show()
    else:
        while follower.wait(until=running).active and show().over:
            pass


class _Follower:
    """Follows the state of a job, with few queries."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self._pace = QueryPace()
        self._latest: JobStatus | None = None

    def status(self) -> JobStatus | None:
        """Query the scheduler if that is due. Return its last answer, or None after a failure."""
        if self._pace.take_turn(time.monotonic()):
            self._latest = None
            self._latest = self.job.status()
        return self._latest

    def wait(self, *, until: Callable[[], bool]) -> JobStatus:
        """Print the job's changes of state until it ends or a condition holds."""
        began, shown, failures = time.monotonic(), "", 0
        while True:
            try:
                status = self.status()
                holds = until()
            except ConfigError as e:
                if (failures := failures + 1) > RETRIES:
                    raise
                log.warning("%s", e)
                status = None
            if status is not None:
                failures = 0
                if status.state != shown:
                    shown = status.state
                    print(_describe(self.job, status), flush=True)
                if holds or not status.active:
                    return status
            time.sleep(min(MAX_POLL_S, POLL_S + (time.monotonic() - began) / 60))


def _describe(job: Job, status: JobStatus) -> str:
    detail = status.detail if status.exit_code is None else f"(exit code {status.exit_code})"
    return sanitise_text(f"job {job.id}: {status.state} {detail}".rstrip())


def _required_job(options: argparse.Namespace) -> Job:
    job = find_job(options.folder, options.address)
    if job is None:
        raise ConfigError(
            f"{options.folder} has no job. Pass the run folder that `billow submit` printed."
        )
    return job


def _status(options: argparse.Namespace) -> int:
    folder, started = options.folder, run_file(options.folder).exists()
    try:
        job = find_job(folder, options.address) if started else _required_job(options)
        status = None if job is None else job.status()
    except ConfigError as e:
        if not started:
            raise
        log.warning("%s", e)
        job = status = None
    view = read_overview(folder).view if started else LiveView(folder)
    state = view.state(time.time())
    if options.json:
        run = {"state": state.state, "why": state.why, "steps": view.tally.steps}
        facts = {"id": job.id, **asdict(status)} if job and status else None
        print(json.dumps({"job": facts, "run": run if started else None}))
        return 0
    if job and status:
        print(_describe(job, status))
    if started:
        print(sanitise_text(f"run: {view.one_line()}\n     {state.why}"))
    else:
        print("run: not started" if folder.exists() else "run: its folder is not on this host")
    if status and status.active and folder.exists():
        print_tunnel(folder)
    return 0


def _logs(options: argparse.Namespace) -> int:
    job = _required_job(options)
    if options.follow:
        follow(job)
    else:
        print(sanitise_text(job.output(0).decode(errors="replace")), end="")
    return 0


def _protects_simulation(folder: Path) -> bool:
    """Return whether a job only stays so that its end does not crash a simulation."""
    from workflow.config.loader import read_config
    from workflow.driver.source.live_streams import LiveStreams

    config = folder / CONFIG
    return config.exists() and LiveStreams(read_config(config)).has_pending_request()


def _cancel(options: argparse.Namespace) -> int:
    job = _required_job(options)
    if job.status().active:
        job.cancel(now=options.now)
    due = time.monotonic() + CANCEL_S
    if not _Follower(job).wait(until=lambda: time.monotonic() > due).active:
        return 0
    if not options.now and _protects_simulation(options.folder):
        log.warning(
            "The job stays until the simulation's next output. To end it now, which can crash "
            "the simulation, pass --now."
        )
    else:
        log.warning("The run did not stop within %g s. Ending its job.", CANCEL_S)
        job.cancel(now=True)
    return 0


def _scale(options: argparse.Namespace) -> int:
    if not run_file(options.folder).exists() or run_status(options.folder, time.time()).over:
        raise ConfigError(f"{options.folder} has no live run.")
    request_learners(options.folder, options.learners)
    print(f"asked for {options.learners} learners; the micro-batches per step stay the same")
    return 0
