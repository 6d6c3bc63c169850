"""The logger for MLflow. Its telemetry is off unless it is asked for."""

from __future__ import annotations

import importlib
import json
import os
import shlex
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from filelock import SoftFileLease

from workflow.monitor.loggers.metrics import flatten, summary_metrics
from workflow.monitor.loggers.tracker import Tracker, safe_name

RUN_TAG = "billow.run_id"
BATCH = 1000  # the most metrics in a request
SQLITE = "sqlite:///"


@dataclass(kw_only=True)
class MLflow(Tracker):
    """Logs to MLflow. Requires the `mlflow` extra.

    Attributes:
        uri: The tracking server or store; by default MLflow's own, or `MLFLOW_TRACKING_URI`.
        experiment: The experiment, which is created if necessary.
        name: The tracked run's name; by default the config's or else the run folder's.
    """

    LIBRARY = "mlflow"

    uri: str | None = None
    experiment: str = "billow"
    name: str | None = None

    def start(self, config: Mapping[str, Any], run_id: str) -> None:
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
        os.environ["MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT"] = "true"  # it may hold a password
        mlflow = self._mlflow = importlib.import_module("mlflow")
        uri = self.uri or mlflow.get_tracking_uri()
        with self._opened(uri) as client:
            self._client = client
            experiment = self._experiment_id()
        found = client.search_runs([experiment], f"tags.`{RUN_TAG}` = '{run_id}'")
        name, tags = self.name or self._default_name(config), {RUN_TAG: run_id}
        run = found[0] if found else client.create_run(experiment, tags=tags, run_name=name)
        self._id, self._metrics = run.info.run_id, list[Any]()
        self.is_empty = not run.data.metrics
        self.location = _location(uri, experiment, self._id)
        client.update_run(self._id, status="RUNNING")
        self._log_config(config, run.data.params)

    @contextmanager
    def _opened(self, uri: str) -> Iterator[Any]:
        """Yield a client. The runs of a sweep take turns at setting up a local store."""
        store = _local_path(uri)
        if store is None:
            yield self._mlflow.MlflowClient(uri)
            return
        with SoftFileLease(store.with_name(f".{store.name}.held")):  # creates the folder
            if uri.startswith("sqlite") and _is_empty(store):
                self._create_database(store)
            yield self._mlflow.MlflowClient(uri)

    def _create_database(self, store: Path) -> None:
        """Create the tables in another file, since an interruption would leave it unusable."""
        with tempfile.TemporaryDirectory(prefix=".mlflow-", dir=store.parent) as folder:
            new = Path(folder, "new.db")
            self._mlflow.MlflowClient(f"{SQLITE}{new}").search_experiments()
            if _is_empty(store):
                new.replace(store)

    def _experiment_id(self) -> str:
        if self._client.get_experiment_by_name(self.experiment) is None:
            try:
                return str(self._client.create_experiment(self.experiment))
            except self._mlflow.MlflowException as e:
                if e.error_code != "RESOURCE_ALREADY_EXISTS":  # or another run was faster
                    raise
        return str(self._client.get_experiment_by_name(self.experiment).experiment_id)

    def _log_config(self, config: Mapping[str, Any], old: Mapping[str, str]) -> None:
        entities = self._mlflow.entities
        texts = {
            safe_name(k): v if isinstance(v, str) else json.dumps(v) for k, v in flatten(config)
        }
        new = [entities.Param(k, v) for k, v in texts.items() if k not in old]
        changed = [  # MLflow's parameters cannot change
            entities.RunTag(f"resumed.{k}", v) for k, v in texts.items() if old.get(k, v) != v
        ]
        self._client.log_batch(self._id, params=new, tags=changed)

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        # MLflow ignores a point that is sent again with the same time.
        t, make = int(1000 * self._time()), self._mlflow.entities.Metric
        self._metrics += [make(safe_name(name), value, t, step) for name, value in metrics.items()]

    def log_image(self, step: int, name: str, path: Path) -> None:
        self._client.log_artifact(self._id, str(path), safe_name(name))  # the file has the step

    def flush(self) -> None:
        while self._metrics:
            self._client.log_batch(self._id, metrics=self._metrics[:BATCH])
            del self._metrics[:BATCH]

    def finish(self, summary: Mapping[str, Any]) -> None:
        self.log(summary.get("training_steps", 0), summary_metrics(summary))
        self.flush()
        status = {"ended": "FINISHED", "stopped": "FINISHED", "lost": "KILLED"}
        self._client.set_tag(self._id, "billow.status", summary["status"])
        self._client.set_terminated(self._id, status.get(summary["status"], "FAILED"))


def _local_path(uri: str) -> Path | None:
    """Return the file or folder of a store, or None for a server."""
    parts = urlsplit(uri)
    if parts.scheme.startswith("sqlite"):
        return Path(unquote(uri.partition(":///")[2].partition("?")[0])).resolve()
    is_folder = parts.scheme in ("", "file") and uri != "databricks"
    return Path(unquote(parts.path)).resolve() if is_folder else None


def _is_empty(file: Path) -> bool:
    return not file.exists() or file.stat().st_size == 0


def _location(uri: str, experiment: str, run: str) -> str:
    if uri.startswith(("http://", "https://")):
        parts = urlsplit(uri.rstrip("/"))
        server = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
        return f"{server}/#/experiments/{experiment}/runs/{run}"
    if (store := _local_path(uri)) is None:
        return f"run {run} in {uri}"
    absolute = f"{SQLITE}{store}" if uri.startswith("sqlite") else str(store)
    command = shlex.join(["mlflow", "ui", "--backend-store-uri", absolute])
    has_viewer = any(distributions(name="mlflow"))  # the extra installs only mlflow-skinny
    return command if has_viewer else f"pip install mlflow && {command}"
