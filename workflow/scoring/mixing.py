"""How far the two opposite flows of a Kelvin-Helmholtz instability have mixed in a box."""

from __future__ import annotations

import math

import numpy as np

from workflow.data.types import Array

MIXED = 0.01  # a box with a larger `counter_fraction` contains both flows


def counter_fraction(flow: Array) -> Array:
    """Return the share (...) of the momenta u_x (..., n) that oppose the majority: 0 to 0.5."""
    return np.asarray(np.minimum((flow > 0).mean(axis=-1), (flow < 0).mean(axis=-1)))


def vortex_score(clouds: Array) -> float:
    """Return (1 - |mean u_x| / rms u_x) / 2, averaged over clouds (..., points, features).

    For two cold, opposite beams this is their `counter_fraction`. Unlike that count, it also rises
    while a young vortex only broadens the beam. It is NaN if a u_x, column 0, is not finite.
    """
    flow = clouds[..., 0].astype(np.float64)
    if not np.isfinite(flow).all():
        return math.nan
    rms = np.sqrt(np.square(flow).mean(axis=-1))
    ordered = np.divide(np.abs(flow.mean(axis=-1)), rms, out=np.ones_like(rms), where=rms > 0)
    return max(0.0, float(np.mean(1 - ordered)) / 2)
