"""Decide how `--continue` or `--resume` proceeds in a run folder: start, resume or do nothing."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, dump_config, load_config
from workflow.config.schema import ClusterConfig
from workflow.driver.checkpoints import resume
from workflow.driver.planning.plan import Plan
from workflow.errors import ConfigError
from workflow.state.checkpoint import list_checkpoints
from workflow.state.journal import run_file
from workflow.state.liveness import confirmed_status, read_summary

JOB = "job"  # the subfolder that `billow submit` writes
ENDED = (
    "This run has already finished: it has trained on all of its source's data. To train on from "
    "replay, raise limits.steps_after_end."
)
OUTPUTS = (
    "journal/*.jsonl", "checkpoints", "loggers", "logs", "members", "page.state*", "recording",
    "replay", "snapshots", "stream", "summary.json", "telemetry", "tensorboard",
)  # fmt: skip


def check_folder(folder: Path) -> None:
    """Raise ConfigError unless the folder is new, empty or a run folder."""
    try:
        names = {entry.name for entry in folder.iterdir()} if folder.exists() else set()
    except OSError as e:
        raise ConfigError(f"--out {folder}: cannot read the folder: {e}.") from e
    unstarted = names <= {JOB, "journal"} or (folder / "journal/driver.lock").exists()
    if not unstarted and not run_file(folder).exists():
        raise ConfigError(
            f"--out {folder}: the folder contains files, but no run to continue. Choose a run "
            "folder, or an empty or new one."
        )


def finished_summary(folder: Path, config: Config) -> dict[str, Any] | None:
    """Return the run's summary if it has already finished with this config."""
    summary = read_summary(folder)
    if summary is None or summary.get("status") == "failed":
        return None
    if summary.get("signal") and summary.get("status") != "ended":
        return None
    before, now = (
        dump_config(each.model_copy(update={"cluster": ClusterConfig()}), complete=True)
        for each in (load_config(folder / "config.yaml"), config)
    )
    return {**summary, "signal": None} if before == now else None


def ended_summary(plan: Plan, saved: resume.LoadedCheckpoint) -> dict[str, Any] | None:
    """Return the summary of a run that has ended, if resuming it with this plan adds nothing."""
    summary = read_summary(saved.home)
    if summary is None or summary.get("status") != "ended":
        return None
    if saved.facts["step"] != summary.get("training_steps"):
        return None
    if resume.has_unfit_samples(plan, saved):
        return None
    before = load_config(saved.home / "config.yaml")
    now = resume.as_begun(plan, saved.facts).config
    if now.limits.steps_after_end > before.limits.steps_after_end:
        return None
    sections = {"source", "replay", "validation", "callbacks"}
    if before.model_dump(include=sections) != now.model_dump(include=sections):
        return None
    may_have_grown = now.source.follow or plan.iterations != summary.get("iterations")
    if now.source.contact is not None and may_have_grown:
        return None
    return {**summary, "signal": None}


def prepare(folder: Path, plan: Plan, *, driver_dead: bool) -> resume.LoadedCheckpoint | None:
    """Prepare a locked folder, and return the checkpoint to resume from, if there is one.

    The output of an attempt that wrote no checkpoint is moved to `attempt-N/`.
    """
    if list_checkpoints(folder):
        saved = resume.find(folder)
        resume.check_continuable(plan, saved)  # at the limit, only the summary is missing
        resume.prepare_folder(saved, None, driver_dead=driver_dead)
        return saved
    if run_file(folder).exists():
        if not driver_dead and not (status := confirmed_status(folder)).over:
            raise ConfigError(f"{folder}: the run is still running ({status.why}). Stop it first.")
        aside = next(p for n in itertools.count(1) if not (p := folder / f"attempt-{n}").exists())
        (aside / "journal").mkdir(parents=True)
        for path in [path for pattern in reversed(OUTPUTS) for path in folder.glob(pattern)]:
            path.rename(aside / path.relative_to(folder))
    return None
