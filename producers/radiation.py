"""Far-field radiation amplitudes of moving charges, by direction and frequency.

    d2I / (domega dOmega) = q^2 / (16 pi^3 eps0 c) |A|^2

The discretisation follows PIConGPU's radiation plugin: after each step, V is computed from the
current and previous u, at the current position and time. Each particle contributes only at w <
nyquist (pi - 0.01) / (dt (1 - n.beta)). F is the form factor of a macro-particle of N real
particles, F^2 = N + (N^2 - N) C(n, w), which is N^2 for coherent and N for incoherent emission.

Discrete as in PIConGPU's radiation plugin: after each step V is formed of u now and u one step
before, with the position and the time of now. It keeps only w < nyquist (pi - 0.01) / (dt (1 -
n.beta)) of each particle. F is the form factor of a macro-particle that stands for N particles,
F^2 = N + (N^2 - N) C(n, w): N^2 where they radiate in phase, N where they do not.

Units: dt = 1, c dt = 1. A is dimensionless and assumes unit charge.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass

import numpy as np
from numpy.polynomial import Chebyshev, Polynomial

from producers.farfield.sums import (
    AmplitudeSum,
    BinnedSum,
    Complex128,
    Detector,
    DirectSum,
    Float64,
    ParticleBlocks,
)
from workflow.data.plugins import MAX_REPEATS, MAX_SIZE, at_most
from workflow.data.types import Array
from workflow.errors import ConfigError, DataError


class FormFactor(enum.Enum):
    """Macro-particle shape used for the radiation form factor."""

    GAUSS_SPHERICAL = "gauss_spherical"  # width c dt; PIConGPU's KelvinHelmholtz example
    CIC = "cic"
    TSC = "tsc"
    PCS = "pcs"
    GAUSS_CELL = "gauss_cell"  # as wide as a cell
    INCOHERENT = "incoherent"  # the particles of a macro-particle never interfere
    COHERENT = "coherent"  # a macro-particle is a point


class Window(enum.Enum):
    """Spatial window that suppresses box-edge artefacts in the spectrum; see `weight`."""

    NONE = "none"
    TRIANGLE = "triangle"  # PIConGPU's KelvinHelmholtz example
    HAMMING = "hamming"
    TRIPLETT = "triplett"  # the Artificial Scientist's first runs
    GAUSS = "gauss"


class Acceleration(enum.Enum):
    """How a step's change of beta becomes an amplitude."""

    BACKWARD = "backward"  # as in PIConGPU; underestimates large kicks within one step
    TOTAL = "total"  # change of n x (n x beta) / (1 - n.beta), at mid-step; exact for any kick


class Method(enum.Enum):
    """Summation algorithm."""

    DIRECT = "direct"  # term by term
    BINNED = "binned"  # in bins of retarded time; matches DIRECT within BinnedSum.error


