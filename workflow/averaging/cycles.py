"""Find a longest simple cycle in a mesh with holes, by exact dynamic programming.

Cells are processed row by row. The state is the frontier between processed and unprocessed cells:
where the path crosses it, and which crossings belong to the same segment, encoded as matching
brackets. The method is known as broken-profile or plug dynamic programming.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import product

NONE = 0
OPENS = 1
CLOSES = 2
MOST_COLUMNS = 8  # widest mesh searched; each extra column triples the number of states
Cell = tuple[int, int]  # row, column
Line = tuple[int, ...]  # frontier crossings: below each column, and right of the last cell


def longest_cycle(rows: int, columns: int, healthy: Collection[Cell]) -> list[Cell]:
    """Return a longest cycle's cells in order; [] if there is none or the mesh is too wide."""
    if columns > rows:
        turned = longest_cycle(columns, rows, {(j, i) for i, j in healthy})
        return [(i, j) for j, i in turned]
    if columns > MOST_COLUMNS:
        return []
    nothing: Line = (NONE,) * (columns + 1)
    now: dict[Line, int] = {nothing: 0}  # frontier -> maximum number of cells visited
    previous: list[dict[Line, Line]] = []  # per cell: frontier -> previous frontier
    best = 0, 0, nothing  # cycle length, closing cell and frontier
    for at, (i, j) in enumerate(product(range(rows), range(columns))):
        after: dict[Line, int] = {}
        before: dict[Line, Line] = {}
        down = (i + 1, j) in healthy
        right = (i, j + 1) in healthy
        for line, cells in now.items():
            if (i, j) in healthy and _closes(line, j):
                best = max(best, (cells + 1, at, line))
                continue
            for new, visited in _next(line, j, there=(i, j) in healthy, down=down, right=right):
                if j == columns - 1:
                    new = (NONE, *new[:-1])
                if cells + visited > after.get(new, -1):
                    after[new] = cells + visited
                    before[new] = line
        now = after
        previous.append(before)
    return _walk(columns, previous, *best) if best[0] else []


def _closes(line: Line, j: int) -> bool:
    """Return whether both ends of the only segment meet in this cell."""
    return line[j : j + 2] == (OPENS, CLOSES) and not any(line[:j] + line[j + 2 :])


def _next(
    line: Line, j: int, *, there: bool, down: bool, right: bool
) -> Iterator[tuple[Line, int]]:
    """Yield each possible frontier after column j, with 1 if it visits the cell and 0 if not."""
    left = line[j]
    up = line[j + 1]

    def put(below: int, beside: int) -> Line:
        return (*line[:j], below, beside, *line[j + 2 :])

    if left == up == NONE:
        yield line, 0
        if there and down and right:
            yield put(OPENS, CLOSES), 1
    elif NONE in (left, up):
        if down:
            yield put(left or up, NONE), 1
        if right:
            yield put(NONE, left or up), 1
    elif left == up:  # two segments merge, which flips the bracket at one far end
        ends = list(put(NONE, NONE))
        ends[_partner(line, j + 1 if up == OPENS else j)] = up
        yield tuple(ends), 1
    elif left == CLOSES:
        yield put(NONE, NONE), 1


def _partner(line: Line, place: int) -> int:
    """Return the position of the matching bracket."""
    step = 1 if line[place] == OPENS else -1
    depth = 0
    while True:
        depth += {NONE: 0, OPENS: 1, CLOSES: -1}[line[place]]
        if depth == 0:
            return place
        place += step


def _walk(
    columns: int, previous: list[dict[Line, Line]], cells: int, at: int, line: Line
) -> list[Cell]:
    """Reconstruct the cycle that closed in cell `at` from frontier `line`."""
    beside: dict[Cell, list[Cell]] = {}
    for cell in range(at - 1, -1, -1):
        i, j = divmod(cell, columns)
        crossing = (*line[1:], NONE) if j == columns - 1 else line
        for used, other in ((crossing[j], (i + 1, j)), (crossing[j + 1], (i, j + 1))):
            if used:
                beside.setdefault((i, j), []).append(other)
                beside.setdefault(other, []).append((i, j))
        line = previous[cell][line]
    way = [min(beside)]
    while len(way) < cells:
        way.append(next(c for c in sorted(beside[way[-1]]) if c not in way[-2:]))
    return way
