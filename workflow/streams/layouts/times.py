"""Convert times to seconds, with cftime for the units and calendars of the CF conventions."""

from __future__ import annotations

import logging
import math
import re
import warnings
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

import cftime

from workflow.data.contract.units import seconds_in
from workflow.errors import ConfigError
from workflow.streams.layouts.decoding import unit_label

log = logging.getLogger(__name__)

DAY_S = 86400.0
YEARS = {"year": 1.0, "yr": 1.0, "month": 1 / 12}
MEAN_YEAR_DAYS = 365.242198781  # as the CF conventions define it for calendars with leap years
SINCE = re.compile(r"\s+(?:since|after|from|ref)\s+|\s*@\s*", re.I)
ABSOLUTE = "day as %Y%m%d.%f"  # of CDO: the digits of the date, and the fraction of the day


def is_date(attributes: Mapping[str, Any]) -> bool:
    """Return whether the unit of an array says that it holds dates."""
    unit = unit_label(attributes)
    has_date = re.search(rf"(?:{SINCE.pattern})-?\d+-\d", unit, re.I)
    return unit == ABSOLUTE or " since " in unit or bool(has_date)


def in_seconds(value: float, attributes: Mapping[str, Any]) -> float:
    """Return a time as the seconds since `reference_s`."""
    if unit_label(attributes) != ABSOLUTE or not math.isfinite(value):
        return value * unit_s(attributes)
    digits, fraction = divmod(value, 1)
    date = f"{int(digits) // 10000}-{int(digits) // 100 % 100}-{int(digits) % 100}"
    return _date_s(date, _calendar(attributes)) + round(fraction * DAY_S, 2)


def unit_s(attributes: Mapping[str, Any]) -> float:
    """Return the seconds in the unit of an array with these attributes; 1 if it has none."""
    unit = SINCE.split(unit_label(attributes).replace(ABSOLUTE, "day"))[0]
    return 1.0 if unit in ("", "1") else _unit_s(unit, _calendar(attributes))


def reference_date(attributes: Mapping[str, Any]) -> str:
    """Return the date in a unit such as "days since 2000-01-01", or "" if there is none."""
    _, *date = SINCE.split(unit_label(attributes))
    return date[0] if date else ""


def reference_s(attributes: Mapping[str, Any]) -> float:
    """Return the `reference_date` in seconds from the first day of its calendar in UTC, or 0."""
    date = reference_date(attributes)
    return _date_s(date, _calendar(attributes)) if date else 0.0


def seconds_after(date: str, attributes: Mapping[str, Any]) -> float:
    """Return by how much an array's reference date follows another date, in its own calendar.

    Raises:
        ConfigError: They differ, and one of them cannot be read.
    """
    own = reference_date(attributes)
    if own in ("", date) or not date:
        return 0.0
    first_s, own_s = (_date_s(text, _calendar(attributes)) for text in (date, own))
    if not (first_s and own_s):
        raise ConfigError(
            f"Some times count from '{date}' and others from '{own}', but "
            f"'{own if first_s else date}' is no date. Write it like 2000-01-31 06:00."
        )
    return own_s - first_s


def _calendar(attributes: Mapping[str, Any]) -> str:
    return _known_calendar(str(attributes.get("calendar", "")).strip().lower() or "standard")


@lru_cache(maxsize=64)
def _known_calendar(name: str) -> str:
    try:
        cftime.datetime(2000, 1, 1, calendar=name)
    except ValueError:
        log.warning("The calendar '%s' is not known, so the standard one is used.", name)
        return "standard"
    return name


@lru_cache(maxsize=64)
def _unit_s(unit: str, calendar: str) -> float:
    if years := YEARS.get(unit.lower().removesuffix("s")):
        days = (_date_s("2004-01-01", calendar) - _date_s("2000-01-01", calendar)) / DAY_S / 4
        return years * (days if days.is_integer() else MEAN_YEAR_DAYS) * DAY_S
    with suppress(ValueError):
        start, end = cftime.num2date([0, 1], f"{unit} since 2000-01-01", calendar)
        return float((end - start).total_seconds())
    seconds = seconds_in(unit) or seconds_in(unit.lower())
    if seconds is None:
        log.warning("'%s' is no known unit of time, so its values are used as seconds.", unit)
    return seconds or 1.0


@lru_cache(maxsize=1024)
def _date_s(text: str, calendar: str) -> float:
    # cftime ignores an hour without minutes, and a time zone whose hour has one digit.
    full = re.sub(r"^(\S+[ T_]\d\d?)$", r"\1:00", " ".join(text.split()))
    full = re.sub(r"(:[\d.]+ ?[+-])(\d(:\d\d)?)$", r"\g<1>0\2", full)
    year_zero = True if re.match("0+-", full) else None
    try:
        with warnings.catch_warnings(action="ignore"):  # about the years before 1
            date = cftime.num2date(0, f"seconds since {full}", calendar, has_year_zero=year_zero)
            days = date.toordinal()
    except ValueError, TypeError:
        return 0.0
    seconds = 3600 * date.hour + 60 * date.minute + date.second + date.microsecond / 1e6
    return float((days + 1) * DAY_S + seconds)
