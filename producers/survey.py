"""Live plasma diagnostics for the dashboard: fields, mode amplitudes and density.

While a transform actor has an iteration open, it occasionally reads the fields of all boxes and,
less often, the particle positions. It analyses them after releasing the iteration, within a small
time and data budget. Any openPMD stream works; unavailable quantities are reported with a reason.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from producers import diagnostics
from workflow.data.protocols import Arrival
from workflow.data.types import Array, Frame, Series
from workflow.errors import DataError
from workflow.monitor.thumbnails import EVENT, MISSING, SIDE, Axis, encode_thumbnail

log = logging.getLogger(__name__)

SHARE = 0.05  # maximum fraction of the actor's time
LIMIT = 2**26  # maximum bytes per read
PICTURES_S = 1.0  # minimum interval between thumbnails; 1/400 of the elapsed time in long runs
WAVES = 8  # number of modes along x to report
HISTORY = 512  # measurements kept for the growth fit; thinned by half when exceeded
POSITION = ("position", "positionOffset", "weighting")

JournalEntry = tuple[str, dict[str, Any]]  # journal event name and fields


class PlasmaSurvey:
    """Samples iterations of one stream for the dashboard.

    Args:
        species: Preferred species for the density thumbnail; the first available one is used.
    """

    def __init__(self, species: Sequence[str] = ()) -> None:
        self._species = tuple(species)
        self._began = time.monotonic()
        self._next_at = self._pictures_at = 0.0  # time.monotonic()
        self._read_s = self._taken_s = 0.0  # cost of the last measurement
        self._whole = False  # whether the frames cover all boxes
        self._pictured = False  # whether thumbnails are due
        self._frames: list[Frame] = []
        self._kind = ""  # species whose positions were read
        self._series: Series | None = None  # while omega_pe is not known
        self._omega_pe = 0.0  # [rad/s] of the species at its mean density, when first seen
        self._missing: dict[str, str] = {}  # unavailable quantity -> reason
        self._reported: set[tuple[str, str]] = set()
        self._seen: list[tuple[int, float, Array]] = []  # iteration, time [s], waves (...,) [T]

    def look(self, arrival: Arrival) -> Sequence[Frame]:
        """Read the required records from an open iteration, if a measurement is due."""
        began = time.monotonic()
        if began < self._next_at:
            return ()
        available = arrival.offers()
        fields = [name for name in ("E", "B") if name in available]
        boxes = _within(arrival, 4 * 3 * len(fields))
        self._whole = len(boxes) == len(arrival.boxes)
        self._pictured = began >= self._pictures_at and self._whole
        self._kind = self._kind_of(arrival) if self._pictured else ""
        records = fields + [f"{self._kind}/{record}" for record in POSITION if self._kind]
        weigh = bool(self._kind) and not self._omega_pe
        if weigh:
            records += [r for r in (f"{self._kind}/charge", f"{self._kind}/mass") if r in available]
        try:
            got = arrival.read(boxes, records) if records else []
            self._series = getattr(arrival, "series", lambda: None)() if weigh else None
        except Exception as e:  # the read for training hits the same error and reports it
            log.debug("plasma preview skipped iteration %d: %s", arrival.iteration, e)
            got = []
        self._frames = [frame for frame in got if isinstance(frame, Frame)]
        self._whole = self._whole and len(self._frames) == len(arrival.boxes)
        if len(fields) < 2:
            gone = " and no ".join(name for name in ("E", "B") if name not in fields)
            self._missing["energy"] = f"the stream has no {gone}"
        if "B" not in fields:
            self._missing |= dict.fromkeys(("waves", "field"), "the stream has no B")
        elif not self._whole:
            why = (
                f"the fields exceed {LIMIT / 2**20:.0f} MiB per iteration, so only some boxes are "
                "read"
            )
            self._missing |= dict.fromkeys(("waves", "field", "density"), why)
        if arrival.boxes and not boxes:
            why = "the stream has no grid positions for its boxes"
            if "r" in arrival.boxes[0].axes:
                why = "the preview does not support azimuthal modes"
            self._missing |= dict.fromkeys(("energy", "waves", "field", "density"), why)
        self._read_s = time.monotonic() - began
        return self._frames

    def events(self) -> list[JournalEntry]:
        """Analyse the frames from the last `look`, if any, and return journal events."""
        frames, self._frames = self._frames, []
        began, events = time.monotonic(), []
        if frames:
            about = {"step": frames[0].iteration, "time_s": frames[0].time_s}
            try:
                events = [(name, {**about, **fields}) for name, fields in self._measured(frames)]
            except Exception as e:  # a failed preview must not stop training
                self._missing["fields"] = str(e)
        new = [item for item in self._missing.items() if item not in self._reported]
        self._reported.update(new)
        events += [(MISSING, {"value": what, "why": why}) for what, why in new]
        if frames:
            now = time.monotonic()
            taken_s = self._read_s + now - began
            self._next_at = now + min(taken_s, self._taken_s or taken_s) / SHARE
            self._taken_s = taken_s  # one slow measurement must not cause a long gap
            if self._pictured:
                self._pictures_at = now + max(PICTURES_S, (now - self._began) / 400)
        return events

    def _kind_of(self, arrival: Arrival) -> str:
        """Return the species to plot, or "" if positions are missing or too large to read."""
        available = arrival.offers()
        there = [name.removesuffix("/positionOffset") for name in available if "/positionO" in name]
        kinds = [
            k for k in (*self._species, *there) if all(f"{k}/{r}" in available for r in POSITION)
        ]
        size = 28 * sum(box.particles or 0 for box in arrival.boxes)
        if not kinds:
            self._missing["density"] = "the stream has no particle positions"
        elif size > LIMIT:
            self._missing["density"] = (
                f"particle positions need {size / 2**20:.0f} MiB per iteration, above the limit "
                f"of {LIMIT / 2**20:.0f} MiB"
            )
        return kinds[0] if kinds and size <= LIMIT else ""

    # ------------------------------------------------------------ measuring

    def _measured(self, frames: Sequence[Frame]) -> list[JournalEntry]:
        events: list[JournalEntry] = []
        energy = diagnostics.energy_density(frames)
        if energy:
            parts = {"electric": "E", "magnetic": "B"}
            terms = {
                part: sum(v for path, v in energy.items() if path[0] == field)
                for part, field in parts.items()
                if f"{field}/x" in energy
            }
            events.append(("physics/fields", {"value": sum(terms.values()), "terms": terms}))
        if all("B/z" in frame.arrays for frame in frames) and self._whole:
            bz = diagnostics.assemble(frames, "B/z")
            events[-1][1].update(self._grown(frames[0], bz))
            if self._pictured:
                plane = bz[len(bz) // 2] if bz.ndim > 2 else bz
                x, y = map(_cells, plane.shape[::-1], frames[0].box.axes)
                events.append(
                    (EVENT, encode_thumbnail("field", "", "T", _reduced(plane), x=x, y=y))
                )
        if self._kind and self._series is not None:
            self._omega_pe = self._frequency(frames, self._series)
        if self._kind:
            events += self._dense(frames)
        return events

    def _dense(self, frames: Sequence[Frame]) -> list[JournalEntry]:
        try:
            density, (ny, nx) = relative_density(frames, self._kind)
        except DataError as e:
            self._missing["density"] = str(e)
            return []
        x, y = map(_cells, (nx, ny), frames[0].box.axes)
        picture = encode_thumbnail("density", f"of {self._kind}", "n / mean n", density, x=x, y=y)
        return [(EVENT, picture)]

    def _frequency(self, frames: Sequence[Frame], series: Series) -> float:
        """Return omega_pe [rad/s], or 0 for non-electrons or unknown charge or mass."""
        try:
            return diagnostics.electron_frequency(frames, series, self._kind)
        except DataError as e:
            log.debug("no plasma frequency: %s", e)
            return 0.0

    def _grown(self, frame: Frame, bz: Array) -> dict[str, Any]:
        """Return the B_z mode amplitudes along x and the growth fit of the dominant mode."""
        found = diagnostics.wave_amplitudes(bz)[: diagnostics.max_unstable_mode(bz.shape[-1]) + 1]
        if self._seen and (
            frame.time_s <= self._seen[-1][1] or len(found) != len(self._seen[-1][2])
        ):
            self._seen = []  # a new simulation started
        self._seen.append((frame.iteration, frame.time_s, found))
        if len(self._seen) > HISTORY:
            self._seen = self._seen[::2]
        result: dict[str, Any] = {"waves_T": found[1 : WAVES + 1].tolist()}
        steps, times, waves = (np.array(column) for column in zip(*self._seen, strict=True))
        if len(times) < diagnostics.POINTS or len(found) < 2:
            return result
        mode = diagnostics.dominant_mode(waves)
        growth = diagnostics.fit_growth(times, waves[:, mode], mode)
        if growth is not None:
            first, last = growth.window
            inside = slice(first, last + 1)
            risen = growth.rate * (times[inside] - times[first])
            start = float(np.mean(np.log(waves[inside, mode]) - risen))
            result["growth"] = {
                "omega_pe": self._omega_pe or None,
                "mode": mode,
                "rate_per_s": growth.rate,
                "efoldings": growth.efoldings,
                "steps": [int(steps[first]), int(steps[last])],
                "line_T": [math.exp(start), math.exp(start + growth.efoldings)],
            }
        return result


def relative_density(frames: Sequence[Frame], species: str) -> tuple[Array, tuple[int, int]]:
    """Return the z-averaged density per pixel over its mean, (y, x), and the cells (ny, nx)."""
    first: Array = np.min([frame.box.offset for frame in frames], axis=0)
    last: Array = np.max([np.add(frame.box.offset, frame.box.extent) for frame in frames], axis=0)
    nx, ny = (int(n) for n in (last - first)[:2])
    across, up = _bins(nx), _bins(ny)
    total = np.zeros((up[-1] + 1) * (across[-1] + 1))
    for frame in frames:
        x, y = np.floor(diagnostics.grid_positions(frame, species)[:2]).astype(np.int64)
        x, y = np.clip(x - first[0], 0, nx - 1), np.clip(y - first[1], 0, ny - 1)
        weighting = frame.arrays[f"{species}/weighting"]
        place = up[y] * (across[-1] + 1) + across[x]
        total += np.bincount(place, weights=weighting, minlength=len(total))
    cells = np.outer(np.bincount(up), np.bincount(across))
    density = total.reshape(cells.shape) / cells
    return density * (nx * ny / max(total.sum(), 1e-300)), (ny, nx)


def _bins(cells: int) -> Array:
    """The pixel of each cell along an axis, (cells,)."""
    return np.arange(cells) // math.ceil(cells / SIDE)


def _reduced(plane: Array) -> Array:
    """Average the cells of each pixel."""
    for axis in (0, 1):
        bins = _bins(plane.shape[axis])
        sums = np.add.reduceat(plane, np.flatnonzero(np.diff(bins, prepend=-1)), axis=axis)
        plane = sums / np.expand_dims(np.bincount(bins), 1 - axis)
    return plane


def _cells(count: int, axis: str) -> Axis:
    return f"{axis} [cells]", 0.0, float(count)


def _within(arrival: Arrival, cell_bytes: int) -> Sequence[Any]:
    """Select evenly spaced boxes within LIMIT bytes, or none without a Cartesian grid."""
    if not all(box.extent and "r" not in box.axes for box in arrival.boxes):
        return []
    size = cell_bytes * sum(math.prod(box.extent) for box in arrival.boxes)
    return arrival.boxes[:: max(1, math.ceil(size / LIMIT))]
