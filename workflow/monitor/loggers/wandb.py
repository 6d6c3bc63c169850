"""The logger for Weights & Biases. Its error reporting is off unless it is asked for."""

from __future__ import annotations

import importlib
import os
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workflow.monitor.loggers.metrics import summary_metrics
from workflow.monitor.loggers.tracker import Tracker, safe_name


@dataclass(kw_only=True)
class WandB(Tracker):
    """Logs to Weights & Biases. Requires the `wandb` extra.

    Attributes:
        project: The project.
        entity: The user or team; by default that of the login.
        name: The tracked run's name; by default the config's or else the run folder's.
        offline: Only write files for `wandb sync`, as on nodes without internet access.
        folder: Where those files go; by default the folder in which the run was first started.
    """

    LIBRARY = "wandb"

    project: str = "billow"
    entity: str | None = None
    name: str | None = None
    offline: bool = False
    folder: str | None = None

    def start(self, config: Mapping[str, Any], run_id: str) -> None:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        wandb = importlib.import_module("wandb")
        self._run = wandb.init(
            project=self.project,
            entity=self.entity,
            name=self.name or self._default_name(config),
            id=run_id,
            resume="allow",
            mode="offline" if self.offline else None,
            dir=self.folder,
            # These would describe the logger's process instead of the run.
            settings=wandb.Settings(console="off", x_disable_stats=True, x_disable_meta=True),
        )
        self._run.config.update(dict(config), allow_val_change=True)
        # A resumed run repeats steps, which W&B's own counter would drop.
        self._run.define_metric("*", step_metric="step")
        if self._run.offline:  # each start of the run has its own folder
            home = Path(self._run.dir).absolute().parents[1]
            self.location = f"wandb sync {shlex.quote(str(home))}/offline-run-*-{run_id}"
        else:
            self.location = self._run.url or ""

    def log(self, step: int, metrics: Mapping[str, Any]) -> None:
        self._run.log({**metrics, "step": step, "_timestamp": self._time()})

    def log_image(self, step: int, name: str, path: Path) -> None:
        self.log(step, {safe_name(name): importlib.import_module("wandb").Image(str(path))})

    def finish(self, summary: Mapping[str, Any]) -> None:
        self._run.summary.update(summary_metrics(summary) | {"status": summary["status"]})
        self._run.finish(exit_code=int(summary["status"] in ("failed", "lost")))
