"""Loggers for the config's `loggers`, as in `{use: "billow.loggers:MLflow"}`."""

from workflow.monitor.loggers.mlflow import MLflow
from workflow.monitor.loggers.tensorboard import TensorBoard
from workflow.monitor.loggers.wandb import WandB

__all__ = ["MLflow", "TensorBoard", "WandB"]
