"""List the arrays of a few outputs of a source, with a small excerpt of each."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.files.series import is_series
from workflow.streams.layout_inference.names import (
    DIMENSIONS,
    OF_OUTPUTS,
    OF_TRAJECTORIES,
    PARTS,
    TIME,
)
from workflow.streams.layout_inference.selection import typical_files
from workflow.streams.layouts.decoding import coordinate_decoder
from workflow.streams.layouts.formats import open_store
from workflow.streams.layouts.store import ArrayInfo, Store
from workflow.streams.openpmd.step import Span

OUTPUTS = 3  # that are listed
EXCERPT = 2**20  # values
NUMBER = "{#}"  # stands for the number in the names of numbered groups or arrays
WHOLE_NUMBER = re.compile(r"(?<![^/])\d+_\d+(?![^/])|\d+(?:\.\d+)?(?:e[-+]\d+)?")


@dataclass(frozen=True, kw_only=True)
class Entry:
    """An array. `values` is its centre, or all of it if it is small."""

    info: ArrayInfo
    attributes: Mapping[str, Any]
    spans: list[Span]
    values: Array

    @property
    def shape(self) -> tuple[int, ...]:
        return self.info.shape

    @property
    def size(self) -> int:
        return math.prod(self.info.shape)

    @cached_property
    def decoded(self) -> Array:
        """The `values` unpacked, and with NaN for fill values."""
        return coordinate_decoder(self.attributes)(self.values)

    @property
    def is_vector(self) -> bool:
        """Whether it has one axis, or is a row or a column as MATLAB stores vectors."""
        matrix = len(self.shape) == 2 and not self.info.dimensions
        return len(self.shape) == 1 or (matrix and min(self.shape) == 1 < self.size)


@dataclass(frozen=True, kw_only=True)
class Listing:
    """The arrays of a file, step or numbered group, and the attributes of its root and groups."""

    arrays: dict[str, Entry]
    attributes: dict[str, Any]

    def number(self, name: str) -> float | None:
        """Return the value of a scalar array or attribute, which each rank may have written."""
        values = self.arrays[name].values if name in self.arrays else self.attributes.get(name)
        if not isinstance(values, np.ndarray) or not values.size or values.dtype.kind == "c":
            return None
        entry = self.arrays.get(name)
        per_rank = entry is not None and len(entry.spans) == entry.size and np.ptp(values * 1) == 0
        return float(values.flat[0]) if values.size == 1 or per_rank else None


@dataclass(frozen=True, kw_only=True)
class Survey:
    """The first outputs of a source.

    Attributes:
        listings: Of consecutive files, ADIOS2 steps or numbered groups.
        numbers: The texts that `NUMBER` stands for in the first store.
        series: Whether the source is a series of files.
        steps: Whether the listings are ADIOS2 steps.
    """

    path: Path
    listings: list[Listing]
    numbers: list[str]
    series: bool
    steps: bool

    @cached_property
    def arrays(self) -> dict[str, Entry]:
        """Each array as it was last listed, since initial values are often uniform."""
        return {name: e for listing in self.listings for name, e in listing.arrays.items()}

    @cached_property
    def attributes(self) -> dict[str, Any]:
        return {k: v for listing in self.listings[::-1] for k, v in listing.attributes.items()}

    def named_by(self, owner: str, key: str) -> list[str]:
        """Return the arrays that an attribute such as CF's "coordinates" lists."""
        text, folder = self.attributes.get(f"{owner}/{key}"), owner[: owner.rfind("/") + 1]
        words = text.replace(":", " ").split() if isinstance(text, str) else []
        names = (folder + w if folder + w in self.arrays else w.lstrip("/") for w in words)
        return [name for name in names if name in self.arrays]

    def referenced(self, *keys: str) -> set[str]:
        """Return the arrays that any attribute with one of these keys lists."""
        parts = (name.rpartition("/") for name in self.attributes)
        return {n for owner, _, key in parts if key in keys for n in self.named_by(owner, key)}


def base_name(name: str) -> str:
    """Return the last part of a path, without its `NUMBER`."""
    parts = (re.sub(rf"[\W_]?{re.escape(NUMBER)}", "", part) for part in reversed(name.split("/")))
    return next(filter(None, parts), "")


def take_survey(path: Path, engine: str) -> Survey:
    """Raise DataError if no file of the source can be read."""
    listings: list[Listing] = []
    numbers: list[str] = []
    series = is_series(path)
    with closing(_stores(path, engine)) as stores:
        for store in islice(stores, OUTPUTS):
            names = [name for name in with_members(store, store.names()) if store.info(name)]
            alone = engine != "bp5" and not series
            groups = _numbered(
                names, _without_time(store, names) if alone else (), in_series=series
            )
            if groups and _has_other_time_axis(store, names, groups):
                groups = {}
            numbers = numbers or list(groups)
            numbered = {name for group in groups.values() for name in group.values()}
            shared = {name: name for name in names if name not in numbered}
            headers = set(store.names()) - {o for name in names for _, o in _owners(name, name)}
            first = list(groups.values())[: 1 if series else OUTPUTS] or [{}]
            listings += [_list(store, shared | own, headers) for own in first]
    if not any(listing.arrays for listing in listings):
        raise DataError(f"{path} contains no numeric arrays.")
    return Survey(
        path=path, listings=listings, numbers=numbers, series=series, steps=engine == "bp5"
    )


def _stores(path: Path, engine: str) -> Generator[Store]:
    errors, opened = [], False
    for file in typical_files(path, engine):
        try:
            if engine == "bp5":
                from workflow.streams.adios.connect import array_steps  # loads ADIOS2

                yield from array_steps(file)
            else:
                with closing(open_store(file)) as store:
                    yield store
            opened = True
        except DataError as e:
            errors.append(e)
    if errors and not opened:
        raise errors[0]


