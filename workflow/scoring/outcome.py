"""Whether a model wins, ties or loses against its baselines, and the sentence that says so."""

from __future__ import annotations

import math
from collections.abc import Mapping

from workflow.scoring.doubts import Doubt

TIE = 1.05  # errors within this factor of each other are equal
NEGLIGIBLE_VRMSE = 1e-3  # loses to nothing, not even to the persistence of a steady state


def negligible_error(metric: str) -> float:
    """Return the error below which a model cannot lose. Only a relative metric has one."""
    return NEGLIGIBLE_VRMSE if metric.startswith("VRMSE") else 0.0


def better_baselines(value: float, baselines: Mapping[str, float], metric: str = "") -> list[str]:
    """Return the baselines that a model loses to. A tie is no loss, but an error of NaN is."""
    if 0 <= value < negligible_error(metric):
        return []
    return [name for name, error in baselines.items() if TIE * error < value or math.isnan(value)]


def verdict(
    metric: str,
    value: float,
    baselines: Mapping[str, float],
    floor: float | None,
    doubt: Doubt = Doubt.NONE,
) -> str:
    """State a model's error beside those of its baselines, and by how much it wins or loses."""
    shown = {"model": value, **baselines, **({} if floor is None else {"sampling floor": floor})}
    text = f"{metric}: " + ", ".join(f"{name} {error:.3g}" for name, error in shown.items())
    better = better_baselines(value, baselines, metric)
    if not baselines:
        return f"{text}."
    best = min(baselines, key=baselines.__getitem__)
    beaten = [name for name, error in baselines.items() if TIE * value < error]
    outcome = doubt.sentence() if doubt else f"The model wins against: {', '.join(beaten)}."
    if better:
        outcome = f"The model LOSES to: {', '.join(better)}."
    if not better and best not in beaten:
        return f"{text}. The model ties with {best}."
    if not (baselines[best] > 0 and math.isfinite(value)):
        return f"{text}. {outcome}"
    ratio = format_ratio(value / baselines[best])
    return f"{text}. {outcome} Its error is {ratio} times that of the best baseline, {best}."


def format_ratio(ratio: float) -> str:
    """Format a ratio of errors with two decimals, or two digits if it is far from 1."""
    return f"{ratio:.2f}" if 0.1 <= ratio < 1000 else f"{ratio:.2g}"
