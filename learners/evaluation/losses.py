"""The validation loss of a trained model, computed as its run computes it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from learners.evaluation.batches import mean_losses
from learners.inference.surrogate import Surrogate
from learners.networks import model_tensors, seeded_rng
from workflow.data.abilities import ragged
from workflow.data.types import Array


def evaluate_windows(
    surrogate: Surrogate, windows: Mapping[str, Mapping[str, Array]]
) -> dict[str, Any]:
    """Do what a learner's method of this name does; see `workflow.protocols.Learner`."""
    model, network, about = surrogate.model, surrogate.network, surrogate.about
    device = next(network.parameters()).device
    to_tensors = partial(model_tensors, model, where="evaluate", device=device, step=about["step"])
    losses = {}
    samples = {}
    for name, arrays in windows.items():
        with seeded_rng(about["seed"], device):
            losses[name] = mean_losses(model, network, arrays, to_tensors)
        samples[name] = ragged.count_samples(arrays)
    return {"losses": losses, "rows": samples, "busy_s": 0.0}
