"""The `source.ensemble` section of a config."""

from __future__ import annotations

import math
import os
import shlex
import shutil
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    TypeAdapter,
    model_validator,
)

from workflow.config.section import (
    CONTACT_TIMEOUT_S,
    ConfigSection,
    Count,
    CountOrZero,
    Location,
    Name,
    PlugIn,
    Seconds,
    SmallCount,
    Text,
)
from workflow.data.plugins import (
    MAX_SIZE,
    parse_number,
    show,
)

DESIGNS = ("grid", "list", "sobol", "latin", "adaptive")


def _parameter_value(value: Any) -> Any:
    if not isinstance(value, str | int | float) or value in (math.inf, -math.inf) or value != value:
        raise ValueError(f"must be a finite number or text (got {show(value)})")
    return value


def as_number(value: object) -> float | None:
    """Return a finite number, also if it is text as from a CSV file; None for anything else."""
    number = parse_number(value) if isinstance(value, str) else value
    return number if isinstance(number, int | float) and math.isfinite(number) else None


def advice_on_commas(values: Sequence[object]) -> str:
    """Return a sentence to append if a value would be a number without its commas, or nothing."""
    for value in values:
        if isinstance(value, str) and "," in value and as_number(value.replace(",", "")):
            return f" {value!r} has a comma, which makes it text. Write 1200 or 1.2, not 1,200."
    return ""


def _numbers(values: Sequence[object]) -> list[float]:
    return [number for number in map(as_number, values) if number is not None]


def _split_command(given: Any) -> Any:
    return shlex.split(given) if isinstance(given, str) else given


def _listed(given: Any) -> Any:
    return [given] if isinstance(given, str | os.PathLike) else given


def _anchor_files(words: list[str]) -> list[str]:
    """Make the names of existing files absolute, because members run in their own folders."""
    anchored = [os.path.abspath(word) if os.path.isfile(word) else word for word in words]
    on_path = bool(words) and os.sep not in words[0] and shutil.which(words[0])
    return [words[0], *anchored[1:]] if on_path else anchored


ParameterValue = Annotated[bool | int | float | str, BeforeValidator(_parameter_value)]
MEMBERS = TypeAdapter(list[dict[Name, ParameterValue]])
Command = Annotated[list[Text], BeforeValidator(_split_command), AfterValidator(_anchor_files)]


class ParameterRange(ConfigSection):
    """The interval of one parameter of an ensemble."""

    min: float = Field(description="Smallest value.")
    max: float = Field(description="Largest value.")
    log: bool = Field(False, description="Spread the values evenly in their logarithm.")
    integer: bool = Field(False, description="Use only whole numbers.")
    count: Annotated[int, Field(ge=2, le=MAX_SIZE)] | None = Field(
        None, description="Use only this many evenly spaced values, including both ends."
    )

    @model_validator(mode="after")
    def _usable(self) -> ParameterRange:
        if self.min >= self.max:
            raise ValueError(f"min ({self.min:g}) must be less than max ({self.max:g})")
        if self.log and self.min <= 0:
            raise ValueError("with 'log', min must be positive")
        if self.integer and (self.min % 1 or self.max % 1):
            raise ValueError("with 'integer', min and max must be whole numbers")
        return self


def _check_axis(given: Any) -> Any:
    """Validate a parameter as a range or a list, so that errors do not list both forms."""
    if isinstance(given, dict | ParameterRange):
        return ParameterRange.model_validate(given)
    if not isinstance(given, list | tuple) or not given:
        raise ValueError("must be a list of values, or a range such as {min: 0.1, max: 1}")
    _check_quoted(given, "value")
    return [_parameter_value(value) for value in given]


