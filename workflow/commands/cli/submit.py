"""`billow submit`: hand a run to Slurm or to Ray Jobs."""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.commands.cli import jobs
from workflow.commands.cli.command_groups import AddCommand, add_config
from workflow.commands.jobs import slurm
from workflow.commands.jobs.command_checks import check_commands
from workflow.commands.jobs.gpu_shares import idle_gpus_warning
from workflow.commands.jobs.job import Job, read_manifest, write_job, write_manifest
from workflow.commands.jobs.node_use import describe_nodes, idle_nodes_warning, node_uses
from workflow.commands.jobs.plugin_files import code_to_upload
from workflow.commands.jobs.settings import SlurmSettings, flag, flag_action, load_settings
from workflow.commands.jobs.submitted_code import record_code
from workflow.config.loader import Config, read_config
from workflow.driver.source.simulation_outlook import WORDING, Outlook
from workflow.errors import ConfigError, sanitise_text
from workflow.state.journal import run_file
from workflow.state.run_lock import run_lock
from workflow.system.commands import billow_command
from workflow.system.files import dated_path

if TYPE_CHECKING:
    from workflow.driver.planning.plan import Plan

EXAMPLES = """examples:
  billow submit my.yaml --slurm --nodes 2 --time 30
  billow submit my.yaml --slurm --profile site.yaml --nodes 4 --gpus 4 learners.count=16
  billow submit my.yaml --slurm --nodes 2 --simulation-nodes 1 --simulation 'warpx.2d inputs'
  billow submit my.yaml --address http://127.0.0.1:8265 --out /shared/runs/first
"""


def add_commands(add: AddCommand) -> None:
    command = add("submit", run, EXAMPLES)
    add_config(command)
    add_options(command)


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments, other than the config, to its parser."""
    target = command.add_mutually_exclusive_group(required=True)
    target.add_argument("--slurm", action="store_true", help="submit a Slurm batch job")
    target.add_argument("--address", metavar="URL", help="submit to this Ray job server")
    command.add_argument("--out", type=Path, help="run folder (default: runs/<name>-<time>)")
    command.add_argument(
        "--continue", dest="continued", action="store_true", help="continue the run in --out"
    )
    command.add_argument("--dry-run", action="store_true", help="only print the job's script")
    command.add_argument("--wait", action="store_true", help="show the output; exit with the job")
    command.add_argument("--doctor", action="store_true", help="check the nodes; do not train")
    command.add_argument("--no-check", action="store_true", help="do not try plug-ins or commands")
    command.add_argument(
        "--include",
        type=Path,
        action="append",
        default=[],
        metavar="PATH",
        help="with --address: also upload this file or folder; repeatable",
    )
    group = command.add_argument_group("Slurm")
    group.add_argument(
        "--profile", metavar="FILE", help="YAML defaults for these (default: $BILLOW_PROFILE)"
    )
    for name, field in SlurmSettings.model_fields.items():
        group.add_argument(
            flag(name), action=flag_action(name), default=None, help=field.description
        )


def run(options: argparse.Namespace) -> int:
    """Submit the job. Return 0 or, with --wait, the job's exit code."""
    if options.continued and options.out is None:
        raise ConfigError("--continue needs --out RUNFOLDER.")
    config = read_config(options.config, options.overrides)
    folder = (options.out or dated_path(Path("runs"), config.name)).expanduser().resolve()
    job = (_to_slurm if options.slurm else _to_ray)(options, config, folder)
    if job is None:
        return 0
    visible = bool(read_manifest(folder))
    where = [str(folder), *([] if visible else ["--address", options.address])]
    print(f"submitted job {job.id}\nrun folder: {folder}")
    for name in ("status", "logs", "cancel", *["watch"] * visible):
        print(f"  {billow_command(name, *where)}", flush=True)
    if visible:
        jobs.print_tunnel(folder)
    return jobs.follow(job) if options.wait else 0


def _to_slurm(options: argparse.Namespace, config: Config, folder: Path) -> Job | None:
    if options.include:
        raise ConfigError("--include needs --address. Slurm's nodes share this file system.")
    profile = options.profile or os.environ.get("BILLOW_PROFILE")
    settings = load_settings(Path(profile).expanduser() if profile else None, _flags(options))
    script = slurm.batch_script(settings, folder, config.name, doctor=options.doctor)
    settings.writer_nodes(config)
    if not options.no_check:
        with _on_this_host():
            _warn(check_commands(settings, config, folder))
    plan = _check(options)
    if not options.doctor:
        has_reducers = plan.reducer_ranks if plan else config.nodes["reducer"] > 1
        uses = node_uses(settings, config, has_reducers=has_reducers)
        _show(describe_nodes(uses), options)
        if settings.simulation:
            outlook = Outlook.JOB_STOPS if settings.stop_simulation else Outlook.JOB_WAITS
            _show([f"simulation: {WORDING[outlook]}"], options)
        _warn([idle_nodes_warning(uses, config), idle_gpus_warning(settings, config)])
    if options.dry_run:
        print(script, end="")
        return None
    if options.continued and _nothing_to_run(settings, config, plan, folder):
        return None
    with _job_folder(folder, config, continued=options.continued):
        record_code(folder, settings, config)
        return slurm.submit(script, folder)


