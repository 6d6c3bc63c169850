"""Compare data with a model's contract. Each message gives both values."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from workflow.data.contract.description import DataContract, Interval, Quantity, Region
from workflow.data.contract.units import same_unit
from workflow.data.types import Array, Dimension

TOLERANCE = 1e-3  # relative; files store coordinates in single precision
TIME_TOLERANCE = 0.02  # relative; adaptive time steps meet their output times only roughly
MESH_FACTOR = 3.0  # by which the edges of another mesh may be longer or shorter
REGION_MARGIN = 1 / 3  # of its longest side, by which another mesh may reach beyond a region
SHOWN = 8  # values of a list
SPACING, UNSTATED, SWAPPED = "spacing", "unstated spacing", "swapped axes"  # topics
REFUSED = {
    SPACING: "Its convolutions hold only for that cell size",
    SWAPPED: "The axes seem to be swapped",
}
USUAL_AXES = {  # by the name of a dimension
    **dict.fromkeys(("x", "lon", "longitude"), "x"),
    **dict.fromkeys(("y", "lat", "latitude"), "y"),
    "z": "z",
}


class Difference(NamedTuple):
    """A difference that rules data out or, if it has a `doubt`, that may be intended."""

    topic: str
    text: str
    doubt: str = ""  # a sentence on when it matters


def differences(
    model: DataContract, data: DataContract, *, moved: bool = False, trains: bool = False
) -> list[Difference]:
    """Compare data that passes through the model's own transforms.

    Args:
        model: What the model was trained on.
        data: What is known of the data.
        moved: The grid may be a moving window that has left its first place.
        trains: The model is trained on the data, so it can learn another grid.
    """
    found = [*_components(model, data), *_spectra(model, data)]
    found += mesh_differences(model, data)
    for record, dimensions in data.dimensions.items():
        if record in model.dimensions:
            found += _dimensions(record, model.dimensions[record], dimensions, moved)
    if not trains:
        refused = {SWAPPED, SPACING} if model.fixed_spacing else {SWAPPED}
        found = [_as_refusal(one) if one.topic in refused else one for one in found]
    if model.interval and data.interval:
        what = "The exposure of a spectrum" if model.frequencies else "The output interval"
        found += _interval(what, model.interval, data.interval)
    return found


def _as_refusal(difference: Difference) -> Difference:
    return Difference(difference.topic, f"{difference.text}. {REFUSED[difference.topic]}")


def mean_edge_length(positions: Array, edges: Array, *, roughly: bool = False) -> float:
    """Measure edges (2, edges) between positions (axes, nodes); `roughly`, from a few of them."""
    ends = np.asarray(edges)
    source, target = ends[:, :: ends.shape[1] // 2048 | 1 if roughly else 1].astype(np.int32)
    squares = np.zeros(len(source))
    for axis in np.asarray(positions):
        squares += np.square(axis[source].astype(np.float64) - axis[target])
    mean = float(np.sqrt(squares).sum() / max(1, len(source)))
    return float(f"{mean:.2g}") if roughly else mean


def describe_mesh(positions: Array, edges: Array | None = None) -> DataContract:
    """Return the region and the edge length of positions (axes, nodes) and edges (2, edges)."""
    ends = np.array([positions.min(axis=1), positions.max(axis=1)], np.float64).T
    return DataContract(
        region=tuple(map(tuple, ends.tolist())) if np.isfinite(ends).all() else (),
        edge_length=0.0 if edges is None else mean_edge_length(positions, edges, roughly=True),
    )


def mesh_differences(model: DataContract, data: DataContract) -> Iterator[Difference]:
    """Compare the scale of two meshes and, if that agrees, their place."""
    known, found = model.edge_length, data.edge_length
    if 0 < MESH_FACTOR * min(known, found) < max(known, found):
        text = _both("The mesh has a mean edge length of", f"{found:g}", f"{known:g}")
        yield Difference("mesh", text, "Check its unit of length and its resolution.")
    elif _reaches_beyond(model.region, data.region):
        spans = (" x ".join(map(_listed, one.region)) for one in (data, model))
        text = _both("The mesh lies in the region", *spans)
        yield Difference("mesh region", text, "Check its origin, its axes and its unit of length.")


def _reaches_beyond(known: Region, found: Region) -> bool:
    margin = REGION_MARGIN * max((high - low for low, high in known), default=0.0)
    axes = zip(known, found, strict=False)
    return any(low - a > margin or b - high > margin for (low, high), (a, b) in axes)


def channel_differences(model: DataContract, data: DataContract) -> Iterator[Difference]:
    """Compare what other transforms than the model's own can change: channels and time step."""
    for name in model.arrays.keys() & data.arrays.keys():
        known, found = ([c.label for c in each.arrays[name].channels] for each in (model, data))
        text = _both(f"'{name}' has the channels", _listed(found), _listed(known))
        if known != found and sorted(known) == sorted(found):
            yield Difference("channels", f"{text}. List them in the model's order")
        elif known != found:
            yield Difference("channels", text, "Check that they are the same quantities.")
    old, new = _model_step(model), _model_step(data)
    if old and new and not _is_same_interval(old, new):
        text = _both("The time step is", _shown(new), _shown(old))
        yield Difference("step", text, "Its predictions are for the latter.")