@dataclass(frozen=True, kw_only=True)
class Radiation:
    """Radiation settings. The defaults are the Artificial Scientist's (Kelling et al. 2025).

    Attributes:
        directions: Observation directions (x, y, z); they need not be normalised.
        frequencies: Number of log-spaced frequencies from `lowest` to `highest`, inclusive.
        lowest: Lowest frequency [omega_pe].
        highest: Highest frequency [omega_pe].
        form_factor: Macro-particle shape.
        window: Spatial window over the simulation box.
        nyquist: Cutoff as a fraction of each particle's Nyquist frequency; None disables it.
        acceleration: Discretisation of the acceleration term.
        method: Summation algorithm.
        oversampling: Bins per half period of the highest frequency.
        start: First step to include. By default, the first output covers one period.

    Raises:
        ConfigError: A setting is out of range.
    """

    directions: tuple[tuple[float, float, float], ...] = (
        (1.0, 0.0, 0.0),
        (-1.0, 0.0, 0.0),
        (0.0, 1.0, 0.0),
        (0.0, 0.0, 1.0),
    )
    frequencies: int = 512
    lowest: float = 0.1
    highest: float = 200.0
    form_factor: FormFactor = FormFactor.GAUSS_SPHERICAL
    window: Window = Window.NONE
    nyquist: float | None = 0.5
    acceleration: Acceleration = Acceleration.BACKWARD
    method: Method = Method.BINNED
    oversampling: int = 4
    start: int | None = None

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "frequencies")
        at_most(self, MAX_REPEATS, "oversampling")
        for i, direction in enumerate(self.directions):
            if len(direction) != 3 or not 0 < math.hypot(*direction) < math.inf:
                raise ConfigError(
                    f"directions.{i} must be a finite, non-zero vector [x, y, z], got {direction}."
                )
        if not self.directions:
            raise ConfigError("directions must contain at least one vector [x, y, z].")
        if self.frequencies < 1:
            raise ConfigError(f"frequencies must be at least 1, got {self.frequencies}.")
        flat = self.lowest == self.highest and self.frequencies > 1
        if not 0 < self.lowest <= self.highest < math.inf or flat:
            raise ConfigError(
                "lowest and highest must satisfy 0 < lowest < highest [omega_pe], got "
                f"{self.lowest} and {self.highest}. They may be equal only if frequencies is 1."
            )
        if self.nyquist is not None and not 0 < self.nyquist <= 1:
            raise ConfigError(
                f"nyquist must be in (0, 1], or null for no cutoff, got {self.nyquist}."
            )
        if self.oversampling < 2:
            raise ConfigError(
                "oversampling must be at least 2 bins per half period of the highest frequency, "
                f"got {self.oversampling}."
            )
        if self.start is not None and self.start < 1:
            raise ConfigError(f"start must be at least 1 (the first step), got {self.start}.")

    @property
    def normals(self) -> Float64:
        """Unit vectors of the directions, (directions, 3)."""
        vectors = np.array(self.directions, dtype=np.float64)
        return np.asarray(vectors / np.linalg.norm(vectors, axis=1, keepdims=True))

    def omega(self, omega_dt: float) -> Float64:
        """Return the ascending frequencies [1/dt] for a plasma frequency `omega_dt` [1/dt]."""
        logs = np.linspace(math.log(self.lowest), math.log(self.highest), self.frequencies)
        return np.exp(logs) * omega_dt

    def detectors(self, omega_dt: float) -> dict[str, Float64]:
        """Return the detector directions and frequencies under PIConGPU's record names.

        DetectorDirection/x, y, z (directions, 1, 1), DetectorFrequency/omega (1, frequencies, 1)
        [1/dt].
        """
        named = {
            f"DetectorDirection/{a}": n[:, None, None]
            for a, n in zip("xyz", self.normals.T, strict=True)
        }
        return named | {"DetectorFrequency/omega": self.omega(omega_dt)[None, :, None]}


def coherence(kind: FormFactor, omega: Float64, normals: Float64, cell: Float64) -> Float64:
    """Return the coherence C within a macro-particle, (directions, frequencies).

    Args:
        kind: Macro-particle shape.
        omega: Frequencies [1/dt], (frequencies,).
        normals: Unit directions, (directions, 3).
        cell: Cell size [c dt], (d,).
    """
    shape = (len(normals), len(omega))
    if kind is FormFactor.INCOHERENT:
        return np.zeros(shape)
    if kind is FormFactor.COHERENT:
        return np.ones(shape)
    if kind is FormFactor.GAUSS_SPHERICAL:
        return np.broadcast_to(np.exp(-0.25 * omega * omega), shape)
    half = (
        0.5 * (normals[:, : len(cell)] * cell)[:, None, :] * omega[:, None]
    )  # phase of half a cell
    if kind is FormFactor.GAUSS_CELL:
        return np.asarray(np.exp(-np.square(half).sum(axis=2)))
    order = {FormFactor.CIC: 1, FormFactor.TSC: 2, FormFactor.PCS: 3}[kind]
    return np.asarray(np.sinc(half / math.pi).prod(axis=2) ** (2 * order))


def form_factor(coherent: Float64, weighting: float) -> Float64:
    """Return the form factor F of a macro-particle of `weighting` real particles."""
    return np.sqrt(weighting + (weighting * weighting - weighting) * coherent)


def weight(kind: Window, away: Float64) -> Float64:
    """Return the window weight along one axis; it is 1 at the centre, as in PIConGPU.

    `away` is the distance from the centre of the box, in half box lengths.
    """
    round_off = np.square(np.cos(0.5 * math.pi * away))
    return {
        Window.NONE: np.ones_like(away),
        Window.TRIANGLE: 1.0 - away,
        Window.HAMMING: 0.08 + 0.92 * round_off,
        Window.TRIPLETT: np.exp(-2.5 * away) * round_off,
        Window.GAUSS: np.exp(-0.5 * np.square(away / 0.8)),
    }[kind]


