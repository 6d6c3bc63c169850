"""Physics diagnostics: energies, plasma frequency, wave amplitudes and growth rates.

These are pure functions of one iteration's boxes (`frames`) and the stream's metadata (`series`).
They accept any live or recorded stream in the openPMD layout and return SI values.

    field energy     sum over cells of (eps0/2) E^2 dV and (eps0 c^2 / 2) B^2 dV
    kinetic energy   sum over macro-particles of  w (gamma - 1) m c^2
    plasma frequency sqrt(n q^2 / (eps0 m)) of the lightest charged species, n its mean density
    wave             B_z over x and the other axes -> rms over the other axes of 2 |FFT_x| / n_x

As in PIConGPU, a 2D simulation is one cell deep.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from producers.units import ELECTRON_MASS, EPS0, C
from workflow.data.types import Array, Frame, Series, Unit, offsets_are_lengths
from workflow.errors import DataError

FIELDS = ("E/x", "E/y", "E/z", "B/x", "B/y", "B/z")
AXES = "xyz"

# ---------------------------------------------------------------- fields


def cell_volume(series: Series) -> float:
    """Return the cell volume [m^3]. In 2D the depth is `cell_depth`, or else the last spacing."""
    edges = list(series.grid.spacing_m)
    depth = series.attributes.get("cell_depth")
    unit = series.attributes.get("unit_length")
    known = depth is not None and unit is not None
    while len(edges) < 3:
        edges.append(float(depth) * float(unit) if known else edges[-1])  # type: ignore[arg-type]
    return math.prod(edges)


def field_energy(frames: Sequence[Frame], series: Series) -> dict[str, float]:
    """Return the energy [J] of each available component of E and B."""
    volume = cell_volume(series)
    return {path: volume * value for path, value in _summed_energy(frames).items()}


def energy_density(frames: Sequence[Frame]) -> dict[str, float]:
    """Return the mean energy density [J/m^3] of each available component of E and B."""
    return {
        path: value / sum(frame.arrays[path].size for frame in frames)
        for path, value in _summed_energy(frames).items()
    }


def _summed_energy(frames: Sequence[Frame]) -> dict[str, float]:
    """Return each component's energy density [J/m^3], summed over cells."""
    found: dict[str, float] = {}
    for path in FIELDS:
        if not all(path in frame.arrays for frame in frames):
            continue
        factor = 0.5 * EPS0 * (C * C if path.startswith("B") else 1.0)
        found[path] = factor * sum(
            _squared(frame.arrays[path]) * _unit(frame, path).si ** 2 for frame in frames
        )
    return found


def _squared(array: Array) -> float:
    flat = np.asarray(array, np.float64).ravel()
    return float(flat @ flat)


def assemble(frames: Sequence[Frame], path: str) -> Array:
    """Assemble one mesh component from all boxes.

    Args:
        frames: Boxes of one iteration.
        path: Component path, such as "B/z".

    Returns:
        SI values over the bounding box of the frames, (y, x) or (z, y, x) float64.

    Raises:
        DataError: The component or its unit is missing, or the boxes leave a hole or contain NaN.
    """
    first: Array = np.min([frame.box.offset for frame in frames], axis=0)
    last: Array = np.max([np.add(frame.box.offset, frame.box.extent) for frame in frames], axis=0)
    whole = np.full(tuple((last - first)[::-1]), np.nan)
    for frame in frames:
        if path not in frame.arrays:
            raise DataError(
                f"{path} is missing from box {frame.box.index} of iteration {frame.iteration}."
            )
        start = np.subtract(frame.box.offset, first)
        cut = tuple(slice(a, a + n) for a, n in zip(start, frame.box.extent, strict=True))[::-1]
        whole[cut] = np.asarray(frame.arrays[path], np.float64) * _unit(frame, path).si
    if np.isnan(whole).any():
        raise DataError(
            f"{path}, iteration {frames[0].iteration}: the boxes leave a hole or contain NaN."
        )
    return whole


def wave_amplitudes(mesh: Array) -> Array:
    """Return the Fourier amplitudes along x, (n_x // 2 + 1,), in the unit of the mesh.

    Mode m has m wavelengths in the box. Its amplitude is 2 |FFT| / n_x, rms over the other axes.
    """
    waves = np.fft.rfft(mesh, axis=-1) * (2.0 / mesh.shape[-1])
    other = tuple(range(mesh.ndim - 1))
    return np.asarray(np.sqrt(np.mean(np.abs(waves) ** 2, axis=other)))


# ---------------------------------------------------------------- particles


def species_of(frames: Sequence[Frame]) -> tuple[str, ...]:
    """Return the species that have momentum and weighting in every frame."""
    paths = set.intersection(*(set(frame.arrays) for frame in frames))
    moving = (path.split("/")[0] for path in paths if path.endswith("/momentum/x"))
    return tuple(sorted(name for name in moving if f"{name}/weighting" in paths))


def kinetic_energy(frames: Sequence[Frame], series: Series, species: str) -> float:
    """Return the total kinetic energy [J] of a species."""
    return sum(_kinetic(frame, series, species) for frame in frames)


