"""A plasma that writes particles on one stream and radiation on another, as PIConGPU does.

Runs as a process; tests say in which order it opens the streams and which iterations go where.
"""

import argparse
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

from producers.khi import KelvinHelmholtz
from producers.radiation import Radiation
from producers.settings import Start
from workflow import streams
from workflow.data.types import Hosting
from workflow.streams.writers.split import SplitWriter, is_not_radiation, is_radiation

PLASMA = KelvinHelmholtz(
    grid=(16, 32), particles_per_cell=4, start=Start.RANDOM, ranks=2, first_step=2, last_step=60,
    period=2, momentum_prev=True, radiation=Radiation(frequencies=16),
)  # fmt: skip
TAKES = {"particles": is_not_radiation, "radiation": is_radiation}


def start(folder, *options):
    """The plasma as a process; options as below."""
    return subprocess.Popen(
        [
            sys.executable,
            "-m",
            "tests.support.secondary_stream_kit",
            str(folder),
            *map(str, options),
        ],
        cwd=Path(__file__).parents[2],
    )


def numbers(text):
    """ "4,10:20:2" -> {4, 10, 12, ..., 20}."""
    found = set()
    for part in filter(None, text.split(",")):
        first, last, step = [*map(int, part.split(":")), None, None][:3]
        found.update(range(first, (last or first) + 1, step or 1))
    return found


def parse(arguments):
    every = set(range(1, 61))
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("--engine", default="sst")
    parser.add_argument("--streams", default="particles,radiation", help="in this order; or: all")
    parser.add_argument("--readers", type=int, default=2, help="of particles, awaited at the start")
    parser.add_argument("--recorded", action="store_true", help="one more reader of each")
    parser.add_argument("--particles", type=numbers, default=every, help="iterations with some")
    parser.add_argument("--radiation", type=numbers, default=every, help="iterations with some")
    parser.add_argument("--late", action="store_true", help="each opens with its first iteration")
    parser.add_argument("--pace", type=float, default=0.0, help="seconds between two iterations")
    parser.add_argument("--die", type=int, default=0, help="at this iteration, without a goodbye")
    return parser.parse_args(arguments)


class Late:
    """A writer that is opened by its first put, as PIConGPU opens its streams."""

    def __init__(self, open_it):
        self._open, self._writer = open_it, None

    def put(self, frames):
        self._writer = self._writer or self._open()
        self._writer.put(frames)

    def close(self):
        if self._writer is not None:
            self._writer.close()


def main(options):
    def open_stream(name):
        readers = options.recorded + (1 if name == "radiation" else options.readers)
        parameters = {"RendezvousReaderCount": str(readers), "QueueLimit": "1"}
        return streams.open_writer(
            options.engine,
            options.folder / f"{name}.{options.engine}",
            PLASMA.series(),
            parameters=parameters if options.engine == "sst" else {},
        )

    def writer(name):
        return Late(lambda: open_stream(name)) if options.late else open_stream(name)

    def has(frame, name):
        return frame.iteration in (options.radiation if is_radiation(name) else options.particles)

    writers = {name: writer(name) for name in options.streams.split(",")}
    both = SplitWriter(*((w, TAKES.get(name, lambda _: True)) for name, w in writers.items()))
    for frames in PLASMA.iterations(1, hosting=Hosting.INLINE):
        if frames[0].iteration == options.die:
            os._exit(1)
        both.put(
            [replace(f, arrays={n: a for n, a in f.arrays.items() if has(f, n)}) for f in frames]
        )
        time.sleep(options.pace)
    both.close()


if __name__ == "__main__":
    main(parse(sys.argv[1:]))
