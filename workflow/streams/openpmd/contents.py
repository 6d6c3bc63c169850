"""List the records, shapes and units of an openPMD iteration from a `StreamStep`.

Shapes, counts, records and species may change in any iteration, so nothing is reused unless the
caller asks for it with `again`. Malformed records are skipped with a warning.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from copy import copy
from typing import Any

import numpy as np

from workflow.data.types import DIMENSIONLESS, Array, Dimension, Unit
from workflow.errors import DataError
from workflow.streams.openpmd.labels import decode_dimensions
from workflow.streams.openpmd.schema import DIMENSIONS, JSON_SUFFIX, PATCHES, SUMMED, UNIT_LABEL
from workflow.streams.openpmd.step import (
    StreamStep,
    StreamWarnings,
    as_number,
    as_vector,
    is_marked,
    path_of,
    read_attribute,
)


class Contents:
    """The records ("e/momentum", "E") and components ("e/momentum/x", "E/x") of an iteration.

    Args:
        step: The open step.
        base: Path prefix of the iteration, e.g. "/data/100/".
        iteration: The iteration number.
        notices: Receives warnings about malformed records.
        fresh: True if no attributes can be left over from earlier steps.
    """

    def __init__(
        self, step: StreamStep, *, base: str, iteration: int, notices: StreamWarnings, fresh: bool
    ) -> None:
        self.step, self.base, self.iteration = step, base, iteration
        self._warnings, self._fresh = notices, fresh
        self.meshes_path = _meshes_path(step, base)
        self.particles_path = path_of(step.attribute("/particlesPath"), "particles/")
        self.records: dict[str, list[str]] = {}
        self.meshes: set[str] = set()
        self.patched: set[str] = set()  # species with particle patches
        self.constants: dict[str, Array] = {}  # component -> value ()
        self._shapes: dict[str, tuple[int, ...]] = {}
        self._list_variables()
        self._list_constants()
        self._leave_out_namesakes()
        self._paths: dict[str, str] = {}
        self._units: dict[str, Unit] = {}
        self._species = {kind: self._variables_of(kind) for kind in self._kinds()}
        self._counts = {kind: self._count(kind) for kind in self._species}
        self._broadcast_constants()

    def again(self, step: StreamStep, *, iteration: int) -> Contents:
        """Return a copy for a later iteration in which only sizes and times changed."""
        new = copy(self)
        new.step, new.iteration = step, iteration
        new._shapes = {
            c: step.shape(self.full(c))
            if c not in self.constants
            else self._constant_shape(step, c)
            for c in self._shapes
        }
        new._counts = {kind: new._count(kind) for kind in self._species}
        new._broadcast_constants()
        return new

    def without(self, owners: Collection[str]) -> Contents:
        """Return a copy that lacks some meshes and species."""
        new = copy(self)
        new.records = {r: c for r, c in self.records.items() if r.partition("/")[0] not in owners}
        new.meshes = self.meshes.difference(owners)
        new.patched = self.patched.difference(owners)
        new._species = {kind: own for kind, own in self._species.items() if kind not in owners}
        return new

    def _constant_shape(self, step: StreamStep, component: str) -> tuple[int, ...]:
        name = f"{self.full(component)}/shape"
        return tuple(int(n) for n in as_vector(step.attribute(name), name=name))

    def _broadcast_constants(self) -> None:
        """Infer constants' shapes: openPMD 2.0 may omit them, and FBPIC writes [1]."""
        for component in self.constants:
            owner, shape = component.split("/")[0], self._shapes[component]
            if owner not in self.meshes and shape in ((), (1,)):
                self._shapes[component] = (self.count(owner),)
            elif not shape:
                self._shapes[component] = max(self._shapes[c] for c in self.records[owner])

    # ------------------------------------------------------------ records

    def _list_variables(self) -> None:
        for variable in sorted(self.step.variables()):
            found = self.placed(variable)
            if found is None:
                path = variable.removeprefix(self.base)
                if path not in (variable, "snapshot", "iteration"):
                    self.notice(path, f"{path} is not a mesh or a particle record. It is skipped.")
                continue
            path, mesh = found
            shape = self.step.shape(variable)
            if not mesh and f"/{PATCHES}/" in path:
                self.patched.add(path.split("/")[0])
            elif not mesh and len(shape) != 1:
                self.notice(
                    path,
                    f"{path} has shape {shape}, but a particle record must have one axis. It is "
                    "skipped.",
                )
            else:
                self._add(path, shape, mesh=mesh)

    def placed(self, full: str) -> tuple[str, bool] | None:
        """Return (relative path, is mesh) for a mesh or particle path, otherwise None."""
        if not full.startswith(self.base):
            return None
        path = full[len(self.base) :]
        roots = [(self.meshes_path, True), (self.particles_path, False)]
        inside = [(len(root), root, mesh) for root, mesh in roots if path.startswith(root)]
        if not inside:
            return None
        _, root, mesh = max(inside)
        path = path[len(root) :]
        depth = path.count("/")
        if mesh:
            return (path, True) if depth <= 1 else None
        return (path, False) if depth in (1, 2) or f"/{PATCHES}/" in path else None

    def _list_constants(self) -> None:
        """Find constant components, which have a `value` attribute but no variable."""
        species = {r.split("/")[0] for r in self.records if r not in self.meshes} | self.patched
        for name in sorted(self.step.attributes()):
            if not name.endswith("/value"):
                continue
            full = name[: -len("/value")]
            found = self.placed(full)
            shape = self.step.attribute(f"{full}/shape")
            if found is None or f"/{PATCHES}" in found[0]:
                continue
            path, mesh = found
            if shape is None and (path in self.records or self._has_constant_below(full)):
                continue  # an ordinary attribute of a record with components
            if path in self._shapes or not self._is_current(full, path, mesh, species):
                continue  # a variable of this step, or a constant of another one
            value = np.asarray(self.step.attribute(name))
            if value.size != 1 or value.dtype.kind not in "iufcb":
                self.notice(
                    path,
                    f"{path} is a constant but not a number: {value.tolist()!r}. It is skipped.",
                )
                continue
            self.constants[path] = value.reshape(())
            lengths = as_vector(shape, name=f"{full}/shape")
            self._add(path, tuple(int(n) for n in lengths), mesh=mesh)

    def _has_constant_below(self, full: str) -> bool:
        below = (
            n.removeprefix(full + "/") for n in self.step.attributes() if n.startswith(full + "/")
        )
        return any(name.endswith("/value") for name in below)

    def _is_current(self, full: str, path: str, mesh: bool, species: set[str]) -> bool:
        """Return whether a constant belongs to this step; earlier attributes stay visible.

        An iteration number in the path overrides the group table, because BP4 shows the last step's
        table from the start.
        """
        if self.base.rstrip("/").rpartition("/")[2].isdigit():
            return True
        marked = is_marked(self.step, full, self.base)
        if marked is not None:
            return marked
        return mesh or self._fresh or path.split("/")[0] in species

    def _add(self, component: str, shape: tuple[int, ...], *, mesh: bool) -> None:
        parts = component.split("/")
        record = parts[0] if mesh else "/".join(parts[:2])
        if mesh:
            self.meshes.add(record)
        self._shapes[component] = shape
        self.records.setdefault(record, []).append(component)

    def _leave_out_namesakes(self) -> None:
        """Skip meshes named like a species, which would be ambiguous in a Frame."""
        for mesh in self.meshes & {r.split("/")[0] for r in self.records if "/" in r}:
            self.notice(mesh, f"the mesh '{mesh}' has the name of a species and is skipped.")
            self.meshes.discard(mesh)
            for component in self.records.pop(mesh):
                self.constants.pop(component, None)
                if component not in {c for cs in self.records.values() for c in cs}:
                    del self._shapes[component]

    def species(self) -> list[str]:
        """Return the sorted names of the species that have records."""
        return list(self._species)

    def components_of(self, species: str) -> list[str]:
        """Return the non-constant components of a species."""
        return self._species.get(species, [])

    def _kinds(self) -> list[str]:
        return sorted({r.split("/")[0] for r in self.records if r not in self.meshes})

    def _variables_of(self, species: str) -> list[str]:
        return [
            c
            for r in sorted(self.records)
            if r not in self.meshes and r.split("/")[0] == species
            for c in self.records[r]
            if c not in self.constants
        ]

    # ------------------------------------------------------------ sizes

    def shape(self, component: str) -> tuple[int, ...]:
        """Return the global shape of a variable or constant component."""
        return self._shapes[component]

    def count(self, species: str) -> int:
        """Return the particle count of a species."""
        return self._counts.get(species, 0)

    def _count(self, species: str) -> int:
        """Return the most common variable length, using constants if there are no variables."""
        variables = self.components_of(species)
        lengths = [self.shape(c)[0] for c in variables]
        if not lengths:
            constant_shapes = [self.shape(c) for c in self.constants if self._is_of(c, species)]
            lengths = [
                int(np.prod(shape)) for shape in constant_shapes if shape not in ((), (1,))
            ] or [1]
        return max(sorted(set(lengths)), key=lengths.count)

    def _is_of(self, component: str, species: str) -> bool:
        return component.split("/")[0] == species and not self.is_mesh(component)

    # ------------------------------------------------------------ names, attributes

    def is_mesh(self, component: str) -> bool:
        return component.split("/")[0] in self.meshes

    def full(self, component: str) -> str:
        """Return the full path of a component."""
        if component not in self._paths:
            self._paths[component] = self.base + self._root(component) + component
        return self._paths[component]

    def _root(self, component: str) -> str:
        return self.meshes_path if self.is_mesh(component) else self.particles_path

    def record(self, component: str) -> str:
        """Return the full path of a component's record."""
        parts = component.split("/")
        name = parts[0] if self.is_mesh(component) else "/".join(parts[:2])
        return self.base + self._root(component) + name

    def vector(self, name: str) -> Array:
        """Read the attribute at a full path as floats of shape (n,)."""
        return as_vector(self.step.attribute(name), name=name)

    def number(self, name: str, otherwise: float) -> float:
        """Read the attribute at a full path as a float, defaulting to `otherwise`."""
        return as_number(self.step.attribute(name), otherwise, name=name)

    def unit(self, component: str) -> Unit:
        """Return the unit of a component in this iteration."""
        if component not in self._units:
            self._units[component] = self._unit(component)
        return self._units[component]

    def _unit(self, component: str) -> Unit:
        record = self.record(component)
        dimension = self.vector(f"{record}/unitDimension")
        label = self.step.attribute(f"{record}/{UNIT_LABEL}")
        return Unit(
            si=self.number(f"{self.full(component)}/unitSI", 1.0),
            dimension=tuple(dimension.tolist()) if len(dimension) == 7 else DIMENSIONLESS,
            macro_weighted=bool(self.number(f"{record}/macroWeighted", 0.0)),
            weighting_power=self.number(f"{record}/weightingPower", 0.0),
            time_offset=self.number(f"{record}/timeOffset", 0.0),
            label=label if isinstance(label, str) else "",
            summed=bool(self.number(f"{record}/{SUMMED}", 0.0)),
        )

    def dimensions(self, components: Iterable[str]) -> dict[str, tuple[Dimension, ...]]:
        """Return the dimensions that the meshes of some components state, by record."""
        meshes = {c.partition("/")[0]: c for c in components if self.is_mesh(c)}
        texts = {
            m: self.step.attribute(f"{self.record(c)}/{DIMENSIONS}") for m, c in meshes.items()
        }
        return {mesh: decode_dimensions(t) for mesh, t in texts.items() if isinstance(t, str)}

    def below(self) -> Mapping[str, Any]:
        """Return this iteration's attributes by relative path, with string lists restored."""
        start = len(self.base)
        names = sorted(n for n in self.step.attributes() if n.startswith(self.base))
        return {
            n[start:]: read_attribute(self.step, n) for n in names if not n.endswith(JSON_SUFFIX)
        }

    def notice(self, about: str, message: str) -> None:
        """Log a warning once per stream."""
        self._warnings.warn(about, message, iteration=self.iteration)

    def whole(self, variables: list[str]) -> list[Array]:
        """Fetch small variables in full, given their full paths."""
        there = self.step.variables()
        if missing := [v for v in variables if v not in there]:
            raise DataError(f"missing: {missing[0]}")
        shapes = [self.step.shape(v) for v in variables]
        return self.step.fetch(
            [(v, ((0,) * len(s), s)) for v, s in zip(variables, shapes, strict=True)]
        )


def _meshes_path(step: StreamStep, base: str) -> str:
    """Return the group of the meshes. Smilei has none, and says so with "." or an empty text."""
    stated = step.attribute("/meshesPath")
    if not isinstance(stated, str) or stated.strip("/."):
        return path_of(stated, "meshes/")
    is_grouped = any(name.startswith(f"{base}meshes/") for name in step.variables())
    return "meshes/" if is_grouped else ""