def _model_step(contract: DataContract) -> Interval | None:
    stride = contract.stride or 1
    return (stride * contract.step[0], stride * contract.step[1]) if contract.step else None


def _components(model: DataContract, data: DataContract) -> Iterator[Difference]:
    for record in sorted({path.rpartition("/")[0] or path for path in data.components}):
        if record not in data.dimensions:  # particles are read by component
            continue
        known, found = model.components_of(record), data.components_of(record)
        if known and known != found:
            is_raw = data.components[found[0]].scale is not None
            text = _both(f"'{record}' has the components", found, known)
            yield Difference(record, text, "Check that the transforms allow this." * is_raw)
    for path, quantity in data.components.items():
        if quantity != model.components.get(path, quantity):
            yield from _units(path, model.components[path], quantity)


def _units(path: str, known: Quantity, found: Quantity) -> Iterator[Difference]:
    topic = f"unit {path.rpartition('/')[0] or path}"
    text = _both(f"'{path}' has the unit", found.unit or "none", known.unit or "none")
    if known.channels and found.channels and known.channels != found.channels:
        yield Difference(
            topic, _both(f"'{path}' has", f"{found.channels} channels", known.channels)
        )
    elif bool(known.unit) != bool(found.unit):
        yield Difference(topic, text, "Check that it is the same quantity.")
    elif not same_unit(known.unit, found.unit):
        yield Difference(topic, text)
    elif known.scale and found.scale and not _is_close(known.scale, found.scale):
        text = _both(f"'{path}' has the unitSI", f"{found.scale:g}", f"{known.scale:g}")
        yield Difference(topic, text, "The transforms receive the values as they are stored.")


def _names(
    record: str, known: Sequence[Dimension], found: Sequence[Dimension]
) -> Iterator[Difference]:
    axes = {dimension.name: dimension.axis for dimension in known if dimension.name}
    names = (_listed(f"{d.axis}: {d.name}" for d in each) for each in (found, known))
    text = _both(f"'{record}' has the dimensions", *names)
    if any(axes.get(dimension.name, dimension.axis) != dimension.axis for dimension in found):
        yield Difference(record, text)
    grid = [dimension for dimension in found if dimension.size and dimension.name]
    unclear = [d for d in grid if d.name not in axes and USUAL_AXES.get(d.name.lower()) != d.axis]
    if axes and len(grid) > 1 and unclear:
        yield Difference("names", text, "Check the order of the axes.")


def _dimensions(
    record: str, known: Sequence[Dimension], found: Sequence[Dimension], moved: bool
) -> Iterator[Difference]:
    yield from _names(record, known, found)
    labels = [
        [v for d in each if d.axis == "component" for v in d.values] for each in (found, known)
    ]
    if all(labels) and labels[0] != labels[1]:
        yield Difference(record, _both(f"'{record}' has the components", *map(_listed, labels)))
    old, new = ({d.axis: d for d in each if d.size or d.spacing} for each in (known, found))
    if not (old and new):
        return
    pairs = [(old[axis], new[axis]) for axis in old if axis in new]
    trained, given = ([pair[side].size for pair in reversed(pairs)] for side in (0, 1))
    is_named = all(b.name for _, b in pairs)
    if given != trained and sorted(given) == sorted(trained) and not is_named:
        text = _both(f"'{record}' has the shape", tuple(given), tuple(trained))
        yield Difference(SWAPPED, text, "Check the order of the axes.")
        return
    spacings = ((a.spacing, b.spacing) for a, b in pairs if a.spacing and b.spacing)
    if old.keys() != new.keys() or not all(_is_close(*pair) for pair in spacings):
        sizes = (
            ", ".join(
                f"{d.spacing or 1:g}{'' if d.name else ' m'} in {d.name or d.axis}"
                for d in grid.values()
            )
            for grid in (new, old)
        )
        doubt = "Its predictions are wrong unless the network is independent of the resolution."
        topic = UNSTATED if all(map(_has_unit_cells, new.values())) else SPACING
        yield Difference(topic, _both("The grid spacing is", *sizes), doubt)
        return
    for a, b in pairs:
        if a.size and not _is_same_place(a, b, ignores_origin=moved and not b.name):
            text = _both(f"Along {b.name or b.axis}, the grid has", _cells(b), _cells(a))
            yield Difference("region", text, "Check that it suits another region or grid size.")