def with_members(store: Store, names: Collection[str]) -> list[str]:
    """Add the arrays within those datasets that have a compound type."""
    members: Any = getattr(store, "members", lambda name: [])
    return [member for name in names for member in (name, *members(name))]


def _without_time(store: Store, names: Collection[str]) -> set[str]:
    """Return the arrays whose number may count outputs or trajectories, rather than variables."""
    timed = _time_lengths(store, names)
    heads = {name: WHOLE_NUMBER.split(name.rpartition("/")[2])[0] for name in names}
    return {
        name
        for name, head in heads.items()
        if not head or OF_TRAJECTORIES.search(head) or name not in timed
    }


def _time_lengths(store: Store, names: Collection[str]) -> dict[str, int]:
    """Return the number of outputs in each array that has an axis of time."""
    infos = {name: info for name in names if (info := store.info(name))}
    vectors = [i for n, i in infos.items() if len(i.shape) == 1 and TIME.fullmatch(base_name(n))]
    lengths = {info.shape[0] for info in vectors}
    dimensions = {name for info in vectors for name in info.dimensions}
    found: dict[str, int] = {}
    for name, info in infos.items():
        for axis, length in enumerate(info.shape):
            declared = info.dimensions[axis] if info.dimensions else ""
            if re.fullmatch(DIMENSIONS["time"], declared, re.I):
                is_time = True
            elif declared and any(dimensions):
                is_time = declared in dimensions
            else:
                is_time = axis < 2 and length in lengths
            if is_time:
                found.setdefault(name, length)
    return found


def _has_other_time_axis(
    store: Store, names: Collection[str], groups: Mapping[str, Mapping[str, str]]
) -> bool:
    """Return whether the outputs lie along an axis of a larger array than the numbered ones.

    The numbers then belong to the names of variables, as in the metric tensor g11 to g33.
    """
    numbered = {name for group in groups.values() for name in group.values()}
    heads = [template.partition(NUMBER)[0] for template in next(iter(groups.values()))]
    if any(OF_OUTPUTS.search(head) or OF_TRAJECTORIES.search(head) for head in heads):
        return False
    sizes = {name: math.prod(info.shape) for name in names if (info := store.info(name))}
    outputs = _time_lengths(store, names)
    per_output = {name: sizes[name] / max(1, outputs.get(name, 1)) for name in sizes}
    largest = max(per_output[name] for name in numbered)
    return any(per_output[name] >= max(2, largest) for name in outputs.keys() - numbered)


def _numbered(
    names: Collection[str], arrays: Collection[str], *, in_series: bool
) -> dict[str, dict[str, str]]:
    """Return {number: {template: name}} of groups or `arrays` that differ only in a number."""
    if any(name.startswith("particles/") and name.endswith("/value") for name in names):
        return {}  # H5MD
    families: dict[tuple[str, str], dict[str, dict[str, str]]] = defaultdict(dict)
    for name in names:
        for match in WHOLE_NUMBER.finditer(name):
            head, tail = name[: match.start()], name[match.end() :]
            if not PARTS.search(head) and (name in arrays or "/" in tail):
                family = families[head, "".join(tail.partition("/")[:2])]
                family.setdefault(match[0], {})[head + NUMBER + tail] = name
    found: dict[str, dict[str, str]] = {}
    for (head, tail), family in sorted(families.items(), key=lambda item: -len(item[1])):
        bare = not head.rpartition("/")[2] and tail in ("", "/")
        least = 2 if tail.endswith("/") or bare else 4  # u1, u2 and u3 are components
        alike = len(family) < 2 or bool(set.intersection(*map(set, family.values())))
        own_number = in_series and len(family) == 1 and tail == "/"
        if alike and (len(family) >= least or own_number):
            if found and 2 * len(found.keys() & family.keys()) <= len(found):
                continue
            for number, templates in family.items():
                found.setdefault(number, {}).update(templates)
    return dict(sorted(found.items(), key=lambda item: float(item[0].replace("_", "."))))


def _list(store: Store, names: Mapping[str, str], headers: Collection[str]) -> Listing:
    """List arrays by their templates. `headers` are groups that have only attributes."""
    arrays, attributes = {}, dict(store.attributes_of(""))
    templates = {"": ""}
    for template, name in names.items():
        info = store.info(name)
        assert info is not None
        arrays[template] = Entry(
            info=info,
            attributes=store.attributes_of(name),
            spans=store.spans(name),
            values=store.fetch([(name, _centre(info.shape))])[0],
        )
        templates |= {own: owner for owner, own in _owners(template, name)}
    for header in sorted(headers):
        parent = header.rpartition("/")[0]
        if parent in templates:
            templates[header] = templates[parent] + header.removeprefix(parent)
    for own in filter(None, templates):
        attributes |= {f"{templates[own]}/{k}": v for k, v in store.attributes_of(own).items()}
    return Listing(arrays=arrays, attributes=attributes)


def _owners(template: str, name: str) -> Iterator[tuple[str, str]]:
    """Yield an array and the groups above it."""
    while name:
        yield template, name
        template, name = template.rpartition("/")[0], name.rpartition("/")[0]


def _centre(shape: tuple[int, ...]) -> Span:
    count, room = list(shape), EXCERPT
    for left, axis in enumerate(np.argsort(shape)):
        count[axis] = min(shape[axis], max(1, round(room ** (1 / (len(shape) - left)))))
        room //= max(1, count[axis])
    return tuple((n - m) // 2 for n, m in zip(shape, count, strict=True)), tuple(count)
