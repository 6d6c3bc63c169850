"""Find the step, the time and the parameters among the small arrays and attributes."""

from __future__ import annotations

import re
from itertools import pairwise

import numpy as np

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.streams.files.foreign import RECIPE
from workflow.streams.layout_inference.draft import Draft
from workflow.streams.layout_inference.listing import NUMBER, Entry, Survey, base_name
from workflow.streams.layout_inference.names import (
    DIMENSIONS,
    OF_OUTPUTS,
    OF_TRAJECTORIES,
    STEP,
    STEP_SIZE,
    TEMPERATURE,
    TIME,
)
from workflow.streams.layouts.fields import uniform_spacing
from workflow.streams.layouts.times import in_seconds, is_date, reference_s, unit_s


def is_time(name: str, entry: Entry) -> bool:
    """Return whether the name or the CF attributes of an array say that it holds times."""
    attributes = entry.attributes
    by_cf = str(attributes.get("axis")) == "T" or str(attributes.get("standard_name")) == "time"
    if by_cf or is_date(attributes) or is_lead_time(entry):
        return True
    if _is_along_space(entry):  # such as a profile of the temperature t
        return False
    key = base_name(name)
    return _names_time(key, entry.values) or (key == "T" and entry.info.dimensions == (key,))


def _is_along_space(entry: Entry) -> bool:
    spatial = "|".join(DIMENSIONS[axis] for axis in "xyz")
    return any(re.fullmatch(spatial, name, re.I) for name in entry.info.dimensions)


def is_lead_time(entry: Entry) -> bool:
    """Return whether an array holds the steps of a forecast that has several."""
    return str(entry.attributes.get("standard_name")) == "forecast_period" and entry.size > 1


def _names_time(key: str, values: Array) -> bool:
    """A name that is also usual for a temperature needs evenly increasing values."""
    if TEMPERATURE.fullmatch(key) and values.size > 1:
        return uniform_spacing(values) > 0
    return bool(TIME.fullmatch(key))


def time_vectors(survey: Survey) -> dict[str, str]:
    """Return the vectors with one "step" or "time" per output of a file."""
    found: dict[str, str] = {}
    arrays = survey.arrays
    bounds = survey.referenced("bounds")
    main = max(arrays, key=lambda n: (n not in bounds, not arrays[n].is_vector, arrays[n].size))
    largest, folder = arrays[main], main.rpartition("/")[0]

    def rank(name: str) -> tuple[int, ...]:
        """Diagnostics may have times of their own, so prefer those of the largest array."""
        size = arrays[name].size
        fits = size in (*largest.shape, len(survey.numbers))
        elsewhere = name.rpartition("/")[0] != folder
        is_scale = name in largest.info.scales
        is_own = is_scale or name in survey.named_by(main, "coordinates")
        is_start = "reference" in str(arrays[name].attributes.get("standard_name"))
        return (
            not fits,
            not is_own,
            is_start,
            not is_date(arrays[name].attributes),
            not is_scale,
            elsewhere,
            -size,
            len(name),
        )

    for name in sorted(arrays, key=rank):
        entry = arrays[name]
        named_axis = bool(entry.info.dimensions) and not survey.steps
        if not entry.is_vector or (survey.listings[-1].number(name) is not None and not named_axis):
            continue
        if is_time(name, entry):
            found.setdefault("time", name)
        elif _is_along_space(entry):
            continue
        elif STEP.fullmatch(base_name(name)) and _are_steps(np.nan_to_num(entry.values)):
            found.setdefault("step", name)
    if "time" in found and _is_schedule(survey, found["time"]):
        return {}
    if len({arrays[name].size for name in found.values()}) > 1:
        del found["step"]
    if survey.attributes.get("program") == "LAMMPS" and "time/scale_factor" in survey.attributes:
        found["step"] = "time"  # it stores the step, and the time step as the scale factor
    return found


def _is_schedule(survey: Survey, vector: str) -> bool:
    """Return whether each listing repeats the times of all outputs, and has one as its own."""
    copies = [
        listing.arrays[vector].values for listing in survey.listings if vector in listing.arrays
    ]
    if len(copies) < 2 or not all(np.array_equal(copy, copies[0]) for copy in copies):
        return False
    names = (n for n in [*survey.arrays, *survey.attributes] if TIME.fullmatch(base_name(n)))
    own = (_scalars(survey, name) for name in names)
    return any(len(set(times)) > 1 and np.isin(times, copies[0]).all() for times in own)


def _are_steps(values: Array) -> bool:
    """Tell step numbers from step sizes. Zeros and negative values may be reserved space."""
    if (
        values.dtype.kind == "c"
        or (values % 1 != 0).any()
        or not _advances(values.ravel().tolist())
    ):
        return False
    written = values[values > 0]
    return bool(2 * np.count_nonzero(written[1:] > written[:-1]) >= len(written) - 1)


def time_scalars(survey: Survey) -> dict[str, str]:
    """Return the scalars that hold the "step" and the "time" of each listing."""
    found: dict[str, str] = {}
    constant = ""
    names = [*survey.arrays, *survey.attributes]
    for name in sorted(names, key=lambda n: (bool(TEMPERATURE.fullmatch(base_name(n))), len(n))):
        values = _scalars(survey, name)
        by_file = survey.series and not survey.steps and base_name(name).lower() == "time"
        if by_file and not _advances(values):
            constant = constant or name
        if not values or not _advances(values) or len(values) < len(survey.listings) - 1:
            continue
        if STEP.fullmatch(base_name(name)):
            found.setdefault("step" if all(v % 1 == 0 for v in values) else "step as time", name)
        elif _names_time(base_name(name), np.array(values)) or _is_date(survey, name):
            found.setdefault("time", name)
    if constant and not found:
        raise ConfigError(
            f"{survey.path}: its files all have {constant} = "
            f"{_scalars(survey, constant)[0]:g}, so they are no time series. If each holds one "
            f"rank's part, join them. {RECIPE}"
        )
    time = found.pop("step as time", None)
    if time and "step" not in found and all(a < b for a, b in pairwise(_scalars(survey, time))):
        found.setdefault("time", time)
    return found