def _has_unit_cells(axis: Dimension) -> bool:
    """Return whether an axis has the spacing that data gets which states none."""
    return axis.spacing == 1 and not axis.name


def _is_same_place(known: Dimension, found: Dimension, *, ignores_origin: bool) -> bool:
    if known.size != found.size:
        return False
    if known.values or found.values:
        has_none = not all(each.values or each.spacing for each in (known, found))
        return has_none or known.values == found.values
    if ignores_origin or known.origin is None or found.origin is None:
        return True
    return abs(known.origin - found.origin) <= 0.1 * (known.spacing or 0)


def _spectra(model: DataContract, data: DataContract) -> Iterator[Difference]:
    for name, array in data.arrays.items():
        known = model.arrays.get(name, array).direction
        if known and array.direction and not is_same_direction(known, array.direction):
            what = f"The detector of '{name}' has the direction"
            yield Difference(name, _both(what, _listed(array.direction), _listed(known)))
    old, new = np.array(model.frequencies), np.array(data.frequencies)
    is_alike = old.shape == new.shape
    if not (old.size and new.size) or (is_alike and np.allclose(old, new, rtol=TOLERANCE)):
        return
    ranges = (f"{len(each)} from {each[0]:.4g} to {each[-1]:.4g} rad/s" for each in (new, old))
    text = _both("The frequencies are", *ranges)
    is_scaled = is_alike and np.allclose(old * new.sum(), new * old.sum(), rtol=TOLERANCE)
    doubt = "That is right only if the plasma frequency differs by the same factor."
    yield Difference("frequencies", text, doubt if is_scaled else "")


def is_same_direction(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two unit vectors are equal."""
    return math.dist(first, second) <= TOLERANCE


def _interval(what: str, known: Interval, found: Interval) -> Iterator[Difference]:
    """No file states an interval. It is inferred, and too long if outputs were left out."""
    if _is_same_interval(known, found):
        return
    short, long = sorted((known[1], found[1]) if known[1] and found[1] else (known[0], found[0]))
    is_multiple = math.isclose(long / short, round(long / short), rel_tol=TIME_TOLERANCE)
    doubt = ""
    if is_multiple:
        doubt = "That is right only if outputs were left out."
    elif known[0] == found[0]:
        doubt = "Check the simulation's time step."
    yield Difference("interval", _both(f"{what} is", _shown(found), _shown(known)), doubt)


def _is_same_interval(known: Interval, found: Interval) -> bool:
    if known[1] and found[1]:
        return math.isclose(known[1], found[1], rel_tol=TIME_TOLERANCE)
    return known[0] == found[0]


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE)


def _both(what: str, found: object, known: object) -> str:
    return f"{what} {found}, but the model uses {known}"


def _shown(interval: Interval) -> str:
    return f"{interval[1]:g} s or {interval[0]} iterations"


def _cells(axis: Dimension) -> str:
    if axis.origin is not None and axis.spacing and not axis.values:
        last = axis.origin + (axis.size - 1) * axis.spacing
        return f"{axis.size} coordinates from {axis.origin:g} to {last:g}"
    return f"the coordinates {_listed(axis.values)}" if axis.values else f"{axis.size} cells"


def _listed(values: Iterable[float | str]) -> str:
    texts = [value if isinstance(value, str) else f"{value:g}" for value in values]
    if len(texts) > 2 * SHOWN:
        texts[SHOWN:-SHOWN] = ["..."]
    return f"({', '.join(texts)})"
