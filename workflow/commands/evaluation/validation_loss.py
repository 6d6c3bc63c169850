"""Repeat the validation of a run's final block for `billow evaluate`."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from workflow.commands.evaluation.checkpoint_samples import held_out_windows
from workflow.commands.evaluation.trained import TrainedRun
from workflow.driver.planning.earlier_choices import OWN_SCALE
from workflow.ingest import chain as chains
from workflow.state.checkpoint import read_metadata
from workflow.training.validation.scoring import WindowLosses


def validation_losses(trained: TrainedRun, surrogate: Any) -> WindowLosses | None:
    """Return the model's losses on the run's validation samples, or None if there are none."""
    time_windows = chains.time_windows(trained.stages)
    windows = held_out_windows(
        trained.validated,
        normaliser=surrogate.normaliser,
        model=surrogate.model,
        history=time_windows.history if time_windows else 0,
        converts=read_metadata(trained.checkpoint)["kept"].get(OWN_SCALE, True),
        batch_size=trained.config.replay.batch_size,
    )
    if not len(windows):
        return None
    from learners.evaluation.losses import evaluate_windows

    request = windows.request(surrogate.moments, max_samples=sys.maxsize)
    return request.apply(partial(evaluate_windows, surrogate))