def _check_quoted(values: Sequence[Any], what: str) -> None:
    """Refuse a number in quotes, or with a decimal comma, among a parameter's numbers."""
    if all(isinstance(value, str) for value in values):
        return
    for index, value in enumerate(values):
        number = parse_number(value.replace(",", ".")) if isinstance(value, str) else ""
        if not isinstance(number, str) and math.isfinite(number):
            raise ValueError(
                f"{what} {index} is the text {show(value)}, but others are numbers. Write "
                f"{number}, without quotes"
            )


def _check_members(given: Any) -> Any:
    """Name the member that has a mistake, which the errors of a union would not."""
    if isinstance(given, str):
        raise ValueError(
            f"must be a number, or a list such as [{{a: 1}}, {{a: 2}}] (got {show(given)}). "
            "Members cannot be read from a file"
        )
    if not (isinstance(given, list) and given and all(isinstance(m, dict) for m in given)):
        return given
    for index, member in enumerate(given):
        if any(value is None and str(name)[:1].isdigit() for name, value in member.items()):
            raise ValueError(f"member {index} has a decimal comma. Write a point, as in 0.25")
        if member.keys() != given[0].keys():
            raise ValueError(
                f"all members must set the same parameters, but member {index} has "
                f"{show([*member])} and member 0 has {show([*given[0]])}"
            )
    for name in given[0]:
        _check_quoted([member[name] for member in given], f"'{name}' of member")
    return MEMBERS.validate_python([_without_padding(member) for member in given])


def _without_padding(member: dict[Any, Any]) -> dict[Any, Any]:
    """The header of a CSV file can have spaces and a byte order mark."""
    own = {str(name).strip(" \t\N{BYTE ORDER MARK}"): value for name, value in member.items()}
    if len(own) < len(member):
        raise ValueError(f"{show([*member])} names a parameter twice")
    return own


def _check_design(given: Any) -> Any:
    if isinstance(given, str) and ":" in given:
        return {"use": given}
    if not (isinstance(given, dict | None) or given in DESIGNS):
        raise ValueError(f"must be one of {', '.join(DESIGNS)}, or a plug-in (got {show(given)})")
    return given