def _kinetic(frame: Frame, series: Series, species: str) -> float:
    u = momentum(frame, series, species)  # (3, n) [m c]
    squared = np.einsum("ij,ij->j", u, u)
    per_mass = squared / (np.sqrt(1.0 + squared) + 1.0)  # gamma - 1 without cancellation
    mass = _constant(frame, series, f"{species}/mass")  # [kg]
    weighting = np.asarray(frame.arrays[f"{species}/weighting"], np.float64)
    return float(C * C * np.sum(weighting * per_mass * mass))


def momentum(frame: Frame, series: Series, species: str) -> Array:
    """Return u = p / (m c) = gamma beta of real particles, (3, n) float64."""
    weighting = np.asarray(frame.arrays[f"{species}/weighting"], np.float64)
    scale = 1.0 / (_constant(frame, series, f"{species}/mass") * C)
    u = np.empty((3, len(weighting)))
    for row, axis in zip(u, AXES, strict=True):
        path = f"{species}/momentum/{axis}"
        unit = _unit(frame, path)
        row[:] = np.asarray(frame.arrays[path], np.float64) * (unit.si * scale)
        if unit.macro_weighted:
            row /= weighting**unit.weighting_power
    return u


def grid_positions(frame: Frame, species: str) -> Array:
    """Return the particle positions in the grid [cells], (axes, n) float64.

    Raises:
        DataError: An axis is missing, or the offsets are lengths instead of cell indices.
    """
    axes = [a for a in AXES if f"{species}/position/{a}" in frame.arrays][: len(frame.box.extent)]
    unknown = any(offsets_are_lengths(frame.arrays[f"{species}/positionOffset/{a}"]) for a in axes)
    if len(axes) < len(frame.box.extent) or unknown:
        raise DataError(f"the stream has no cell indices for the particles of {species}")
    return np.stack(
        [
            np.asarray(frame.arrays[f"{species}/position/{a}"], np.float64)
            + frame.arrays[f"{species}/positionOffset/{a}"]
            for a in axes
        ]
    )


def density(frames: Sequence[Frame], series: Series, species: str) -> Array:
    """Return the number density [1/m^3] over the boxes, (y, x), averaged over z."""
    first: Array = np.min([frame.box.offset for frame in frames], axis=0)
    last: Array = np.max([np.add(frame.box.offset, frame.box.extent) for frame in frames], axis=0)
    extent = last - first
    nx, ny = int(extent[0]), int(extent[1])
    total = np.zeros(nx * ny)
    for frame in frames:
        x, y = np.floor(grid_positions(frame, species)[:2]).astype(np.int64)
        cell = np.clip(y - first[1], 0, ny - 1) * nx + np.clip(x - first[0], 0, nx - 1)
        total += np.bincount(cell, weights=frame.arrays[f"{species}/weighting"], minlength=nx * ny)
    depth = math.prod(int(n) for n in extent[2:])
    return total.reshape(ny, nx) / (cell_volume(series) * depth)


def lightest_species(frames: Sequence[Frame], series: Series) -> str | None:
    """Return the lightest charged species with known mass and charge, or None."""
    known = {}
    for species in species_of(frames):
        try:
            charge = _scalar(frames, series, f"{species}/charge")
            mass = _scalar(frames, series, f"{species}/mass")
        except DataError:
            continue
        if charge != 0.0:
            known[species] = mass
    return min(known, key=lambda s: known[s], default=None)


def plasma_frequency(
    frames: Sequence[Frame], series: Series, species: str | None = None
) -> float | None:
    """Return the plasma frequency [rad/s] of a species at its mean density.

    The default is the lightest charged species; the result is None if there is none.
    """
    species = species or lightest_species(frames, series)
    if species is None:
        return None
    cells = sum(math.prod(frame.box.extent) for frame in frames)
    number = sum(float(np.sum(f.arrays[f"{species}/weighting"], dtype=np.float64)) for f in frames)
    charge = _scalar(frames, series, f"{species}/charge")
    mass = _scalar(frames, series, f"{species}/mass")
    return math.sqrt(number / (cells * cell_volume(series)) * charge**2 / (EPS0 * mass))


def electron_frequency(frames: Sequence[Frame], series: Series, species: str) -> float:
    """Return `plasma_frequency` if the species has the electron mass, otherwise 0."""
    light = math.isclose(_scalar(frames, series, f"{species}/mass"), ELECTRON_MASS, rel_tol=1e-3)
    return (plasma_frequency(frames, series, species) or 0.0) if light else 0.0


