"""Per-iteration measurements for the summary that `billow simulate` prints.

Quantities whose records are missing from the stream are skipped; `Observer.findings` reports why.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from producers import diagnostics
from producers.diagnostics import Growth
from producers.snapshots import PlasmaSnapshot, SnapshotBuffer
from producers.units import C
from workflow.data.types import Array, Frame, Series
from workflow.errors import DataError

Rate = Callable[[float], float]  # k [1/m] -> growth rate [1/s]


class Observer:
    """Collects energies, mode amplitudes and snapshots over a run.

    Args:
        series: Stream metadata.
        theory: Theoretical growth rate [1/s] as a function of k [1/m], or None.
        pictures: Capacity of the snapshot buffer; 0 disables snapshots.

    Attributes:
        rows: One mapping per iteration, with `iteration`, `time_s`, energies [J] such as "Bz_J" and
            "e_kinetic_J", and B_z mode amplitudes along x [T] such as "Bz_wave_2_T".
        omega_pe: Plasma frequency [rad/s] at the first iteration, or None.
    """

    def __init__(self, series: Series, *, theory: Rate | None, pictures: int) -> None:
        self._series, self._theory = series, theory
        self.album = SnapshotBuffer(pictures)
        self.rows: list[dict[str, float]] = []
        self.omega_pe: float | None = None
        self._missing: dict[str, str] = {}  # unavailable quantity -> reason
        self._fields: tuple[str, ...] = ()
        self._species: tuple[str, ...] = ()
        self._plasma: str | None = None  # species used for omega_pe

    @property
    def columns(self) -> tuple[str, ...]:
        """Column names, fixed by the first row."""
        return tuple(self.rows[0]) if self.rows else ()

    def look(self, frames: Sequence[Frame]) -> dict[str, float]:
        """Measure one iteration; returns its row."""
        first = not self.rows
        row: dict[str, float] = {"iteration": frames[0].iteration, "time_s": frames[0].time_s}
        energies = {
            f"{path.replace('/', '')}_J": value
            for path, value in diagnostics.field_energy(frames, self._series).items()
        }
        if len(energies) < len(diagnostics.FIELDS):
            self._missing.setdefault("field energy", "the stream lacks components of E or B")
        self._fields = self._fields or tuple(energies)
        for species in diagnostics.species_of(frames):
            try:
                value = diagnostics.kinetic_energy(frames, self._series, species)
            except DataError as e:
                self._missing.setdefault(f"kinetic energy of {species}", str(e))
                continue
            energies[f"{species}_kinetic_J"] = value
        if first:
            self._species = tuple(n for n in energies if n.endswith("_kinetic_J"))
            self._plasma = diagnostics.lightest_species(frames, self._series)
            self.omega_pe = diagnostics.plasma_frequency(frames, self._series)
            if not self._species:
                self._missing.setdefault(
                    "kinetic energy", "no species has momentum, weighting and mass"
                )
        row |= energies
        bz = self._bz(frames)
        row |= self._waves(bz)
        if self.album.room:
            self.album.add(self._picture(frames, bz))
        self.rows.append(row)
        return row

    def _bz(self, frames: Sequence[Frame]) -> Array | None:
        if not all("B/z" in frame.arrays for frame in frames):
            self._missing.setdefault("growth", "the stream has no B")
            return None
        try:
            return diagnostics.assemble(frames, "B/z")
        except DataError as e:
            self._missing.setdefault("growth", str(e))
            return None

    def _waves(self, bz: Array | None) -> dict[str, float]:
        if bz is None:
            return {}
        if bz.shape[-1] != self._series.grid.shape[0]:
            self._missing.setdefault("growth", "the boxes do not cover the grid along x")
            return {}
        waves = diagnostics.wave_amplitudes(bz)
        most = diagnostics.max_unstable_mode(bz.shape[-1])
        return {f"Bz_wave_{m}_T": float(a) for m, a in enumerate(waves[: most + 1])}

    def _picture(self, frames: Sequence[Frame], bz: Array | None) -> PlasmaSnapshot:
        species = diagnostics.lightest_species(frames, self._series)
        density = None
        if species is not None and all(f"{species}/position/x" in f.arrays for f in frames):
            try:
                density = diagnostics.density(frames, self._series, species).astype(np.float32)
            except DataError as e:
                self._missing.setdefault("density", str(e))
        plane = None if bz is None else bz.reshape(-1, *bz.shape[-2:])[0].astype(np.float32)
        return PlasmaSnapshot(
            iteration=frames[0].iteration, time_s=frames[0].time_s, density=density, bz=plane
        )

    # ------------------------------------------------------------ results

    def column(self, name: str) -> Array:
        """Return one column, with NaN for missing values."""
        return np.array([row.get(name, math.nan) for row in self.rows])

    def energies(self) -> dict[str, Array]:
        """Return energy histories [J] by name: field components, all fields and each species."""
        found = {name.removesuffix("_J"): self.column(name) for name in self._fields}
        if found:
            found["all fields"] = np.sum(list(found.values()), axis=0)
        for name in self._species:
            found[f"{name.removesuffix('_kinetic_J')} kinetic"] = self.column(name)
        return found

    def waves(self) -> Array | None:
        """Return the B_z mode amplitudes [T], (iterations, modes), or None if not measured."""
        names = [name for name in self.columns if name.startswith("Bz_wave_")]
        return np.stack([self.column(name) for name in names], axis=1) if names else None

    def growth(self) -> Growth | None:
        """Fit the dominant B_z mode's growth [1/s]; return None without B or a linear phase."""
        waves = self.waves()
        if waves is None or len(waves) < diagnostics.POINTS or waves.shape[1] < 2:
            return None
        mode = diagnostics.dominant_mode(waves)
        return diagnostics.fit_growth(self.column("time_s"), waves[:, mode], mode)

    def findings(self) -> list[tuple[str, str]]:
        """Return (label, text) pairs for the printed summary."""
        if not self.rows:
            return []
        facts = []
        if self.omega_pe:
            words = f"{self.omega_pe:.4g} rad/s, from the mean density of {self._plasma}"
            facts.append(("omega_pe", words))
        facts.append(("energy drift", self._drift()))
        facts.append(("growth of B_z", self._growth_words()))
        gone = ((what, why) for what, why in self._missing.items() if what != "growth")
        return facts + [(what, f"not available: {why}") for what, why in gone]

    def _drift(self) -> str:
        energies = self.energies()
        kinetic = [name for name in energies if name.endswith(" kinetic")]
        if "field energy" in self._missing or not kinetic:
            return "not available: it needs E, B and the particles' momentum and mass"
        if len(self.rows) < 2:
            return "not available: one iteration only"
        total = energies["all fields"] + np.sum([energies[name] for name in kinetic], axis=0)
        change = total[-1] - total[0]
        parts = [f"{change / total[0]:+.2e} of the total (fields, {', '.join(kinetic)})"]
        parts += [f"{change / energies[name][0]:+.2e} of {name}" for name in kinetic]
        return "; ".join(parts) + f"; from iteration {self.rows[0]['iteration']}"

    def _growth_words(self) -> str:
        if "growth" in self._missing:
            return f"not available: {self._missing['growth']}"
        growth = self.growth()
        if growth is None:
            return (
                f"not measured: no B_z mode grew exponentially by {diagnostics.EFOLDINGS:g} "
                f"e-foldings over at least {diagnostics.POINTS} outputs. Run longer, or write "
                "outputs more often."
            )
        k = self.wavenumber(growth.mode)
        omega_pe = self.omega_pe
        unit = (omega_pe, "omega_pe") if omega_pe else (1.0, "1/s")
        k_words = f", k = {k * C / omega_pe:.3f} omega_pe/c" if omega_pe else ""
        first, last = (int(self.rows[i]["iteration"]) for i in growth.window)
        words = (
            f"{growth.rate / unit[0]:.4g} {unit[1]}: mode {growth.mode} along x{k_words}, "
            f"iterations {first} to {last}, {growth.efoldings:.1f} e-foldings"
        )
        if self._theory is None:
            return words + "; the producer provides no theoretical rate"
        theory = self._theory(k)
        if theory == 0.0:
            return words + "; cold theory: stable"
        ratio = growth.rate / theory
        return words + f"; cold theory {theory / unit[0]:.4g} {unit[1]}, ratio {ratio:.3f}"

    def wavenumber(self, mode: int) -> float:
        """Return the wavenumber [1/m] of a mode along x."""
        grid = self._series.grid
        return 2.0 * math.pi * mode / (grid.shape[0] * grid.spacing_m[0])

    # ------------------------------------------------------------ plots

    def draw(self, path: Path, title: str) -> None:
        """Write a PNG of snapshots, energies and mode amplitudes. Requires matplotlib."""
        from producers import plots

        plots.draw(self, path, title)

    def film(self, path: Path, title: str) -> None:
        """Write a GIF of the snapshots. Requires matplotlib and Pillow."""
        from producers import plots

        plots.animate(self, path, title)
