"""Loggers for MLflow and for Weights & Biases. Their telemetry is off unless it is asked for."""

from __future__ import annotations

import importlib
import json
import os
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from workflow.errors import ConfigError
from workflow.loggers.metrics import flatten, numbers_in
from workflow.utils.install import install_command

RUN_TAG = "billow.run_id"
BATCH = 1000  # the most metrics in a request to MLflow
MAX_BACKLOG = 10**6  # metrics that are kept while its server is away


def _require(module: str) -> None:
    if find_spec(module) is None:
        raise ConfigError(f"{module} is not installed. Run: {install_command(module)}")


@dataclass(kw_only=True)
class MLflow:
    """Logs to MLflow. Requires the `mlflow` extra.

    Attributes:
        uri: The tracking server or store; by default MLflow's own, or `MLFLOW_TRACKING_URI`.
        experiment: The experiment, which is created if necessary.
        name: The tracked run's name; by default the config's.
    """

    uri: str | None = None
    experiment: str = "billow"
    name: str | None = None

    def __post_init__(self) -> None:
        _require("mlflow")

    def start(self, config: Mapping[str, Any], run_id: str) -> None:
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
        mlflow = self._mlflow = importlib.import_module("mlflow")
        client = self._client = mlflow.MlflowClient(self.uri)
        known = client.get_experiment_by_name(self.experiment)
        experiment = known.experiment_id if known else client.create_experiment(self.experiment)
        found = client.search_runs([experiment], f"tags.`{RUN_TAG}` = '{run_id}'")
        name, tags = self.name or config["name"], {RUN_TAG: run_id}
        run = found[0] if found else client.create_run(experiment, tags=tags, run_name=name)
        self._id, self._metrics = run.info.run_id, list[Any]()
        client.update_run(self._id, status="RUNNING")
        texts = {_key(k): v if isinstance(v, str) else json.dumps(v) for k, v in flatten(config)}
        old = run.data.params
        new = [mlflow.entities.Param(k, v) for k, v in texts.items() if k not in old]
        changed = [  # MLflow's parameters cannot change
            mlflow.entities.RunTag(f"resumed.{k}", v)
            for k, v in texts.items()
            if old.get(k, v) != v
        ]
        client.log_batch(self._id, params=new, tags=changed)

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        now, make = int(1000 * time.time()), self._mlflow.entities.Metric
        self._metrics += [make(_key(name), value, now, step) for name, value in metrics.items()]

    def log_image(self, step: int, name: str, path: Path) -> None:
        self._client.log_artifact(self._id, str(path), _key(name))  # the file's name has the step

    def flush(self) -> None:
        del self._metrics[:-MAX_BACKLOG]
        while self._metrics:
            self._client.log_batch(self._id, metrics=self._metrics[:BATCH])
            del self._metrics[:BATCH]

    def finish(self, summary: Mapping[str, Any]) -> None:
        self.log(summary.get("training_steps", 0), numbers_in(summary, "summary/"))
        self.flush()
        status = {"ended": "FINISHED", "stopped": "FINISHED", "lost": "KILLED"}
        self._client.set_tag(self._id, "billow.status", summary["status"])
        self._client.set_terminated(self._id, status.get(summary["status"], "FAILED"))


def _key(name: str) -> str:
    """Return a name that MLflow accepts."""
    parts = re.sub(r"[^\w.\-/ ]", "_", name)[:250].split("/")
    return "/".join(part if part.strip(".") else "_" for part in parts)


@dataclass(kw_only=True)
class WandB:
    """Logs to Weights & Biases. Requires the `wandb` extra.

    Attributes:
        project: The project.
        entity: The user or team; by default that of the login.
        name: The tracked run's name; by default the config's.
        offline: Only write files for `wandb sync`, as on nodes without internet access.
        folder: Where those files go; by default the current folder.
    """

    project: str = "billow"
    entity: str | None = None
    name: str | None = None
    offline: bool = False
    folder: str | None = None

    def __post_init__(self) -> None:
        _require("wandb")

    def start(self, config: Mapping[str, Any], run_id: str) -> None:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        wandb = importlib.import_module("wandb")
        self._run = wandb.init(
            project=self.project,
            entity=self.entity,
            name=self.name or config["name"],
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

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        self._run.log({**metrics, "step": step})

    def log_image(self, step: int, name: str, path: Path) -> None:
        self._run.log({name: importlib.import_module("wandb").Image(str(path)), "step": step})

    def finish(self, summary: Mapping[str, Any]) -> None:
        self._run.summary.update(numbers_in(summary, "summary/") | {"status": summary["status"]})
        self._run.finish(exit_code=int(summary["status"] in ("failed", "lost")))
