"""The output of `billow inspect`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from workflow.commands.suggestion.array_ledger import ledger_comments, unread_entry
from workflow.commands.suggestion.inventory import Inventory
from workflow.data.contract.units import unit_text
from workflow.data.types import Unit
from workflow.streams.layout_inference.text import layout_lines


def inventory_lines(source: Inventory) -> Iterator[str]:
    """Describe a source's code, iterations, boxes, species, meshes and units."""
    recording = source.recording
    code = f"{recording.series.software} {recording.series.software_version}".strip()
    unfinished = "" if recording.finished else "; unfinished"
    yield f"source      {source.path} ({source.engine})"
    yield f"code        {code or 'unknown'}"
    yield f"outputs     {len(recording.iterations)} ({_span(recording.iterations)}){unfinished}"
    seen = len(source.times_s)
    part = f" in the first {seen} outputs" if seen < len(recording.iterations) else ""
    yield f"time        {_span(source.times_s, '.4g')} s{part}"
    yield f"boxes       {_span(source.boxes)} per output"
    for why in source.unreadable:
        yield f"unreadable  {why}"
    for name, species in source.species.items():
        yield f"species {name}: {_span(species.counts, ',')} particles"
        yield from _records(species.units)
    for name, mesh in source.meshes.items():
        axes = f"axes {', '.join(mesh.axes)}" if mesh.axes else ""
        facts = [" x ".join(map(str, mesh.shape)) or "scalar", mesh.geometry, axes]
        yield f"mesh {name}: {'; '.join(filter(None, facts))}"
        yield from _records(mesh.units)
    if source.inferred is not None:
        yield from layout_lines(source.inferred)
        arrays = source.arrays.by_name.items()
        unread = {name: unread_entry(array) for name, array in arrays if array.reason}
        yield from (f"  {comment}" for comment in ledger_comments(unread))


def _span(values: Sequence[float], form: str = "") -> str:
    return " to ".join(format(value, form) for value in sorted({min(values), max(values)}))


def _records(units: Mapping[str, Unit]) -> Iterator[str]:
    """Yield a line per record, or several if its components have different units."""
    groups: dict[tuple[str, str], list[str]] = defaultdict(list)
    for path, unit in sorted(units.items()):
        record, _, component = path.partition("/")
        groups[record, _unit(unit)].append(component)
    for (record, text), components in groups.items():
        label = f"{record}/{','.join(components)}".rstrip("/")
        yield f"  {label:24}  {text}"


def _unit(unit: Unit) -> str:
    if unit.label:
        return unit.label
    words = unit_text(unit.dimension).split()
    factor = [f"{unit.si:.6g}"] if unit.si != 1 or not words else []
    return " ".join(factor + words) + (" per macro-particle" if unit.macro_weighted else "")
