"""The size that a classic NetCDF file must have. The library reads a missing end as zeros."""

from __future__ import annotations

import math
from typing import BinaryIO

ITEM_BYTES = dict(enumerate((1, 1, 2, 4, 4, 8, 1, 2, 4, 8, 8), start=1))  # by type number


def required_bytes(file: BinaryIO, records: int) -> int:
    """Return where the last value ends, given a valid header and the number of records."""
    version = file.read(4)[3]

    def number(size: int = 8 if version == 5 else 4) -> int:
        return int.from_bytes(file.read(size), "big")

    def skip_values(item_bytes: int = 1) -> None:
        file.seek(_padded(number() * item_bytes), 1)

    def entries() -> range:
        number(4)  # the kind of list
        return range(number())

    def skip_attributes() -> None:
        for _ in entries():
            skip_values()
            skip_values(ITEM_BYTES[number(4)])

    number()  # of records, which a writer may have raised since the library read it
    lengths = []
    for _ in entries():
        skip_values()
        lengths.append(number())
    skip_attributes()
    ends, per_record = [0], []
    for _ in entries():
        skip_values()
        shape = [lengths[number()] for _ in range(number())]
        skip_attributes()
        size = ITEM_BYTES[number(4)] * math.prod(filter(None, shape))
        number()  # the padded size, which overflows for large variables
        begin = number(4 if version == 1 else 8)
        if 0 in shape:
            per_record.append((begin, size))
        else:
            ends.append(begin + size)
    stride = sum(_padded(size) if len(per_record) > 1 else size for _, size in per_record)
    ends += [begin + (records - 1) * stride + size for begin, size in per_record if records]
    return max(ends)


def _padded(size: int) -> int:
    return size + -size % 4
