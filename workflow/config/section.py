"""The base class of config sections, and the types of their keys."""

from __future__ import annotations

import json
import unicodedata
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationInfo,
    field_validator,
)

from workflow.data.plugins import (
    MAX_COUNT,
    MAX_REPEATS,
    MAX_SECONDS,
    MAX_SIZE,
    coerce,
    show,
)

MAX_NAME_BYTES = 200  # leaves room for a timestamp in a file name
MAX_STEPS = 10**18  # for thresholds that are only compared with a counter
CONTACT_TIMEOUT_S = 3600.0  # a large external simulation may write this rarely


def _as_text(value: Any) -> Any:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return json.dumps(value) if isinstance(value, int | float) else value


def _lower_case(value: Any) -> Any:
    return value.lower() if isinstance(value, str) else value


def _check_name(name: str) -> str:
    """Accept a name in any script that is safe as part of a file name."""
    if not name or not all(c in "_.-" or unicodedata.category(c)[0] in "LMN" for c in name):
        raise ValueError(f"must consist of letters, digits, '_', '.' and '-' (got {show(name)})")
    if len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(f"must be at most {MAX_NAME_BYTES} bytes long")
    return name


PlugIn = dict[str, Any]  # {use: package.module:Name, field: value, ...}
MAX_TILES = 2**16

Count = Annotated[int, Field(ge=1, le=MAX_COUNT)]
CountOrZero = Annotated[int, Field(ge=0, le=MAX_COUNT)]
SmallCount = Annotated[int, Field(ge=1, le=MAX_REPEATS)]
Steps = Annotated[int, Field(ge=1, le=MAX_STEPS)]
StepsOrZero = Annotated[int, Field(ge=0, le=MAX_STEPS)]
Seconds = Annotated[float, Field(gt=0, le=MAX_SECONDS)]
Rate = Annotated[float, Field(gt=0, le=MAX_SIZE)]
Devices = Annotated[float, Field(ge=0, le=MAX_REPEATS)]
Engine = Annotated[
    Literal["sst", "bp5", "zarr", "hdf5", "json", "netcdf", "npy", "vtk", "xarray", "torch"],
    BeforeValidator(_lower_case),
]
Text = Annotated[str, BeforeValidator(_as_text)]
Name = Annotated[Text, AfterValidator(_check_name)]
Location = Annotated[str, Field(min_length=1)]
Kind = Literal["transform", "partner", "shard", "learner", "reducer"]  # of an actor


class ConfigSection(BaseModel):
    """An immutable group of config keys."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    @field_validator("*", mode="before")
    @classmethod
    def _coerce(cls, value: Any, info: ValidationInfo) -> Any:
        return coerce(cls.model_fields[str(info.field_name)].annotation, value)