def _to_ray(options: argparse.Namespace, config: Config, folder: Path) -> Job | None:
    from workflow.commands.jobs import ray_job

    if unused := [*_flags(options).keys() - {"python"}, *["profile"] * bool(options.profile)]:
        raise ConfigError(f"{flag(unused[0])} needs --slurm. A Ray cluster already has its nodes.")
    if not options.address.startswith(("http://", "https://")):
        raise ConfigError("--address must be the URL of a job server: http://HEAD:8265.")
    _check(options)
    # An absolute --out may exist only on the cluster. Any other folder must be shared with it.
    shared = options.out is None or not options.out.is_absolute()
    words = ["doctor"] if options.doctor else ["run", "--plain"]
    words += [ray_job.staged_config(), f"--out={folder}"]
    local = shared or os.access(folder.parent, os.W_OK)
    if (options.continued or local) and not options.doctor:  # a local folder is checked below
        words.append("--continue")
    python = options.python or "python"
    line = ray_job.entrypoint(words, python=python, shared=folder if shared else None)
    if local and not (
        shared or options.continued or options.doctor
    ):  # it may differ on the cluster
        taken = shlex.quote(f"--out {folder} holds a run. Pass --continue, or choose a new folder.")
        journal = shlex.quote(str(run_file(folder)))
        line = f"if [ -e {journal} ]; then echo {taken}; exit 2; fi; {line}"
    files = [*code_to_upload(config), *(path.resolve() for path in options.include)]
    if options.dry_run:
        print(*(f"# uploads {str(path)!r}" for path in files), line, sep="\n")
        return None
    with _job_folder(folder, config, continued=options.continued) if local else nullcontext():
        job = ray_job.submit(options.address, line, config=config, files=files, folder=folder)
    if local:
        write_manifest(
            folder, scheduler="ray", id=job.id, address=options.address, path=str(folder)
        )
    return job


def _flags(options: argparse.Namespace) -> dict[str, object]:
    given = {name: getattr(options, name) for name in SlurmSettings.model_fields}
    return {name: value for name, value in given.items() if value is not None}


def _check(options: argparse.Namespace) -> Plan | None:
    """Find mistakes in the config before the job waits in a queue, and show the plan."""
    if options.no_check:
        return None
    from workflow.commands.cli.estimate import expected_length
    from workflow.driver.checks.dry_run import dry_run
    from workflow.driver.checks.study import check_study, describe_study, require_samples
    from workflow.driver.launch import load_plan

    with _on_this_host():
        plan = load_plan(options.config, *options.overrides)
        length = plan.length
        if options.slurm:  # a Ray job starts at once, and reports its own errors
            dry_run(plan)
            length = expected_length(plan)
        check_study(plan, length)
    require_samples(length)
    _show(describe_study(plan, length), options)
    return plan


@contextmanager
def _on_this_host() -> Iterator[None]:
    try:
        yield
    except ConfigError as e:
        raise ConfigError(f"{e}\nIf this applies only to this host, pass --no-check.") from e


def _show(lines: Iterable[str], options: argparse.Namespace) -> None:
    """Print lines, but not into the script that a dry run prints."""
    for line in lines:
        print(sanitise_text(line), file=sys.stderr if options.dry_run else sys.stdout, flush=True)


def _warn(warnings: Iterable[str]) -> None:
    for warning in filter(None, warnings):
        print(sanitise_text(f"Warning: {warning}"), file=sys.stderr)


def _nothing_to_run(
    settings: SlurmSettings, config: Config, plan: Plan | None, folder: Path
) -> bool:
    from workflow.driver.checkpoints.continuation import describe_finished, finished_summary

    config = plan.config if plan else config  # as in the run's folder
    summary = finished_summary(folder, config, iterations=plan.iterations if plan else None)
    if summary is None:
        return False
    simulates = settings.simulation is not None and not settings.stop_simulation
    consequence = "The job runs only the simulation." if simulates else "Nothing was submitted."
    print(sanitise_text(describe_finished(folder, summary)), consequence)
    return not simulates


@contextmanager
def _job_folder(folder: Path, config: Config, *, continued: bool) -> Iterator[None]:
    """Prepare the run folder for a submission, and remove a new one if that is rejected."""
    from workflow.driver.checkpoints.continuation import check_folder

    check_folder(folder)
    if run_file(folder).exists() and not continued:
        raise ConfigError(f"--out {folder} holds a run. Pass --continue, or choose a new folder.")
    if read_manifest(folder).get("scheduler") == "slurm":  # a queued job holds no lock
        job = jobs.find_job(folder)
        if job is not None and job.status().active:
            raise ConfigError(f"{folder} already has job {job.id}. Cancel it first.")
    new = not folder.exists()
    with run_lock(folder, keep_lease=True):
        write_job(folder, config)
    try:
        yield
    except ConfigError:
        if new:
            with suppress(OSError):
                shutil.rmtree(folder)
        raise
