"""Speed of the aggregation rules compared with ByzFL, on the same gradients and one thread.

Reports the CPU time of the fastest of three calls, with each library in its own process. Honest
gradients are normally distributed; Byzantine workers send the honest mean minus 1.5 standard
deviations. `equal` shows whether the updates match. ByzFL's geometric median stops after three
iterations, and its clipping starts at zero while ours starts at the geometric median. See
benchmarks.peers for installation.

Except in quick mode, this also measures averaging latency (`bench all_reduce`), its traffic and the
cost of a killed process (`bench recovery`).
"""

from __future__ import annotations

import json
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Table

from benchmarks.aggregation import all_reduce, averaging, recovery
from benchmarks.common.processes import PEERS_FOLDER, call, installed, peer_python
from benchmarks.common.rows import row
from learners.collusion import ALittleIsEnough
from learners.reducers import mean

PEER = "byzfl"
EQUAL = 1e-4  # difference of two updates, in standard deviations of the gradients
SLOW = "minimum_diameter"  # looks at every set of gradients


@dataclass(frozen=True, kw_only=True)
class Case:
    """The number of gradients, how many of them are Byzantine, and their size."""

    gradients: int
    max_byzantine: int
    values: int
    skip: str = ""

    def __str__(self) -> str:
        return f"{self.gradients} gradients ({self.max_byzantine} Byzantine) x {self.values:,}"


QUICK = (Case(gradients=15, max_byzantine=3, values=1_000_000),)
MORE = (
    Case(gradients=15, max_byzantine=3, values=100_000),
    Case(gradients=7, max_byzantine=1, values=1_000_000),
    Case(
        gradients=45, max_byzantine=5, values=200_000, skip=SLOW
    ),  # ByzFL takes 8 GB for a million
)


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Time every rule and print a table for each case; if quick, one case and no more."""
    console = Console()
    peer = installed(PEER, console, module="byzfl_rules")
    rows = []
    for case in QUICK if quick else QUICK + MORE:
        found = _compared(case, peer=peer)
        _show(case, found, console)
        rows += found
    if quick:
        return rows
    return rows + all_reduce.run(quick=True) + averaging.on_the_wire() + recovery.run(quick=False)


def _compared(case: Case, *, peer: bool) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as place:
        ours, theirs = Path(place, "ours"), Path(place, "theirs")
        for folder in (ours, theirs):
            folder.mkdir()
        np.save(ours / "gradients.npy", _gradients(case))
        (theirs / "gradients.npy").symlink_to(ours / "gradients.npy")
        options = [f"--max-byzantine={case.max_byzantine}", f"--skip={case.skip}"]
        mine = _timed([sys.executable, "-m", "benchmarks.aggregation.reduce_case", ours, *options])
        its: dict[str, Any] = {"cpu_ms": {}}
        if peer:
            its = _timed([peer_python(), PEERS_FOLDER / "byzfl_rules.py", theirs, *options])
        return [
            _row(case, name, ms, its, ours / f"{name}.npy", theirs / f"{name}.npy")
            for name, ms in mine["cpu_ms"].items()
        ]


def _gradients(case: Case) -> Any:
    honest = np.random.default_rng(1).standard_normal(
        (case.gradients - case.max_byzantine, case.values), dtype=np.float32
    )
    lie = ALittleIsEnough(z=1.5).lie(honest, max_byzantine=case.max_byzantine, rule=mean)
    return np.concatenate([honest, np.repeat(lie[None], case.max_byzantine, axis=0)])


def _timed(command: list[str | Path]) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(call(command).strip().splitlines()[-1])
    return found


def _row(
    case: Case, name: str, ms: float, its: dict[str, Any], ours: Path, theirs: Path
) -> dict[str, Any]:
    title = f"{name}, {case}"
    if name not in its["cpu_ms"]:
        return row(title, "ms", ms) | {"difference": None}
    apart = float(np.abs(np.load(ours) - np.load(theirs)).max())
    return row(title, "ms", ms, f"{PEER} {its['version']}", its["cpu_ms"][name]) | {
        "difference": apart
    }


def _show(case: Case, rows: list[dict[str, Any]], console: Console) -> None:
    table = Table(title=f"{case}: CPU time in ms")
    for column in ("rule", "billow", PEER, "ratio", "equal"):
        table.add_column(column, justify="left" if column == "rule" else "right")
    for r in rows:
        beside = ("", "", "")
        if r["peer"]:
            equal = "yes" if r["difference"] < EQUAL else f"no ({r['difference']:.2g})"
            beside = f"{r['peer_value']:.1f}", f"{r['ratio']:.1f}", equal
        table.add_row(r["case"].removesuffix(f", {case}"), f"{r['billow']:.1f}", *beside)
    console.print(table)
