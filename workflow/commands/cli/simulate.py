"""`billow simulate`: run only the producer of a config and report physics diagnostics.

    producer ──frames──▶ observer ──▶ energies.csv, growth rate, pictures
                  └────▶ nothing, a BP5 file, or the config's stream

The producer runs in the command's process and its ranks in subprocesses. If it fails, the stream is
aborted, as in a run. An interruption closes the stream after the last complete iteration and
reports the results so far.
"""

from __future__ import annotations

import csv
import importlib.util
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table

from workflow import streams
from workflow.config.loader import Config, dump_given
from workflow.data.protocols import Producer, StreamWriter
from workflow.data.types import Frame, Hosting
from workflow.errors import BillowError, ConfigError
from workflow.streams.generator import build_producer, is_generator
from workflow.streams.writers.split import SplitWriter, is_not_radiation, is_radiation
from workflow.system.credentials import protect_credentials
from workflow.system.csv_cells import escape_cell
from workflow.system.files import check_new_path, dated_path
from workflow.system.install import install_command
from workflow.system.process.signals import exit_on_signal, stop_requests

if TYPE_CHECKING:
    from workflow.streams.writers.adios import AdiosWriter
    from workflow.streams.writers.archive import ArchiveWriter
    from workflow.streams.writers.queued import QueuedWriter

    Writer = AdiosWriter | QueuedWriter | ArchiveWriter | SplitWriter

LINE_S = 5.0  # interval between progress lines without a terminal
PICTURES, FILM_PICTURES = 16, 96  # kept in memory for --plot, --movie


@dataclass(frozen=True, kw_only=True)
class OutputPaths:
    """Where a simulation's output goes."""

    series: Path | None  # a BP5 folder
    stream: Path | None  # a contact file of the config's engine
    radiation: Path | None  # a separate series or stream for radiation
    energies: Path
    picture: Path | None
    movie: Path | None


def output_paths(
    config: Config,
    *,
    out: Path | None,
    stream: Path | None,
    plot: bool,
    movie: bool,
    radiation: Path | None = None,
) -> OutputPaths:
    """Choose and validate all output paths before anything starts.

    Raises:
        ConfigError: Options conflict, a path exists or is unwritable, or matplotlib is missing.
    """
    if (plot or movie) and importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(
            f"--plot, --movie: matplotlib is not installed. Run: {install_command('plot')}"
        )
    if out is not None and stream is not None:
        raise ConfigError("--out and --stream cannot be combined. Remove one of the two.")
    if radiation is not None and out is None and stream is None:
        raise ConfigError("--radiation requires --stream or --out for the particle data.")
    if out is not None and out.suffix in (".h5", ".bp4", ".csv", ".png"):
        raise ConfigError(
            f"--out {out}: the format '{out.suffix}' is not supported. Name a new BP5 folder, such "
            "as khi.bp5."
        )
    folder = dated_path(Path("runs"), f"{config.name}-simulate")
    beside = folder if out is None else out.parent
    prefix = "" if out is None else f"{out.name.removesuffix('.bp5').removesuffix('.bp')}."
    found = OutputPaths(
        series=out,
        stream=stream,
        radiation=radiation,
        energies=beside / f"{prefix}energies.csv",
        picture=beside / f"{prefix}vortices.png" if plot else None,
        movie=beside / f"{prefix}vortices.gif" if movie else None,
    )
    made = [check_new_path(path).resolve() for path in vars(found).values() if path is not None]
    if twice := [path for path in made if made.count(path) > 1]:
        raise ConfigError(f"{twice[0]} is used for two outputs. Give each its own path.")
    return found


def simulate(config: Config, where: OutputPaths, *, plain: bool) -> bool:
    """Run the producer to completion and print the results.

    Returns:
        False if it was interrupted.

    Raises:
        ConfigError: The config has no valid producer.
        NodeLost: A rank died. Other producer errors also propagate.
    """
    if config.source.ensemble is not None:
        raise ConfigError(
            "`billow simulate` runs one simulation. Set source.ensemble=null, or save the whole "
            "ensemble with `billow run` and source.record=true."
        )
    if config.source.producer is None:
        raise ConfigError(
            "`billow simulate` needs source.producer, but this config reads an external stream "
            "(source.contact). Use `billow run` to train on it."
        )
    if is_generator(config.source.producer):
        raise ConfigError(
            "`billow simulate` needs a producer plug-in. To save a generator's outputs, use "
            "`billow run` with source.record=true, or pass them to billow.Writer."
        )
    from producers.observer import Observer

    producer = build_producer(config.source.producer)
    observer = Observer(
        producer.series(),
        theory=getattr(producer, "cold_growth_rate", None),
        pictures=FILM_PICTURES if where.movie else PICTURES if where.picture else 0,
    )
    where.energies.parent.mkdir(parents=True, exist_ok=True)
    if where.series is None:
        recorded = where.energies.parent / "config.yaml"
        recorded.touch()
        protect_credentials(recorded, config.model_dump(mode="json"))
        recorded.write_text(dump_given(config), encoding="utf-8")
    screen = SimulationDisplay(config.name, getattr(producer, "outputs", None), plain=plain)
    began = time.monotonic()
    try:
        whole = _run(config, producer, observer, where, screen)
    except BillowError:
        screen.print_line(
            f"failed after {len(observer.rows)} outputs; their energies: {where.energies}"
        )
        raise
    screen.results(observer, time.monotonic() - began, whole=whole)
    if where.picture is not None and observer.rows:
        observer.draw(where.picture, config.name)
    if where.movie is not None and observer.rows:
        observer.film(where.movie, config.name)
    screen.files(where)
    return whole


