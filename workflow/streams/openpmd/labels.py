"""Store a frame's ensemble member, parameters and dimensions as JSON attributes."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any

from workflow.data.arrays.foreign import on_host
from workflow.data.types import Dimension, Frame, Member
from workflow.errors import DataError

LABEL = "billowLabel"
DATE = "billowDate"  # from which the time counts
SECONDARY = "billowSecondary"  # the meshes and species that secondary streams added to an output
SECONDARY_VERSION = 1


def encode_secondary(names: Collection[str]) -> str:
    """Return the value of the attribute `SECONDARY`."""
    return json.dumps({"version": SECONDARY_VERSION, "names": sorted(names)})


def decode_secondary(text: object) -> frozenset[str]:
    """Invert `encode_secondary`. An output without the attribute has no such names."""
    if not isinstance(text, str):
        return frozenset()
    try:
        return frozenset(json.loads(text)["names"])
    except (ValueError, KeyError, TypeError) as e:
        raise DataError(f"The attribute {SECONDARY} is damaged: {text!r}.") from e


def check_parameters(parameters: Mapping[str, Any]) -> dict[str, float]:
    """Return the parameters as floats, or raise DataError if one is not a finite number."""
    floats = {}
    for name, value in parameters.items():
        number = on_host(value)
        if number.ndim or number.dtype.kind not in "biuf" or not math.isfinite(number):
            raise DataError(f"Parameter '{name}' must be a finite number, got {value!r}.")
        floats[str(name)] = float(number)
    return floats


def check_same_label(frames: Sequence[Frame]) -> None:
    """Raise DataError if the boxes of an iteration come from different simulations."""
    first = frames[0]
    if any((f.member, f.parameters) != (first.member, first.parameters) for f in frames[1:]):
        raise DataError(
            f"The boxes of iteration {first.iteration} have different members or parameters. Use "
            "source.ensemble to run several simulations."
        )


def encode_label(member: Member | None, parameters: Mapping[str, float]) -> str:
    """Return the value of the attribute."""
    fields = member and [int(member.index), int(member.step), bool(member.held_out), member.running]
    own = {} if member is None or member.iteration is None else {"iteration": int(member.iteration)}
    return json.dumps({"member": fields, "parameters": check_parameters(parameters), **own})


def decode_label(text: Any) -> tuple[Member | None, dict[str, float]]:
    """Return the member and parameters in an attribute, which is None if absent."""
    if text is None:
        return None, {}
    try:
        label, member = json.loads(text), None
        if label["member"] is not None:
            index, step, held_out, running = label["member"]
            running = None if running is None else tuple(map(int, running))
            member = Member(
                index=int(index),
                step=int(step),
                held_out=bool(held_out),
                running=running,
                iteration=int(label["iteration"]) if "iteration" in label else None,
            )
        return member, check_parameters(label["parameters"])
    except (TypeError, ValueError, KeyError, AttributeError) as e:
        raise DataError(f"The attribute {LABEL} is malformed: {e!r}.") from e


@lru_cache(maxsize=64)
def decode_dimensions(text: str) -> tuple[Dimension, ...]:
    """Return the dimensions in a record's attribute."""
    try:
        listed = (Dimension(*fields) for fields in json.loads(text))
        return tuple(d._replace(values=tuple(d.values), sizes=tuple(d.sizes)) for d in listed)
    except (TypeError, ValueError) as e:
        raise DataError(f"The dimensions of a record are malformed: {e!r}.") from e
