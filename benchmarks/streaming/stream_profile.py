"""CPU time per iteration by category, for the writer and the reader of a stream.

    python -m benchmarks.streaming.stream_profile [MEGABYTES]

Uses Linux `perf` to sample a bare ADIOS2 loop, Billow's reader and an openPMD-api loader (see
benchmarks/streaming/stream_baselines.py). Each runs with few and with many iterations, and the
difference removes the start-up cost.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.common.processes import ROOT, call

FEW, MANY = 16, 216  # iterations
HZ = 997  # looks a second of processor time
WAYS = {
    "bare loop": ("put", "get"),
    "Billow": ("produce", "read"),
    "openPMD-api": ("older", "load"),
}
KINDS = {  # of work, by words in the names of function or library; the first that fits counts
    "copying": ("memmove", "memcpy", "copy_to_iter", "copy_from_iter", "rep_movs"),
    "new memory": ("clear_page", "page_fault", "alloc_pages", "zap_pte", "madvise"),
    "sockets": ("[kernel", "[k]", "vdso"),
    "engine": ("adios2", "openpmd", "openPMD"),
    "Python": ("",),
}


def profile(way: str, megabytes: float, steps: int) -> list[Counter[str]]:
    """Looks at each kind of work, of the writing and of the reading process."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        files = [Path(place) / end for end in WAYS[way]]
        ends = [
            subprocess.Popen(
                [
                    "perf",
                    "record",
                    "-q",
                    "-e",
                    "cpu-clock",
                    "-F",
                    str(HZ),
                    "-o",
                    file,
                    sys.executable,
                    "-m",
                    "benchmarks.streaming.stream_baselines",
                    file.name,
                    str(Path(place) / "s"),
                    str(megabytes),
                    str(steps),
                ],
                cwd=ROOT,
                stdout=subprocess.DEVNULL,
            )
            for file in files
        ]
        if any(codes := [end.wait() for end in ends]):
            raise RuntimeError(f"{way}: the writer and reader exited with codes {codes}")
        return [_counted(call(["perf", "script", "-F", "ip,sym,dso", "-i", f])) for f in files]


def _counted(looks: str) -> Counter[str]:
    found: Counter[str] = Counter()
    for line in filter(str.strip, looks.splitlines()):
        found[next(kind for kind, words in KINDS.items() if any(w in line for w in words))] += 1
    return found


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks.streaming.stream_profile", description=__doc__
    )
    parser.add_argument("megabytes", type=float, nargs="?", default=32.0)
    megabytes = parser.parse_args(argv).megabytes
    if shutil.which("perf") is None:
        sys.exit("perf is not installed: apt install linux-perf, or linux-tools of your kernel")
    table = Table(title=f"CPU ms per iteration of {megabytes:g} MB")
    for column in ("", *KINDS, "all"):
        table.add_column(column, justify="right" if column else "left")
    for way, ends in WAYS.items():
        few, many = profile(way, megabytes, FEW), profile(way, megabytes, MANY)
        for end, before, after in zip(ends, few, many, strict=True):
            spent = [1e3 * (after[kind] - before[kind]) / HZ / (MANY - FEW) for kind in KINDS]
            verb = "reads" if end == ends[1] else "writes"
            table.add_row(f"{way} {verb}", *(f"{ms:.1f}" for ms in (*spent, sum(spent))))
    Console().print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