def _is_date(survey: Survey, name: str) -> bool:
    return is_date({"units": survey.attributes.get(f"{name}/units")})


def _scalars(survey: Survey, name: str) -> list[float]:
    """Return a scalar's value in each listing. Dates become seconds since the first reference."""
    values, first = [], 0.0
    for listing in survey.listings:
        attributes = listing.arrays[name].attributes if name in listing.arrays else {}
        if (value := listing.number(name)) is not None:
            first = first or reference_s(attributes)
            if first:
                value = value * unit_s(attributes) + (reference_s(attributes) - first)
            values.append(value)
    return values


def _advances(values: list[float]) -> bool:
    return len(values) < 2 or len(set(values)) > 1


def resolution_s(survey: Survey, time: str) -> float:
    """Return the spacing of the floats in which the latest listed times are stored, or 0."""
    entry = survey.arrays.get(time)
    if entry is None or entry.info.dtype.kind != "f":
        return 0.0
    largest = np.abs(entry.values[np.isfinite(entry.decoded)]).max(initial=0)
    scale = abs(np.ravel(entry.attributes.get("scale_factor", 1))[0])
    return float(np.spacing(largest)) * float(scale) * unit_s(entry.attributes)


def replace_coarse_time(survey: Survey, draft: Draft) -> None:
    """Count the outputs of a file whose times are even, but too coarsely rounded to show it."""
    name = draft.keys.get("time", "")
    entry = survey.arrays.get(name)
    if entry is None or survey.series or not entry.is_vector or entry.size < 3:
        return
    times_s = entry.decoded.ravel().astype(np.float64) * unit_s(entry.attributes)
    even, interval_s = np.linspace(times_s[0], times_s[-1], len(times_s), retstep=True)
    rounding_s = resolution_s(survey, name)
    if 0 < interval_s < 4 * rounding_s and 0 < np.abs(times_s - even).max() <= rounding_s:
        del draft.keys["time"]
        draft.keys["time_interval"] = float(interval_s)
        draft.notes.append(f"{name} is rounded to {rounding_s:g} s, so the outputs are counted")


def records_step_size(survey: Survey, draft: Draft) -> bool:
    """Return whether each output has the solver's step and its size, which may therefore change."""
    steps, time = survey.arrays.get(draft.keys.get("step", "")), draft.keys.get("time")
    if steps is None or not steps.is_vector or time is None:
        return False
    sizes = (e for n, e in survey.arrays.items() if n != time and STEP_SIZE.fullmatch(base_name(n)))
    return any(entry is not steps and entry.shape == steps.shape for entry in sizes)


def is_track(name: str, entry: Entry) -> bool:
    """Return whether an array has the name and the shape of positions (times, points, axes)."""
    has_shape = len(entry.shape) == 3 and entry.shape[2] in (2, 3) and not entry.info.dimensions
    return has_shape and base_name(name).lower() in ("pos", "position", "positions")


def meaning_of_numbers(survey: Survey, axes: list[str] | None) -> str:
    """Return the placeholder for numbered groups or arrays. Raise ConfigError if it is unclear."""
    templates = [name for name in survey.arrays if NUMBER in name]
    head = templates[0].partition(NUMBER)[0]
    timed = "time" if any(not number.isdecimal() for number in survey.numbers) else "step"
    if axes is not None:
        return "trajectory" if "time" in axes else timed
    vector = next(iter(time_vectors(survey).values()), None)
    main = max(templates, key=lambda name: survey.arrays[name].size)
    largest = survey.arrays[main]
    scalars = [name for name in time_scalars(survey).values() if NUMBER in name]
    if vector:  # beside it, a number such as T is a parameter
        scalars = [name for name in scalars if not TEMPERATURE.fullmatch(base_name(name))]
    if scalars or timed == "time":
        return timed
    if vector and NUMBER not in vector and survey.arrays[vector].size == len(survey.numbers):
        return timed
    if OF_TRAJECTORIES.search(head) or (vector and survey.arrays[vector].size in largest.shape):
        return "trajectory"
    if is_track(main, largest) and not OF_OUTPUTS.search(head):
        return "trajectory"
    numbers = [int(number) for number in survey.numbers]
    if OF_OUTPUTS.search(head) or survey.series or min(np.diff(numbers)) > 1:
        return timed
    space = ["z", "y", "x"][-len(largest.shape) :]
    if len(largest.shape) == 1:
        return timed
    raise ConfigError(
        f"{survey.path} allows two readings of {main.replace(NUMBER, 'N')}, of shape "
        f"{largest.shape}, for N from {survey.numbers[0]} to {survey.numbers[-1]}. Choose one:\n"
        f"  --axes {','.join(space)}   each N is one output\n"
        f"  --axes {','.join(['time', *space[1:]])}   each N is one trajectory"
    )


def are_trajectories(survey: Survey, time: str) -> bool | None:
    """Return whether the files of a series start at the same time; None if that is unknown."""
    entries = [listing.arrays[time] for listing in survey.listings if time in listing.arrays]
    starts = [_start_s(entry) for entry in entries if entry.size]
    if len(starts) < 2:
        return None if len(survey.listings) > 1 else False
    return max(starts) == min(starts)


def _start_s(entry: Entry) -> float:
    time_s = in_seconds(float(entry.decoded.flat[0].real), entry.attributes)
    return time_s + reference_s(entry.attributes)
