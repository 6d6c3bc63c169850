"""Choose the commands to suggest after a run. Each must work as it is printed."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, read_run_config
from workflow.errors import ConfigError, DataError
from workflow.monitor.diagnosis.report import stored_diagnosis
from workflow.monitor.loggers.progress import tracked_runs
from workflow.scoring.model_verdict import Verdict
from workflow.state.checkpoint import FOLDER, list_checkpoints
from workflow.system.commands import billow_command


def next_commands(summary: Mapping[str, Any], folder: Path) -> Iterator[tuple[str, str]]:
    """Yield the purpose and the text of each command."""
    yield "to view", billow_command("watch", folder, "--page")
    yield from tracked_runs(folder)
    with suppress(DataError):
        if (diagnosis := stored_diagnosis(folder)) and diagnosis.incidents:
            yield "to diagnose", billow_command("diagnose", folder)
    steps = summary["training_steps"]
    is_sound = summary["status"] != "failed"
    if divergence := summary.get("divergence"):
        good = divergence["last_good_checkpoint"]
        is_sound = bool(good)
        steps = int(good.removeprefix("step-").partition(".")[0]) if good else steps
    if is_sound and steps and list_checkpoints(folder):
        if summary.get("baselines"):  # only such models can be evaluated
            yield "to evaluate", billow_command("evaluate", folder)
        if not (file := folder / f"model-{steps}.safetensors").exists():
            flags = ["--allow-failing"] if Verdict.of_summary(summary).fails else []
            yield "to export", billow_command("export", folder, "--out", file, *flags)
    with suppress(ConfigError, OSError, ValueError):  # the folder is damaged
        config = read_run_config(folder)
        inline = json.loads((folder / "manifest.json").read_text()).get("inline")
        if found := _continuation(summary, folder, config):
            purpose, arguments = found
            yield purpose, billow_command("run", *arguments, *(["--inline"] if inline else []))


def unreached_limit(summary: Mapping[str, Any], folder: Path) -> str:
    """Return a further line for the status of a run whose data ended before `max_steps`."""
    if summary["status"] != "ended":
        return ""
    with suppress(ConfigError):  # the folder is damaged
        config = read_run_config(folder)
        if missing := _steps_short(summary, config):
            return (
                f"\nlimits.max_steps={config.limits.max_steps} is only an upper limit; to reach "
                f"it, set limits.steps_after_end={config.limits.steps_after_end + missing}"
            )
    return ""


def _steps_short(summary: Mapping[str, Any], config: Config) -> int:
    return max(0, (config.limits.max_steps or 0) - int(summary["training_steps"]))


def _continuation(
    summary: Mapping[str, Any], folder: Path, config: Config
) -> tuple[str, list[str | Path]] | None:
    """Return the purpose and the arguments of a `billow run` that takes the training further."""
    steps = summary["training_steps"]
    if divergence := summary.get("divergence"):
        rate = config.learners.optimizer.get("lr")
        if not isinstance(rate, int | float):
            return None
        lower = f"learners.optimizer.lr={rate / 10:g}"
        if good := divergence["last_good_checkpoint"]:
            return "to resume", ["--resume", folder / FOLDER / good, lower]
        return "to try again", [folder / "config.yaml", lower]
    if not (steps and list_checkpoints(folder)):
        if summary.get("signal"):
            return "to start again", [folder / "config.yaml", "--out", folder, "--continue"]
        return None  # the same error would recur
    overrides = []
    if config.limits.max_steps is not None and config.limits.max_steps <= steps:
        overrides.append(f"limits.max_steps={2 * steps}")
    if summary["kind"] == "validation.patience":
        overrides.append(f"validation.patience={2 * summary['best']['stale']}")
    if summary["status"] == "ended" or (overrides and summary.get("stream_state") == "ended"):
        more = _steps_short(summary, config) or steps
        overrides.append(f"limits.steps_after_end={config.limits.steps_after_end + more}")
    return "to train on" if overrides else "to resume", ["--resume", folder, *overrides]
