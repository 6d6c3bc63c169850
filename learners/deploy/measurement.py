"""Measure the size, latency and held-out error of versions of a model, side by side."""

from __future__ import annotations

import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from learners.components.distances import Sliced
from learners.inference.methods import Output
from learners.inference.physical import Batch, needed_arrays, run_torch
from learners.inference.surrogate import Surrogate
from workflow.data.abilities.model_abilities import Draws, ModelAttributes, supports
from workflow.data.abilities.patches import RIM, inside_rim
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT
from workflow.scoring.cost import describe_grid

Runner = Callable[[Batch], dict[Output, Array]]
TIMING_S, REPEATS = 1.0, (3, 30)  # per batch size: the time budget, and the fewest and most calls
SIZE, LOSS, ERROR = "size [bytes]", "validation loss in torch", "error in the network's units"
DEVIATION = "rms deviation from the original"


@dataclass(frozen=True)
class Version:
    """A model in torch, the function that runs its file, and the size of that file."""

    surrogate: Surrogate
    run: Runner
    size_bytes: int


def compare(
    versions: Mapping[str, Version],
    timed: Batch,
    held_out: Sequence[Batch],
    loss: Callable[[Surrogate], float] | None = None,
) -> dict[str, dict[str, float]]:
    """Return {quantity: {version: value}}. The first version is the original.

    Errors are in normalised units: the mean squared error of predictions, and the sliced
    Wasserstein distance of clouds. So is the loss, unless `loss` gives that of the run.
    """
    table: dict[str, dict[str, float]] = defaultdict(lambda: dict.fromkeys(versions, 0.0))
    table[SIZE] = {name: version.size_bytes for name, version in versions.items()}
    for size in sorted({1, _batch_size(timed)}):
        first = {name: array[:size] for name, array in timed.items()}
        table[f"latency{_describe_cells(timed)}, batch of {size} [ms]"] = _latencies_ms(
            versions, first
        )
    total = sum(map(_batch_size, held_out))
    for batch in held_out:
        results = {name: version.run(batch) for name, version in versions.items()}
        original = next(iter(results.values()))
        for name, version in versions.items():
            surrogate = version.surrogate
            errors = _errors(surrogate, batch, results[name], original)
            if loss is None:
                errors[LOSS] = surrogate.losses(needed_arrays(surrogate, batch))["total"]
            for label, value in errors.items():
                table[label][name] += value * _batch_size(batch) / total
    if held_out and loss is not None:
        table[LOSS] = {name: loss(version.surrogate) for name, version in versions.items()}
    if DEVIATION in table:
        table[DEVIATION] = {name: square**0.5 for name, square in table[DEVIATION].items()}
    return dict(table)


def _errors(
    surrogate: Surrogate,
    batch: Batch,
    results: Mapping[Output, Array],
    original: Mapping[Output, Array],
) -> dict[str, float]:
    errors, squares = {}, []
    for (method, name), result in results.items():
        found = surrogate.normalised(name, result).astype(np.float64)
        first = surrogate.normalised(name, original[method, name])
        valid = ~(np.isnan(surrogate.with_mask(name, np.zeros(found.shape), batch)))
        squares.append(np.square(found - first).mean(where=valid))
        if name not in batch:
            continue
        if RIM in batch and found.ndim == 2 + batch[RIM].shape[1] // 2:
            valid &= np.stack([inside_rim(rim, found.shape[2:]) for rim in batch[RIM]])[:, None]
        true = surrogate.normalised(name, batch[name])
        unordered = name == ModelAttributes(surrogate.model).cloud
        if unordered and found.ndim == 3 and found.shape[2:] == true.shape[2:]:
            distance = Sliced()(torch.tensor(found).float(), torch.tensor(true).float())
            errors[f"{ERROR}, {name} (W1)"] = float(distance.mean())
        elif found.shape == true.shape:
            errors[f"{ERROR}, {name} (MSE)"] = float(
                np.square(found - true).mean(where=valid & ~np.isnan(true))
            )
    if supports(surrogate.model, Draws) and all(method != "draw" for method, _ in results):
        ((_, name), drawn), *_ = run_torch(surrogate, ["draw"], batch).items()
        pair = (torch.tensor(surrogate.normalised(name, a)).float() for a in (drawn, batch[name]))
        errors[f"{ERROR}, draws in torch (W1)"] = float(Sliced()(*pair).mean())
    return errors | ({DEVIATION: float(np.mean(squares))} if squares else {})


def _latencies_ms(versions: Mapping[str, Version], batch: Batch) -> dict[str, float]:
    """Return median times. The versions take turns, so that other load affects them alike."""
    times: dict[str, list[float]] = {name: [] for name in versions}
    until = time.perf_counter() + TIMING_S
    for repeat in range(REPEATS[1]):
        if repeat >= REPEATS[0] and time.perf_counter() > until:
            break
        for name, version in versions.items():
            version.run(batch)  # refills the caches
            began = time.perf_counter()
            version.run(batch)
            times[name].append(time.perf_counter() - began)
    return {name: 1e3 * statistics.median(seconds) for name, seconds in times.items()}


def _describe_cells(batch: Batch) -> str:
    """Name the grid of a field's samples, which may be a patch or a box of the simulation's."""
    if INPUT not in batch or batch[INPUT].ndim < 3:
        return ""
    cells = describe_grid(batch[INPUT].shape[2:])
    return f" on a patch of {cells}" if RIM in batch else f" on {cells}"


def _batch_size(batch: Batch) -> int:
    return len(next(iter(batch.values())))
