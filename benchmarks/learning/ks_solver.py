"""A Kuramoto-Sivashinsky solver, as a generator and as a program whose argument is its seed."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

CELLS, LENGTH, SUBSTEPS, WARMUP = 128, 64.0, 4, 50  # outputs are one unit of time apart
FRAMES = 151


def trajectory(seed: int, frames: int = FRAMES) -> Iterator[dict[str, NDArray[np.float32]]]:
    """Solve u_t = -u u_x - u_xx - u_xxxx by ETDRK4 (Kassam and Trefethen 2005)."""
    h, k = 1 / SUBSTEPS, 2 * np.pi * np.fft.rfftfreq(CELLS, LENGTH / CELLS)
    linear = h * (k**2 - k**4)
    z = linear[:, None] + np.exp(1j * np.pi * (np.arange(16) + 0.5) / 16)
    e, e2, ez = np.exp(linear), np.exp(linear / 2), np.exp(z)
    q = h * ((np.exp(z / 2) - 1) / z).mean(1).real
    f1 = h * ((-4 - z + ez * (4 - 3 * z + z**2)) / z**3).mean(1).real
    f2 = h * ((2 + z + ez * (z - 2)) / z**3).mean(1).real
    f3 = h * ((-4 - 3 * z - z**2 + ez * (4 - z)) / z**3).mean(1).real
    derivative = -0.5j * k * (np.arange(k.size) <= CELLS // 3)  # with the 2/3 rule

    def flux(v: NDArray[Any]) -> Any:
        return derivative * np.fft.rfft(np.fft.irfft(v) ** 2)

    v = np.zeros(k.size, complex)
    v[1:6] = np.random.default_rng(seed).normal(size=(5, 2)) @ np.array([1, 1j]) * CELLS / 8
    for step in range(WARMUP + frames):
        if step >= WARMUP:
            yield {"u": np.fft.irfft(v)[::2].astype(np.float32)}
        for _ in range(SUBSTEPS):
            nv = flux(v)
            a = e2 * v + q * nv
            na = flux(a)
            nb = flux(e2 * v + q * na)
            v = e * v + nv * f1 + 2 * (na + nb) * f2 + flux(e2 * a + q * (2 * nb - nv)) * f3


if __name__ == "__main__":
    import billow

    with billow.Writer() as writer:
        for number, fields in enumerate(trajectory(int(sys.argv[1]))):
            writer.write(number, fields)
