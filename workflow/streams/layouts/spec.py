"""The value of `source.layout`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PrivateAttr, model_validator

from workflow.data.contract import DataContract
from workflow.data.types import Dimension
from workflow.streams.openpmd.schema import AXES, OFF_GRID

Axis = Literal["x", "y", "z", "component", "time", "trajectory", "point"]
PLACEHOLDER = re.compile(r"\{(trajectory|step|time)\}")
EDGES = "_edges"  # ends the name of the species that holds a table's edges


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class ArraySpec(_Section):
    """One array of the source."""

    array: str = Field(
        "",
        description="Its name, which may contain placeholders. By default the key of this entry.",
    )
    axes: tuple[Axis, ...] = Field(
        (), description="The meaning of each axis, in the order in which NumPy shows them."
    )
    components: tuple[Annotated[int, Field(ge=0)], ...] = Field(
        (), description="The indices to read along its component axis. By default all."
    )
    static: bool = Field(
        False, description="It may be missing from an output, which then gets its latest value."
    )
    fill_value: float | None = Field(
        None, description="A value to read as NaN, besides those that the file declares."
    )

    @model_validator(mode="after")
    def _check(self) -> ArraySpec:
        if twice := [a for a in self.axes if a != "component" and self.axes.count(a) > 1]:
            raise ValueError(f"'axes' names {twice[0]} twice")
        if self.components and self.axes.count("component") != 1:
            raise ValueError("'components' needs exactly one component axis")
        return self


def _with_names(given: Any) -> Any:
    """Let a text stand for {array: text}, and name each array after its key by default."""
    if not isinstance(given, dict):
        return given
    entries = {k: {"array": v} if isinstance(v, str) else v for k, v in given.items()}
    return {k: {"array": k, **v} if isinstance(v, dict) else v for k, v in entries.items()}


Arrays = Annotated[dict[str, ArraySpec], BeforeValidator(_with_names)]


def _listed(names: str | tuple[str, ...] | None) -> tuple[str, ...]:
    return (names,) if isinstance(names, str) else names or ()


class PointTable(_Section):
    """Particles, or the nodes or cells of an unstructured mesh."""

    records: Arrays = Field(
        min_length=1,
        description='Arrays with one row per point. If there is an "id", rows are sorted by it.',
    )
    ghosts: str | None = Field(
        None,
        description="An array that is nonzero for copies of other ranks' points.",
    )
    cells: str | tuple[str, ...] | None = Field(
        None, description="One or more arrays (cells, nodes) of node numbers, which give the edges."
    )
    cell_type: str | tuple[str, ...] | None = Field(
        None,
        description="For each, the name of the cells' shape, or of an array with its VTK number.",
    )
    cells_transposed: bool = Field(False, description="The cells are stored as (nodes, cells).")
    start_index: Literal[0, 1] | None = Field(
        None, description="The number of the first node. By default the cells show it."
    )
    rows: Literal["nodes", "cells"] = Field(
        "nodes", description="What the records describe. Cells are joined where they share a side."
    )
    node_positions: tuple[str, ...] = Field(
        (),
        max_length=3,
        description="The nodes' x, y and z, whose means are the positions of cells that have none.",
    )

    def cell_blocks(self) -> list[tuple[str, str]]:
        """Return each array of `cells` with its `cell_type`."""
        return list(zip(_listed(self.cells), _listed(self.cell_type), strict=True))

    @model_validator(mode="after")
    def _check(self) -> PointTable:
        _check_axes(self.records, "a record", needs=("point",), refuses=AXES)
        for name in self.records:
            record, nested, component = name.partition("/")
            if not record or (
                nested and (not component or "/" in component or record in self.records)
            ):
                raise ValueError(f"'{name}' must be a record, or a component such as position/x")
        if len(_listed(self.cells)) != len(_listed(self.cell_type)):
            raise ValueError("set one 'cell_type' for each array of 'cells'")
        is_reordered = self.ghosts or "id" in self.records
        if self.rows == "cells" and (len(_listed(self.cells)) != 1 or is_reordered):
            raise ValueError("rows: cells needs one array of 'cells', and no 'ghosts' or 'id'")
        has_position = any(name.partition("/")[0] == "position" for name in self.records)
        if self.node_positions and (self.rows != "cells" or has_position):
            raise ValueError("'node_positions' needs rows: cells, and no record 'position'")
        if self.cells and self.ghosts and "id" not in self.records:
            raise ValueError("cells with 'ghosts' need a record 'id', to find the ghosts' owners")
        return self


class SourceLayout(_Section):
    """The meaning of the arrays of a source that is not openPMD."""

    step: str | None = Field(
        None, description="The array or attribute that holds the simulation's step number."
    )
    time: str | None = Field(None, description="The array or attribute that holds the time.")
    since: str | None = Field(
        None,
        description="The date from which times count, if their unit has a reference date. By "
        "default, that of the first output.",
    )
    step_interval: Annotated[int, Field(ge=1)] | None = Field(
        None, description="Steps between outputs, used if the data has no step."
    )
    time_interval: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = Field(
        None, description="Time between outputs [s], used if the data has no time."
    )
    files: Literal["outputs", "trajectories"] = Field(
        "outputs",
        description="Whether the files of a series continue each other or are trajectories.",
    )
    fields: Arrays = Field({}, description="Arrays on a regular grid, by the name of their record.")
    coordinates: dict[Literal["x", "y", "z"], str] = Field(
        {}, description="The vector of cell positions along each axis."
    )
    ascending: bool = Field(True, description="Reverse the axes whose `coordinates` decrease.")
    parameters: Arrays = Field({}, description="Numbers that describe the simulation.")
    points: dict[str, PointTable] = Field(
        {}, description="Tables of points, by the name of their species."
    )
    _dimensions: Mapping[str, tuple[Dimension, ...]] = PrivateAttr({})
    _strided: bool = PrivateAttr(False)
    _is_dated: bool = PrivateAttr(True)

    @model_validator(mode="after")
    def _check(self) -> SourceLayout:
        if not self.fields and not self.points:
            raise ValueError("declare 'fields' or 'points'")
        _check_axes(self.fields, "a field", needs=AXES, refuses=("point",))
        _check_axes(self.parameters, "a parameter", refuses=(*AXES, "point"))
        for name, spec in self.parameters.items():
            if "component" in spec.axes and len(spec.components) != 1:
                raise ValueError(f"'{name}' is a parameter, so its 'components' need one index")
        names = [*self.fields, *self.points, *(name + EDGES for name in self.points)]
        for name in names:
            if not name or "/" in name or name in OFF_GRID:
                raise ValueError(
                    f"'{name}' cannot name a record. Choose another key, and give the name in the "
                    "file as 'array'"
                )
        if twice := [name for name in names if names.count(name) > 1]:
            raise ValueError(f"'{twice[0]}' names two of the fields, point tables and edges")
        if {"step", "time"} <= self.placeholders:
            raise ValueError("use either {step} or {time} in the names of arrays")
        return self

    def static_records(self) -> set[str]:
        """Return the paths of the fields, and of the points' records, that are declared static."""
        specs = dict(self.fields)
        for name, table in self.points.items():
            specs |= {f"{name}/{key}": spec for key, spec in table.records.items()}
        return {path for path, spec in specs.items() if spec.static}

    def to_stored(self) -> dict[str, Any]:
        """Return the JSON values that checkpoints and exports keep."""
        return self.model_dump(mode="json", exclude_defaults=True) | {"ascending": self.ascending}

    def arrays(self) -> Iterator[ArraySpec]:
        """Yield the fields and the records of points."""
        yield from self.fields.values()
        for table in self.points.values():
            yield from table.records.values()

    @property
    def placeholders(self) -> set[str]:
        """The placeholders in the names of `arrays`."""
        return {name for spec in self.arrays() for name in PLACEHOLDER.findall(spec.array)}

    def has_axis(self, axis: Axis) -> bool:
        """Return whether one of the `arrays` has this axis."""
        return any(axis in spec.axes for spec in self.arrays())

    @property
    def has_trajectories(self) -> bool:
        """Whether the source may have several trajectories."""
        by_name = self.files == "trajectories" or "trajectory" in self.placeholders
        return by_name or self.has_axis("trajectory")

    def lasting(self) -> set[str]:
        """Return the names of the arrays that stay valid in later files or ADIOS2 steps."""
        static = (spec for spec in self.arrays() if spec.static)
        specs = (spec for spec in (*static, *self.parameters.values()) if "time" not in spec.axes)
        names = {spec.array for spec in specs} | set(self.coordinates.values())
        for table in self.points.values():
            names.update(_listed(table.ghosts), table.node_positions, *table.cell_blocks())
        return names

    def per_step(self, shapes: Mapping[str, tuple[int, ...]]) -> SourceLayout | None:
        """Adapt the layout of a file to an ADIOS2 step that has arrays of these shapes.

        Returns:
            A layout without axes for time and trajectory, in which an absent array is replaced by
            one named like its record. None if the step needs no such change, or does not fit it.
        """

        def present(*names: str | None) -> str | None:
            return next((name for name in names if name in shapes), None)

        def adapted(specs: dict[str, ArraySpec]) -> dict[str, ArraySpec]:
            changes = {
                key: {
                    "array": present(spec.array) or key,
                    "axes": tuple(a for a in spec.axes if a not in ("time", "trajectory")),
                }
                for key, spec in specs.items()
            }
            return {key: spec.model_copy(update=changes[key]) for key, spec in specs.items()}

        def fits(layout: SourceLayout) -> bool:
            specs = (s for s in layout.arrays() if s.array in shapes and not s.static)
            return any(len(spec.axes) == len(shapes[spec.array]) for spec in specs)

        tables = self.points.items()
        changed = {
            "step": present(self.step, "step"),
            "time": present(self.time, "time"),
            "files": "outputs",
            "fields": adapted(self.fields),
            "parameters": adapted(self.parameters),
            "points": {k: t.model_copy(update={"records": adapted(t.records)}) for k, t in tables},
        }
        other = self.model_copy(update=changed)
        return other if fits(other) and not fits(self) else None

    def assuming(self, steps: int, time_s: float) -> SourceLayout:
        """Return a layout for data that may lack steps and times, and has this interval."""
        interval: dict[str, float] = {"step_interval": steps}
        if self.time or "time" in self.placeholders:  # otherwise the time follows from the steps
            interval["time_interval"] = time_s if time_s > 0 else steps
        return self.model_copy(update=interval)

    def expecting(self, model: DataContract, *, strided: bool = False) -> SourceLayout:
        """Return the layout for a model with this contract, which may be empty; see `Numbering`."""
        layout = self.model_copy(update={"since": model.date or self.since})
        layout._dimensions = model.dimensions
        layout._strided = strided
        layout._is_dated = bool(layout.since or not model.components)
        return layout

    def expectations(self) -> tuple[Mapping[str, tuple[Dimension, ...]], bool, bool]:
        """Return the model's dimensions, `strided`, and whether its times may be dates."""
        return self._dimensions, self._strided, self._is_dated


def _check_axes(
    specs: dict[str, ArraySpec], what: str, *, needs: Sequence[str] = (), refuses: Sequence[str]
) -> None:
    for name, spec in specs.items():
        if needs and not set(needs) & set(spec.axes):
            raise ValueError(f"'{name}' is {what}, so its 'axes' need {' or '.join(needs)}")
        if wrong := [axis for axis in spec.axes if axis in refuses]:
            raise ValueError(f"'{name}' is {what}, which cannot have the axis {wrong[0]}")