def window_polynomial(kind: Window) -> Float64:
    """Return the coefficients of `weight` as a polynomial in `away`, accurate to 1e-7."""
    degree = {Window.NONE: 0, Window.TRIANGLE: 1}.get(kind, 10)
    fit = Chebyshev.interpolate(lambda away: weight(kind, away), degree, domain=[0.0, 1.0])
    return np.asarray(fit.convert(kind=Polynomial).coef)


class FarField:
    """Accumulates the amplitude radiated by one species of one rank since `reset()`.

    Args:
        radiation: Radiation settings.
        omega: Ascending frequencies [1/dt], (frequencies,).
        cell: Length of the position unit along each axis [c dt], (d,).
        length: Size of the simulation box in position units, (d,).
        lag: Time by which u lags the position [dt]; 1/2 for leapfrog.

    Raises:
        ConfigError: The frequencies or the number of axes are invalid.
    """

    def __init__(
        self,
        radiation: Radiation,
        *,
        omega: Float64,
        cell: tuple[float, ...],
        length: tuple[float, ...],
        lag: float = 0.5,
    ) -> None:
        if not np.all(np.diff(omega) > 0) or not omega[0] >= 0:
            raise ConfigError(f"omega must be non-negative and strictly increasing, got {omega}.")
        if not 1 <= len(cell) == len(length) <= 3:
            raise ConfigError(
                f"cell and length must have the same number of axes (1 to 3), got {cell} and "
                f"{length}."
            )
        self._axes = len(length)
        normals = radiation.normals
        self._coherence = coherence(radiation.form_factor, omega, normals, np.array(cell))
        windowed = radiation.window is not Window.NONE
        view = Detector.of(
            normals=normals,
            omega=omega,
            cell=np.array(cell),
            lag=lag,
            nyquist=radiation.nyquist,
            total=radiation.acceleration is Acceleration.TOTAL,
            slopes=np.append(2.0 / np.array(length), (0.0, 0.0))[:3] * windowed,
            window=window_polynomial(radiation.window),
        )
        self._sum: AmplitudeSum = DirectSum(view)
        if radiation.method is Method.BINNED:
            self._sum = BinnedSum(view, oversampling=radiation.oversampling)
        self._weighting = 1.0  # of all particles in _sum
        self._factor = form_factor(self._coherence, self._weighting)
        self._amplitude: Complex128 = np.zeros((len(normals), len(omega), 3), np.complex128)

    def add(
        self, position: Float64, before: Array, now: Array, weighting: float | Array, step: float
    ) -> None:
        """Add the radiation of one step.

        Args:
            position: Positions at time `step`, (d, n) float64.
            before: u = gamma beta before the last push, (3, n).
            now: u after the last push, (3, n).
            weighting: Real particles per macro-particle, scalar or (n,). With the binned method,
                each additional distinct value costs one transform.
            step: Time [dt].

        Raises:
            DataError: A shape is wrong, or the binned method encounters NaN.
        """
        n = position.shape[1]
        if len(position) != self._axes or not now.shape == before.shape == (3, n):
            raise DataError(
                f"radiation: position must have shape ({self._axes}, n) and both momenta (3, n), "
                f"got {position.shape}, {before.shape}, {now.shape}."
            )
        if np.ndim(weighting) == 0:
            self.add_particles(ParticleBlocks.of(position, before, now), float(weighting), step)
            return
        for value in np.unique(weighting):
            of = np.asarray(weighting) == value
            parts = ParticleBlocks.of(position[:, of], before[:, of], now[:, of])
            self.add_particles(parts, float(value), step)

    def add_particles(self, particles: ParticleBlocks, weighting: float, step: float) -> None:
        """Add one step's radiation from equally weighted particles in the solver's layout."""
        if weighting != self._weighting:
            self._settle()
            self._weighting = weighting
            self._factor = form_factor(self._coherence, weighting)
        self._sum.add(particles, step)

    def _settle(self) -> None:
        """Add the pending sum, times its form factor, to the amplitude."""
        self._amplitude += self._factor[:, :, None] * self._sum.take()

    def amplitude(self) -> Complex128:
        """Return A for particles of unit charge, (directions, frequencies, 3)."""
        self._settle()
        return self._amplitude.copy()

    def reset(self) -> None:
        """Reset the amplitude to zero."""
        self._sum.take()
        self._amplitude[...] = 0
