"""Let a model with `Graph.prescribed` take a state that has values at the prescribed nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from learners.inference.rollout import input_frames
from workflow.contract import DataContract
from workflow.errors import DataError
from workflow.types import Array
from workflow.windows.steps import INPUT, PRESCRIBED, TARGET


def with_boundaries(
    predict: Callable[[Any], dict[str, Array]],
    about: Mapping[str, Any],
    contract: DataContract,
    arrays: Any,
) -> dict[str, Array]:
    """Hide those values from the network, as in training, and return the prescribed ones there."""
    specs = about.get("transforms", ())
    rules = next((spec[PRESCRIBED] for spec in specs if spec.get(PRESCRIBED)), None)
    if not (rules and isinstance(arrays, Mapping) and np.ndim(arrays.get(INPUT, 0)) == 3):
        return predict(arrays)
    labels, targets = ([one.label for one in contract.channels([n])] for n in (INPUT, TARGET))
    inputs = np.ma.filled(np.ma.array(arrays[INPUT], np.float64, copy=True), np.nan)
    given = dict(zip(labels[::-1], inputs.swapaxes(0, 1)[::-1], strict=False))
    history = input_frames(about)
    restored = []
    for channel, label in enumerate(targets if history else ()):
        markers = rules.get(label) or rules.get(label.rpartition("/")[0], ())
        marks = [one.label for one in contract.channels(markers)]
        frames = inputs[:, channel : history * len(targets) : len(targets)]
        if marks and given.keys() >= {*marks}:
            is_known = np.any([np.nan_to_num(given[mark]) != 0 for mark in marks], axis=0)
            restored.append((channel, label, is_known & ~np.isnan(frames[:, -1])))
            np.copyto(frames, np.nan, where=is_known[:, None])
        elif marks and not np.isnan(frames).any():
            raise DataError(f"The model does not get {marks}, so '{label}' must be NaN there.")
    outputs = predict({**arrays, INPUT: inputs})
    for channel, label, where in restored:
        np.copyto(outputs[TARGET][:, channel], given[f"{PRESCRIBED} {label}"], where=where)
    return outputs
