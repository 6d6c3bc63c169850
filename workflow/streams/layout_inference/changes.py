"""Read a source with its inferred layout, to see which records vary in time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

import numpy as np

from workflow import streams
from workflow.data.arrays.digests import digest_of
from workflow.data.tiles import make_slabs
from workflow.data.types import Frame
from workflow.errors import DataError
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.readers.probe import readable_iterations

MAX_OUTPUTS = 2049
# After so many bytes, only the first member's outputs at powers of two are compared, and the next
# member's first. A run checks the static fields in all others.
MAX_BYTES = 2**29


@dataclass
class Changes:
    """What the first outputs of a source show.

    Attributes:
        outputs: The number of outputs of each member, or of None.
        offered: The number of outputs that have each record.
        changed: The records whose values differ between two outputs of one trajectory.
        individual: Those whose first values differ between two trajectories.
        shapes: The shape of each component of each record.
        valid: The records that have a valid value in any output that was compared.
        parameters: The values of each parameter.
        given: The number of outputs that have each parameter.
        drifting: The parameters that differ between two outputs of one trajectory.
        complex: The records of complex numbers.
    """

    outputs: Counter[int | None] = field(default_factory=Counter)
    offered: Counter[str] = field(default_factory=Counter)
    changed: set[str] = field(default_factory=set)
    individual: set[str] = field(default_factory=set)
    shapes: dict[str, list[tuple[int, ...]]] = field(default_factory=dict)
    valid: set[str] = field(default_factory=set)
    parameters: dict[str, set[float]] = field(default_factory=dict)
    given: Counter[str] = field(default_factory=Counter)
    drifting: set[str] = field(default_factory=set)
    complex: set[str] = field(default_factory=set)

    def channels(self, records: Iterable[str]) -> int:
        """Return the number of real channels in these records."""
        return sum(len(self.shapes[name]) * (1 + (name in self.complex)) for name in records)


def find_changes(path: Path, engine: str, layout: SourceLayout) -> Changes:
    """Compare each record with its first value, until it differs.

    Raises:
        DataError: No output can be read.
    """
    errors: list[str] = []
    reader = streams.open_reader(engine, path, name=path.name, follow=False, layout=layout)
    with closing(reader):
        found = _compare(islice(readable_iterations(reader, errors), MAX_OUTPUTS))
    if not found.outputs:
        raise DataError(errors[0] if errors else f"{path} contains no complete output.")
    return found


def _compare(iterations: Iterable[Iteration]) -> Changes:
    found, digests = Changes(), dict[tuple[int | None, str], str]()
    first_values: dict[tuple[int | None, str], float] = {}
    read_bytes = 0
    for iteration in iterations:
        member = iteration.member.index if iteration.member else None
        ordinal, contents = found.outputs[member], iteration.contents
        found.outputs[member] += 1
        found.offered.update(iteration.offers())
        for name, value in iteration.parameters.items():
            found.parameters.setdefault(name, set()).add(value)
            found.given[name] += 1
            if first_values.setdefault((member, name), value) != value:
                found.drifting.add(name)
        due = read_bytes < MAX_BYTES or (not member and ordinal.bit_count() <= 1)
        due = due or (member == 1 and not ordinal)
        for record, components in contents.records.items():
            found.shapes.setdefault(record, [contents.shape(c) for c in components])
            if not due or record in found.changed:
                continue
            digest = ""
            for frame in _read(iteration, record):
                digest += digest_of(frame.arrays)
                arrays = frame.arrays.values()
                read_bytes += sum(array.nbytes for array in arrays)
                if any(np.isfinite(array).any() for array in arrays):
                    found.valid.add(record)
                if any(array.dtype.kind == "c" for array in arrays):
                    found.complex.add(record)
            if digest and digests.setdefault((member, record), digest) != digest:
                found.changed.add(record)
        iteration.release()
    distinct = Counter(record for record, _ in {(key[1], one) for key, one in digests.items()})
    found.individual = {record for record, count in distinct.items() if count > 1}
    return found


def _read(iteration: Iteration, record: str) -> Iterator[Frame]:
    domain = iteration.boxes[0].domain
    on_grid = domain is not None and record in iteration.contents.meshes
    groups = [[slab] for slab in make_slabs(domain)] if domain and on_grid else [iteration.boxes]
    for boxes in groups:
        yield from (frame for frame in iteration.read(boxes, [record]) if isinstance(frame, Frame))