def max_unstable_mode(cells: int) -> int:
    """Return the highest mode number to analyse for a grid with `cells` cells along x.

    With PIConGPU's parameters, the fastest shear mode is about 40 cells long for any box size.
    Wavelengths of 8 cells or less are grid noise.
    """
    return max(16, cells // 16)


def _scalar(frames: Sequence[Frame], series: Series, path: str) -> float:
    """Return the mass or charge [SI] of a real particle, read from the first particle."""
    for frame in frames:
        value = _constant(frame, series, path)
        if np.size(value):
            return float(np.ravel(value)[0])
    raise DataError(f"{path}: there are no particles.")


def _constant(frame: Frame, series: Series, path: str) -> Array | float:
    """Return the mass or charge [SI] of real particles, as (n,) or a scalar."""
    value = frame.arrays.get(path)
    if value is None and path not in series.constants:
        raise DataError(f"{path} is missing from both the frames and the stream's constants.")
    unit = _unit(frame, path)
    if value is None:
        return series.constants[path] * unit.si
    if unit.macro_weighted:
        weighting = frame.arrays[f"{path.split('/')[0]}/weighting"]
        return np.asarray(value, np.float64) * unit.si / weighting**unit.weighting_power
    return np.asarray(value, np.float64) * unit.si


def _unit(frame: Frame, path: str) -> Unit:
    if path not in frame.units:
        raise DataError(f"{path} cannot be converted to SI because it has no unit (unitSI).")
    return frame.units[path]


# ---------------------------------------------------------------- growth


@dataclass(frozen=True, kw_only=True)
class Growth:
    """Exponential fit to the linear growth phase of one mode."""

    mode: int  # wavelengths in the box
    rate: float  # [1 / unit of time], of the amplitude
    window: tuple[int, int]  # first and last row of the fit, inclusive
    efoldings: float  # growth of the fitted line across the window
    residual: float  # rms of ln(amplitude) about the line


STRAIGHT = 0.04  # maximum rms residual of ln(amplitude)
POINTS = 6  # minimum outputs in a window
EFOLDINGS = 1.5  # minimum growth in a window
NONLINEAR = 0.3  # fraction of a mode's peak amplitude at which saturation begins
LEADING = 0.1  # fraction of the combined peak amplitude that is still in the linear phase


def dominant_mode(amplitudes: Array) -> int:
    """Return the strongest mode of the linear phase.

    Modes are compared just before their combined amplitude exceeds LEADING times its peak. They are
    above the noise by then, but not yet overtaken by long waves, which the short ones drive faster
    than linear theory predicts.

    Args:
        amplitudes: Array of shape (times, modes). Mode 0 is ignored.
    """
    together = np.sqrt(np.sum(amplitudes[:, 1:] ** 2, axis=1))
    return 1 + int(np.argmax(amplitudes[_last_before(together, LEADING), 1:]))


def fit_growth(times: Array, amplitude: Array, mode: int) -> Growth | None:
    """Fit the linear growth rate of one mode.

    A candidate window has at least POINTS outputs and EFOLDINGS e-foldings, ends before the mode
    reaches NONLINEAR times its peak, and keeps ln(amplitude) within STRAIGHT (rms) of a line. This
    excludes early noise and saturation. The candidate with the most e-foldings is used. Total field
    energy is unsuitable, because noise and the constant B_z(k = 0) mask the mode.

    Args:
        times: Output times, (n,).
        amplitude: Mode amplitudes, (n,).
        mode: Mode number to store in the result.

    Returns:
        The fit, or None if no window qualifies.
    """
    stop = _last_before(amplitude, NONLINEAR) + 1
    good = np.isfinite(amplitude[:stop]) & (amplitude[:stop] > 0)
    start = 0 if good.all() else stop - int(np.argmin(good[::-1]))  # after the last zero
    t = np.asarray(times[start:stop], np.float64)
    y = np.log(np.asarray(amplitude[start:stop], np.float64))
    best: Growth | None = None
    for first in range(len(t) - POINTS + 1):
        rate, residual = _lines_from(t[first:], y[first:])
        gained = rate * (t[first:] - t[first])
        fits = (np.arange(len(gained)) >= POINTS - 1) & (residual <= STRAIGHT)
        fits &= gained >= max(EFOLDINGS, best.efoldings if best else 0.0)
        if fits.any():
            last = int(np.argmax(np.where(fits, gained, -np.inf)))
            best = Growth(
                mode=mode,
                rate=float(rate[last]),
                window=(start + first, start + first + last),
                efoldings=float(gained[last]),
                residual=float(residual[last]),
            )
    return best


def _last_before(amplitude: Array, share: float) -> int:
    """Return the last row before the amplitude first exceeds `share` times its peak."""
    beyond = np.asarray(amplitude) > share * np.max(amplitude)
    return max(0, int(np.argmax(beyond)) - 1)


def _lines_from(t: Array, y: Array) -> tuple[Array, Array]:
    """Return the slopes and rms residuals of line fits to the first 1, 2, ... points."""
    t, y = t - t[0], y - y[0]
    n = np.arange(1, len(t) + 1)
    mean_t, mean_y = np.cumsum(t) / n, np.cumsum(y) / n
    tt = np.cumsum(t * t) / n - mean_t**2
    ty = np.cumsum(t * y) / n - mean_t * mean_y
    yy = np.cumsum(y * y) / n - mean_y**2
    slope = np.divide(ty, tt, out=np.zeros_like(tt), where=tt > 0)
    return slope, np.sqrt(np.maximum(0.0, yy - slope * ty))
