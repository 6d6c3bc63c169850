"""Decide how `--continue` or `--resume` proceeds in a run folder: start, resume or do nothing."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, dump_config, parse, read_run_config
from workflow.driver.checkpoints import resume
from workflow.driver.planning.plan import Plan
from workflow.errors import ConfigError
from workflow.state.checkpoint import list_checkpoints
from workflow.state.journal import run_file
from workflow.state.liveness import LIMITS, SUMMARY, confirmed_status, read_summary
from workflow.streams.files.queue import last_written_ns

JOB = "job"  # the subfolder that `billow submit` writes
ENDED = (
    "it has trained on all of its source's data. To train on from replay, raise "
    "limits.steps_after_end."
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


def finished_summary(
    folder: Path, config: Config, *, iterations: int | None
) -> dict[str, Any] | None:
    """Return the run's summary if going on with this config would add nothing.

    A run has finished at a limit, or at the end of a source that cannot have more data. A live or
    followed source always can, as its simulation may continue in another job.

    Args:
        folder: The run folder.
        config: The config to go on with.
        iterations: The number of outputs that its source has now, if that is known.
    """
    summary = read_summary(folder)
    if summary is None or summary.get("status") == "failed" or summary.get("divergence"):
        return None
    before = read_run_config(folder)
    if _settings_of_work(before) != _settings_of_work(config):
        return None
    if summary.get("status") == "ended":
        has_more_steps = config.limits.steps_after_end > before.limits.steps_after_end
        has_same_length = iterations == summary.get("iterations")
        has_same_data = config.source.contact is None or (
            has_same_length and not _may_have_new_output(folder, config)
        )
        is_finished = has_same_data and not has_more_steps
    else:
        is_at_limit = summary["kind"] in LIMITS or not summary.get("signal")
        is_finished = is_at_limit and before.limits == config.limits
    return {**summary, "signal": None} if is_finished else None


def describe_finished(folder: Path, summary: Mapping[str, Any]) -> str:
    """Say why a result of `finished_summary` leaves nothing to do."""
    why = ENDED if summary["status"] == "ended" else f"it has stopped ({summary['reason']})."
    return f"The run in {folder} has already finished: {why}"


def _settings_of_work(config: Config) -> dict[str, Any]:
    """Return the settings whose change can give a finished run more to do."""
    stored, _ = parse(dump_config(config), "config.yaml")  # with absolute paths
    sections = {name: stored[name] for name in ("source", "replay", "validation", "callbacks")}
    return sections | {"chain": stored["transforms"]["chain"]}


def _may_have_new_output(folder: Path, config: Config) -> bool:
    source = config.source
    if source.follow or source.stream.engine == "sst":
        return True
    written_ns = last_written_ns(Path(str(source.contact)), source.stream.engine)
    return written_ns > (folder / SUMMARY).stat().st_mtime_ns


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