def _run(
    config: Config, producer: Producer, observer: Any, where: OutputPaths, screen: SimulationDisplay
) -> bool:
    """Compute, measure and write every iteration. Return False if interrupted."""
    iterations = producer.iterations(config.seed, hosting=Hosting.PROCESSES)
    with ExitStack() as stack:
        stack.callback(getattr(iterations, "close", lambda: None))
        stop = stack.enter_context(stop_requests())
        frames = stop.wait_for(iterations)  # ranks start before there are threads
        if frames is None:
            return not stop.asked
        writer = stack.enter_context(_writer(config, producer, where, screen))
        if writer is not None:
            stop.then = writer.stop_waiting
        table = stack.enter_context(_table(where.energies))
        stack.enter_context(screen)
        while frames is not None:
            table(observer.look(frames))
            if writer is not None:
                writer.put(frames)
            screen.turn(frames, observer.rows[-1])
            frames = None if stop.asked else stop.wait_for(iterations)
        return not stop.asked


@contextmanager
def _writer(
    config: Config, producer: Producer, where: OutputPaths, screen: SimulationDisplay
) -> Iterator[StreamWriter | None]:
    """Open the output stream, if any. Close it on success and abort it on an error."""
    stream = config.source.stream

    def open_one(path: Path) -> Writer:
        if where.series is not None:
            return streams.open_writer("bp5", path, producer.series(), encoding=stream.encoding)
        screen.print_line(f"waiting for a reader of {path} ({stream.engine})")
        with exit_on_signal():
            return streams.open_writer(
                stream.engine,
                path,
                producer.series(),
                parameters=stream.parameters,
                encoding=stream.encoding,
                pressure=stream.pressure(Path(f"{path}.spool")),
            )

    path = where.series or where.stream
    if path is None:
        yield None
        return
    opened: Writer = open_one(path)
    if where.radiation is not None:
        radiation = open_one(where.radiation)
        opened = SplitWriter((opened, is_not_radiation), (radiation, is_radiation))
    with opened as writer:
        yield writer


@contextmanager
def _table(path: Path) -> Iterator[Any]:
    """Yield a function that writes and flushes a CSV row. The first row sets the columns."""
    with path.open("w", newline="") as file:
        writer: csv.DictWriter[str] | None = None

        def write(row: Mapping[str, float]) -> None:
            nonlocal writer
            if writer is None:
                writer = csv.DictWriter(file, list(row), extrasaction="ignore", restval="")
                writer.writerow({name: escape_cell(name) for name in row})
            writer.writerow({k: v if isinstance(v, int) else f"{v:.9g}" for k, v in row.items()})
            file.flush()

        yield write


# ---------------------------------------------------------------- the screen


class SimulationDisplay:
    """A progress bar on a terminal, lines elsewhere, and the results at the end."""

    def __init__(self, name: str, outputs: Sequence[int] | None, *, plain: bool) -> None:
        self._console = Console()
        self._plain = plain or not self._console.is_terminal
        self._total = None if outputs is None else len(outputs)
        self._done = 0
        self._last = -LINE_S
        self._bar = Progress(
            TextColumn("[bold]{task.description}"),
            BarColumn(),
            TextColumn("{task.fields[status]}"),
            TimeElapsedColumn(),
            TimeRemainingColumn(),
            console=self._console,
        )
        self._task = self._bar.add_task(name, total=self._total, status="")
        first = f"first output: iteration {outputs[0]}" if outputs else ""
        self.print_line(f"{name}: loading or compiling the producer; {first}".rstrip("; "))

    def print_line(self, text: str) -> None:
        self._console.print(escape(text), soft_wrap=True, highlight=False)
        sys.stdout.flush()

    def __enter__(self) -> SimulationDisplay:
        if not self._plain:
            self._bar.start()
        return self

    def __exit__(self, *error: object) -> None:
        if not self._plain:
            self._bar.stop()

    def turn(self, frames: Sequence[Frame], row: Mapping[str, float]) -> None:
        """Advance the display by one iteration."""
        self._done += 1
        of = "" if self._total is None else f" of {self._total}"
        fields = sum(v for k, v in row.items() if k[:1] in "EB" and k[2:] == "_J")
        status = f"iteration {frames[0].iteration} ({self._done}{of})"
        status += f", field energy {fields:.3g} J" if "Ex_J" in row else ""
        if not self._plain:
            self._bar.update(self._task, completed=self._done, status=status)
        elif time.monotonic() - self._last >= LINE_S or self._done == self._total:
            self._last = time.monotonic()
            self.print_line(status)

    def results(self, observer: Any, wall_s: float, *, whole: bool) -> None:
        """Print the energies, energy drift and growth rate."""
        rows = observer.rows
        how = "ended" if whole else "interrupted"
        if not rows:
            self.print_line(f"{how} before the first output")
            return
        first, last = int(rows[0]["iteration"]), int(rows[-1]["iteration"])
        self.print_line(
            f"{how} after {len(rows)} outputs, iterations {first} to {last}, {wall_s:.1f} s"
        )
        table = Table(box=None, pad_edge=False)
        table.add_column("energy [J]")
        for heading in (f"iteration {first}", "largest", f"iteration {last}"):
            table.add_column(heading, justify="right")
        for name, values in observer.energies().items():
            numbers = (values[0], values.max(), values[-1])
            table.add_row(name, *(f"{number:.4e}" for number in numbers))
        if table.row_count:
            self._console.print(table)
        for what, words in observer.findings():
            self._console.print(
                f"[bold]{escape(what)}[/bold]: {escape(words)}", soft_wrap=True, highlight=False
            )

    def files(self, where: OutputPaths) -> None:
        """Print the paths of the files that were written."""
        for name, path in vars(where).items():
            if path is not None and path.exists():
                self.print_line(f"{name}: {path}")
