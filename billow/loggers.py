"""Loggers for the config's `loggers`, as in `{use: "billow.loggers:MLflow"}`."""

from workflow.loggers.mlflow import MLflow
from workflow.loggers.tensorboard import TensorBoard
from workflow.loggers.wandb import WandB

__all__ = ["MLflow", "TensorBoard", "WandB"]