class EnsembleConfig(ConfigSection):
    """Many simulations that feed one run; see [ensembles](ensembles.md)."""

    command: Command | None = Field(
        None,
        description="Command line of a member. Set this, `files` or `source.producer`.",
    )
    files: list[Annotated[list[Location], BeforeValidator(_listed), Field(min_length=1)]] = Field(
        [],
        description="Finished simulations to use as the members: for each its series, or a list of "
        "that and its secondary series.",
    )
    launcher: Command = Field([], description="Prefix of each member's command: `[srun, -n1]`.")
    parameters: dict[Name, Annotated[ParameterRange | list[Any], BeforeValidator(_check_axis)]] = (
        Field({}, description="By name: a list of values, or a range such as `{min: 0.1, max: 1}`.")
    )
    members: Annotated[
        Count | list[dict[Name, ParameterValue]] | None, BeforeValidator(_check_members)
    ] = Field(None, description="Number of members to sample, or the parameters of each member.")
    design: Annotated[str | PlugIn | None, BeforeValidator(_check_design)] = Field(
        None,
        description="`grid`, `list`, `sobol`, `latin`, `adaptive`, or a "
        "[plug-in](ensembles.md#steering). By default `sobol` for a number of `members`, and "
        "`grid` without them.",
    )
    concurrency: SmallCount = Field(4, description="Number of members that run at once.")
    order: Literal["fixed", "arrival"] = Field(
        "fixed", description="`fixed` is reproducible; `arrival` does not wait for slow members."
    )
    output: Location | None = Field(
        None, description="A member's stream or files, relative to its folder. Found by default."
    )
    last_output: bool = Field(
        False, description="Use only each member's last output, as of a steady solver."
    )
    keep_files: bool = Field(False, description="Keep the folders of members that have ended.")
    retries: CountOrZero = Field(2, description="Number of times to restart a failed member.")
    timeout_s: Seconds | None = Field(
        CONTACT_TIMEOUT_S,
        description="Seconds to wait for a member's next output before restarting it, or `null`.",
    )
    max_failed: Annotated[float, Field(ge=0, le=1)] = Field(
        0.1, description="Fraction of members, rounded up, that may fail all their attempts."
    )

    @property
    def size(self) -> int:
        """The number of members; 0 for a grid with a continuous range."""
        if self.files:
            return len(self.files)
        if self.members is not None:
            return self.members if isinstance(self.members, int) else len(self.members)
        axes = self.parameters.values()
        return math.prod(len(axis) if isinstance(axis, list) else axis.count or 0 for axis in axes)

    @property
    def is_steered(self) -> bool:
        """Whether the training losses determine the members."""
        return self.design == "adaptive" or isinstance(self.design, dict)

    @property
    def axes(self) -> dict[str, ParameterRange | list[Any]]:
        """The range or the values of each parameter."""
        if isinstance(self.members, list):
            return {name: [member[name] for member in self.members] for name in self.members[0]}
        return self.parameters

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        """The lowest and the highest value of each numeric parameter."""
        ranges = {}
        for name, axis in self.axes.items():
            values = axis if isinstance(axis, list) else [axis.min, axis.max]
            numbers = _numbers(values)
            if len(numbers) == len(values):
                ranges[name] = min(numbers), max(numbers)
        return ranges

    @property
    def logarithmic(self) -> tuple[str, ...]:
        """The parameters that are drawn on a logarithmic scale, or listed more evenly on one."""
        names = []
        for name, (low, high) in self.ranges.items():
            axis = self.axes[name]
            if isinstance(axis, ParameterRange):
                names += [name] * axis.log
            elif low > 0:
                middle = statistics.median({*_numbers(axis)})
                names += [name] * (middle < (math.sqrt(low * high) + (low + high) / 2) / 2)
        return tuple(names)

    @model_validator(mode="after")
    def _one_design(self) -> EnsembleConfig:
        members, design = self.members, self.design
        if self.files:
            self._check_files()
        elif isinstance(members, list):
            if self.parameters or design not in (None, "list"):
                raise ValueError("a list of 'members' takes neither 'parameters' nor 'design'")
            if not members:
                raise ValueError("'members' must list at least one member")
        elif design == "list":
            raise ValueError("design 'list' needs 'members' such as [{a: 1}, {a: 2}]")
        elif design is not None and (design == "grid") != (members is None):
            need = "takes no" if design == "grid" else "needs a number of"
            raise ValueError(f"design '{design}' {need} 'members'")
        elif not self.parameters and (members is None or design is not None):
            raise ValueError("set 'parameters', or only 'members' to vary just the seed")
        if not self.size:
            raise ValueError("set a number of 'members', or give every range a 'count' for a grid")
        if self.size > MAX_SIZE:
            raise ValueError(f"at most {MAX_SIZE:,} members are supported, got {self.size:,}")
        output = Path(self.output or "output.sst")
        if not is_inside(output):
            raise ValueError("'output' must be inside the member's folder, such as diags/out.bp5")
        if not self.command and output.suffix not in (".sst", ".bp5"):
            raise ValueError("the 'output' of a producer must end in .sst or .bp5")
        return self

    def _check_files(self) -> None:
        if self.parameters or self.design or self.launcher or self.output:
            raise ValueError("'files' takes no 'parameters', 'design', 'launcher' or 'output'")
        count = len(self.members) if isinstance(self.members, list) else None
        if self.members is not None and count != len(self.files):
            raise ValueError(
                f"beside 'files', 'members' must list the parameters of all {len(self.files)}"
            )
        if len({files[0] for files in self.files}) < len(self.files):
            raise ValueError("'files' lists a simulation twice, so validation could see it")


def is_inside(path: Path) -> bool:
    """Return whether a path stays inside the folder that it is relative to."""
    return not path.is_absolute() and ".." not in path.parts
