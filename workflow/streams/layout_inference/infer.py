"""Infer the layout of a source, and say why it leaves out arrays."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
from pydantic import ValidationError

from workflow.errors import ConfigError, DataError
from workflow.streams.files.foreign import FLUENT, RECIPE, foreign_format
from workflow.streams.files.names import glob_files, is_glob
from workflow.streams.files.series import PATTERN
from workflow.streams.layout_inference import clock, grids, tables
from workflow.streams.layout_inference.changes import Changes, find_changes
from workflow.streams.layout_inference.conventions import CONVENTIONS
from workflow.streams.layout_inference.draft import Draft
from workflow.streams.layout_inference.levels import separate_levels
from workflow.streams.layout_inference.listing import NUMBER, Survey, base_name, take_survey
from workflow.streams.layout_inference.meshes import refuse_other_mesh, refuse_xdmf_mesh
from workflow.streams.layout_inference.names import PARTS, RANK, RANKS_ALONG_AXIS, TEMPERATURE
from workflow.streams.layout_inference.parameters import (
    add_parameters,
    add_prescribed,
    confirm_parameters,
)
from workflow.streams.layout_inference.vtk import prefers_vtk, vtk_draft
from workflow.streams.layouts.fields import decreases
from workflow.streams.layouts.npy_store import ONLY_ARRAY
from workflow.streams.layouts.spec import SourceLayout

OF_FLUENT = re.compile(r"results/[^/]+/phase-|meshes/[^/]+/(nodes/coords|faces/c0)/")


@dataclass(frozen=True, kw_only=True)
class InferredLayout:
    """A layout, the assumptions behind it, and why each unused array was left out.

    Attributes:
        left_out: By the array's name, in which N stands for the number of a numbered group.
        numbered: The names of the arrays in such groups, with `NUMBER`.
        time_resolution_s: The precision of the stored times, or 0.
        adaptive: The solver records the size of its steps, as those do that adapt it.
        prescribed: For `transforms.graph:Graph`.
        order_note, targets, cases, declared: See `Draft`.
    """

    layout: SourceLayout
    notes: list[str]
    order_note: str
    left_out: dict[str, str]
    changes: Changes
    numbered: list[str] = field(default_factory=list)
    time_resolution_s: float = 0.0
    adaptive: bool = False
    prescribed: dict[str, list[str]] = field(default_factory=dict)
    targets: list[str] = field(default_factory=list)
    cases: list[Path] = field(default_factory=list)
    declared: set[str] = field(default_factory=set)


def infer_layout(
    path: Path, engine: str, axes: list[str] | None = None, prescribed: Collection[str] = ()
) -> InferredLayout:
    """Infer a layout from the first outputs of a source.

    Args:
        axes: The axes of the largest array, if the user has chosen them.
        prescribed: Names that the user has declared as known in advance.

    Raises:
        ConfigError: The data allows several readings, or none.
        DataError: It cannot be read.
    """
    if prefers_vtk(path, engine):
        if axes not in (None, ["time"], ["trajectory"]):
            raise ConfigError(
                f"{path} describes its own mesh. Remove --axes, or give only time or trajectory."
            )
        try:
            of_vtk, listed = vtk_draft(path, engine, *axes or ())
            add_prescribed(of_vtk, {n: () for n in listed if n.startswith("field")}, prescribed)
            return _completed(path, engine, of_vtk, listed)
        except DataError:
            if engine != "netcdf":  # VTK is stricter about Exodus than the convention below
                raise
    survey = take_survey(path, engine)
    if axes is None and any(map(OF_FLUENT.match, survey.arrays)):
        raise foreign_format(path, FLUENT)
    known = (draft for convention in CONVENTIONS if axes is None and (draft := convention(survey)))
    if (draft := next(known, None)) is None:
        draft = _by_names_and_shapes(survey, axes)
    elif not draft.keys.keys() & {"step", "time", "step_interval", "time_interval"}:
        draft.keys = clock.time_scalars(survey) | draft.keys
    layout = _validated(draft, path)
    if survey.series and layout.has_axis("time") and "files" not in draft.keys:
        _decide_files(survey, draft, layout)
    are_designs = draft.keys.get("files") == "trajectories" and not survey.steps
    time = draft.keys.get("time", "")
    is_scalar = survey.listings[0].number(time) is not None and NUMBER not in time
    if are_designs and is_scalar and TEMPERATURE.fullmatch(base_name(time)):
        del draft.keys["time"]
    add_parameters(survey, draft, layout)
    shapes = {name: entry.shape for name, entry in survey.arrays.items()}
    add_prescribed(draft, dict.fromkeys(survey.attributes, ()) | shapes, prescribed)
    if (times := survey.arrays.get(draft.keys.get("time", ""))) and decreases(times.decoded):
        draft.notes.append("the time decreases, and the model predicts the next stored output")
    clock.replace_coarse_time(survey, draft)
    if survey.series and not (layout.time or layout.step or "files" in draft.keys):
        own = ",".join(max(layout.arrays(), key=lambda spec: len(spec.axes)).axes)
        draft.note_order(
            "the data has no time, so the files are read in the order of their names. If each is "
            f"a steady design of its own, use --axes trajectory,{own}"
        )
    plain = Draft()  # has the reasons that hold in any convention
    grids.candidates(survey, plain)
    draft.reasons = plain.reasons | draft.reasons
    return replace(
        _completed(path, engine, draft, survey.arrays),
        time_resolution_s=clock.resolution_s(survey, draft.keys.get("time", "")),
        adaptive=clock.records_step_size(survey, draft),
    )


def _completed(path: Path, engine: str, draft: Draft, names: Collection[str]) -> InferredLayout:
    """Read the source to find its static records, and list the unused arrays among `names`."""
    changes = find_changes(path, engine, _validated(draft, path))
    _mark_static(draft, changes)
    confirm_parameters(draft, changes)
    used = draft.arrays()
    reasons = dict.fromkeys(names, "not read in this kind of file") | draft.reasons
    left_out = {name.replace(NUMBER, "N"): why for name, why in reasons.items() if name not in used}
    return InferredLayout(
        layout=_validated(draft, path),
        notes=draft.notes,
        order_note=draft.order_note,
        left_out=left_out,
        changes=changes,
        numbered=[name for name in names if NUMBER in name],
        prescribed=draft.prescribed,
        targets=draft.targets,
        cases=draft.cases,
        declared=draft.declared,
    )


def _by_names_and_shapes(survey: Survey, axes: list[str] | None) -> Draft:
    draft, vectors = Draft(), clock.time_vectors(survey)
    if not (arrays := grids.candidates(survey, draft)):
        raise ConfigError(
            f"{survey.path} has only single numbers, coordinates and bookkeeping arrays: "
            f"{', '.join(survey.arrays)}. Have the simulation write its fields or particles."
        )
    chosen = axes
    if axes and survey.series and axes[0] in ("time", "trajectory"):  # it may stand for the files
        largest = max(arrays.values(), key=lambda entry: entry.size)
        if len(axes) == len(largest.shape) + 1:
            draft.keys["files"] = "trajectories" if axes[0] == "trajectory" else "outputs"
            chosen = axes[1:]
    if survey.numbers:
        draft.placeholder = clock.meaning_of_numbers(survey, chosen)
    numbered = bool(survey.numbers) and draft.placeholder != "trajectory"
    times = None if numbered else next((survey.arrays[n].size for n in vectors.values()), None)
    main = grids.main_array(survey, arrays, times)
    shape = survey.arrays[main].shape
    if chosen is not None and len(chosen) != len(shape):
        raise ConfigError(
            f"--axes must name each axis of {main.replace(NUMBER, 'N')}, of shape {shape}; got "
            f"{len(chosen)}."
        )
    draft.keys |= vectors
    largest_name = main
    if chosen is None and (table := tables.table_axes(survey, main, times)):
        main, chosen = table
    if axes is None and not (chosen and tables.cell_arrays(survey)):
        refuse_other_mesh(survey, largest_name)
    if chosen is None:
        needs_time = not (survey.series or survey.steps or numbered)
        chosen = grids.choose_axes(survey, draft, main, times=times, needs_time=needs_time)
    if "point" in chosen:
        tables.add_table(survey, draft, main, chosen)
    else:
        refuse_xdmf_mesh(survey)
        grids.add_fields(survey, draft, arrays, main, chosen)
        if axes is None:
            separate_levels(survey, draft, arrays, main)
        grids.note_coordinates(survey, draft)
    lengths = dict(zip(chosen, survey.arrays[main].shape, strict=True))
    rows = lengths.get("trajectory"), lengths.get("time")
    for name, entry in survey.arrays.items():  # each trajectory may have its own times
        if entry.shape == rows and clock.is_time(name, entry):
            draft.keys.setdefault("time", name)
    per_group = all(survey.arrays[name].size == len(survey.numbers) for name in vectors.values())
    has_time = _validated(draft, survey.path).has_axis("time")
    if not has_time and not (numbered and vectors and per_group):
        draft.keys = {k: v for k, v in draft.keys.items() if k not in vectors}
        draft.keys |= clock.time_scalars(survey)
    if survey.path.suffix == ".npy" and ONLY_ARRAY in draft.keys.get("fields", ()):
        stem = re.sub(r"%\d*T|\W", "", survey.path.stem).strip("_")
        name = stem if stem[:1].isalpha() else ONLY_ARRAY
        draft.keys["fields"] = {name: draft.keys["fields"][ONLY_ARRAY]}
    return draft


def _decide_files(survey: Survey, draft: Draft, layout: SourceLayout) -> None:
    """Decide whether files that each have a time axis continue each other."""
    separate = clock.are_trajectories(survey, draft.keys.get("time") or draft.keys.get("step", ""))
    if separate is None and layout.has_axis("trajectory"):
        separate = True
    axes = ",".join(max(layout.arrays(), key=lambda spec: len(spec.axes)).axes)
    if separate and _are_parts(survey, layout):
        raise ConfigError(
            f"{survey.path}: its files have the same times and seem to hold parts of one grid, "
            f"which Billow does not join. {RECIPE} If each file is one trajectory, give "
            f"--axes trajectory,{axes}"
        )
    if separate is None:
        raise ConfigError(
            f"{survey.path} has no times, which allows two readings. Choose one:\n"
            f"  --axes time,{axes}   the files continue each other\n"
            f"  --axes trajectory,{axes}   each file is one trajectory"
        )
    if separate:
        draft.keys["files"] = "trajectories"


def _are_parts(survey: Survey, layout: SourceLayout) -> bool:
    """Return whether files are those of ranks, or cover different regions."""
    for name in [*survey.arrays, *survey.attributes]:
        numbers = {listing.number(name) or 0 for listing in survey.listings}
        if RANK.fullmatch(base_name(name)) and len(numbers) > 1:
            return True
        if RANKS_ALONG_AXIS.fullmatch(name) and max(numbers) > 1:
            return True
    for name in layout.coordinates.values():
        vectors = [
            listing.arrays[name].values for listing in survey.listings if name in listing.arrays
        ]
        if vectors and max(v.min() for v in vectors) > min(np.median(v) for v in vectors):
            return True
    if is_glob(survey.path):
        return any(map(PARTS.search, re.split(r"\d+", glob_files(survey.path)[0].name)))
    return bool(PARTS.search(PATTERN.split(survey.path.name)[0]))


def _mark_static(draft: Draft, seen: Changes) -> None:
    """Make the records static that never change, and leave out those that cannot be paired."""
    if max(seen.outputs.values()) < 2 or draft.cases:
        return
    tables = draft.keys.get("points", {})
    sections = {f"{name}/": table["records"] for name, table in tables.items() if "cells" in table}
    for prefix, section in {"": draft.keys.get("fields", {}), **sections}.items():
        records = {key: prefix + key.partition("/")[0] for key in section}
        varying = [
            r for key, r in records.items() if r in seen.changed and "static" not in section[key]
        ]
        most = max((seen.offered[record] for record in varying), default=0)
        for key, record in records.items():
            array = section[key]["array"]
            if record in seen.shapes and record not in seen.valid and varying:
                draft.reasons[array] = "without a valid value"
                del section[key]
            elif record not in seen.changed:
                section[key]["static"] = True
            elif "static" in section[key] and not prefix:
                draft.reasons[array] = "integers that change, such as labels"
                del section[key]
            elif seen.offered[record] < most - 1:
                draft.reasons[array] = f"in only {seen.offered[record]} of {most} outputs"
                del section[key]


def _validated(draft: Draft, path: Path) -> SourceLayout:
    text = json.dumps(draft.keys).replace(NUMBER, f"{{{draft.placeholder}}}")
    try:
        return SourceLayout.model_validate(json.loads(text))
    except ValidationError as e:
        first = e.errors()[0]
        raise ConfigError(
            f"{path}: no valid layout was found ({'.'.join(map(str, first['loc']))}: "
            f"{first['msg']}). Check --axes, or write source.layout by hand."
        ) from e
