"""Read the data of `billow evaluate --on` and `validation.data`: files, or configs to simulate."""

from __future__ import annotations

import itertools
import logging
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path

from workflow import plugins, streams
from workflow.config.loader import Config, load_config
from workflow.ensemble.design import MemberSpec
from workflow.ensemble.feeds import open_layout
from workflow.ensemble.multiplexer import PAUSE_S, Multiplexer
from workflow.ensemble.producer_feed import ProducerFeed
from workflow.errors import ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.offline import (
    Selection,
    find_generations,
    find_recordings,
    is_live,
    read_frames,
)
from workflow.protocols import Transform
from workflow.streams.files.series import detect_engine, resolve_source
from workflow.streams.layouts.formats import is_openpmd
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.types import Dropped, Frame
from workflow.utils.commands import billow_command

log = logging.getLogger(__name__)

INFER_LAYOUT = "workflow.suggestion.layouts.infer:infer_layout"  # loaded only for plain arrays
UNUSED_SECTIONS = ("transforms={chain: [{}]}", "learners={model: {}, optimizer: {}}")
UNUSED_KEYS = ("validation", "reducer", "faults")  # which may refer to those sections

Simulation = tuple[Path, Iterator[Frame | Dropped]]  # a series, which may hold an ensemble


def read_simulations(
    paths: Sequence[Path], chain: Sequence[Transform], trained: Config, name: str
) -> Iterator[Simulation]:
    """Yield the frames of each simulation, and of each restart of a recorded one.

    Their streams are named "<name>-0", "<name>-1" and so on, so each has its own random draws.

    Args:
        paths: Series or run folders, each followed by any secondary series, or configs.
        chain: The transforms, which determine what is read.
        trained: The config of the training.
        name: The prefix of the stream names.
    """
    source = trained.source
    names = (f"{name}-{index}" for index in itertools.count())
    for simulation in find_simulations(paths, chain, source.layout):
        first = simulation[0]
        if is_config(first):
            yield first, _frames_of_config(first, chain, trained, next(names))
            continue
        for series in find_generations(simulation):
            layout = layout_of(series[0], chain, source.layout)
            yield first, read_frames(series, chain, source.tiles, layout, name=next(names))


def layout_of(
    series: Path, chain: Sequence[Transform], declared: SourceLayout | None
) -> SourceLayout | None:
    """Return the `declared` layout if it fits a series of plain arrays, or else infer one.

    Raises:
        ConfigError: The arrays allow several readings, or none.
    """
    path = resolve_source(series.absolute())
    engine = detect_engine(path)
    if is_openpmd(path, engine) is not False:
        return declared
    if declared is not None:
        with suppress(ConfigError, DataError):
            if _offered_records(series, chain, declared):
                return declared
    try:
        layout: SourceLayout = plugins.load(INFER_LAYOUT, "layout")(path, engine).layout
    except ConfigError as e:
        raise ConfigError(
            f"{series} needs a layout: {e} Write a config with "
            f"`{billow_command('init', '--from', str(series))}`, and name that in its place."
        ) from e
    if declared is None:
        return layout
    return layout.model_copy(update={"ascending": declared.ascending})  # the model's cell order


def find_simulations(
    paths: Sequence[Path], chain: Sequence[Transform], layout: SourceLayout | None
) -> list[list[Path]]:
    """Return [main series, *secondary series] for each simulation among the paths."""

    def records(path: Path) -> set[str] | None:
        if len(paths) == 1 or is_config(path):
            return None
        offered: set[str] = set()
        for series in find_recordings(path)[0]:
            offered |= _offered_records(series, chain, layout_of(series, chain, layout))
        return offered

    return group_series(paths, [*map(records, paths)])


def _offered_records(
    series: Path, chain: Sequence[Transform], layout: SourceLayout | None
) -> set[str]:
    info = streams.describe(series, layout=layout)
    return set(chains.offered_records(chain, {*info.records, *info.occasional}))


def load_source(path: Path) -> Config:
    """Load a config of which only `source` and `seed` are used, so that it needs nothing else."""
    return load_config(path, *UNUSED_SECTIONS, *(f"{key}=null" for key in UNUSED_KEYS))


def is_config(path: Path) -> bool:
    """Return whether a path names a config rather than data."""
    return path.suffix in (".yaml", ".yml")


def group_series(paths: Sequence[Path], records: Sequence[set[str] | None]) -> list[list[Path]]:
    """Return [main series, *secondary series] for each simulation.

    A series that only adds records belongs to the one before it.

    Args:
        paths: The series, as the user listed them.
        records: The records that each has and the model reads; None if it is complete in itself.

    Raises:
        ConfigError: A later series has none of them.
    """
    groups: list[list[Path]] = []
    known: set[str] | None = None
    for path, found in zip(paths, records, strict=True):
        if groups and found is not None and not found:
            raise ConfigError(f"{path} has none of the records that the model reads. Remove it.")
        if known is not None and found is not None and not found <= known:
            groups[-1].append(path)
            known |= found
        else:
            groups.append([path])
            known = None if found is None else set(found)
    return groups


def _frames_of_config(
    path: Path, chain: Sequence[Transform], trained: Config, name: str
) -> Iterator[Frame | Dropped]:
    """Run the producer or the ensemble of a config, or read its files with its layout.

    Raises:
        ConfigError: The config is invalid, or names a live stream.
        NodeLost: The simulation failed.
    """
    config = load_source(path)
    source = config.source
    tiles = trained.source.tiles
    if source.contact is not None:
        contacts = [source.contact, *(s.contact for s in source.secondary_streams.values())]
        files = [Path(contact) for contact in contacts if contact]
        if any(map(is_live, files)):
            raise ConfigError(f"{path} has no producer or ensemble, and its stream is no file.")
        layout = source.layout or layout_of(files[0], chain, None)
        yield from read_frames(files, chain, tiles, layout, name=name)
        return
    own = (source.producer, source.ensemble, config.seed)
    if own == (trained.source.producer, trained.source.ensemble, trained.seed):
        log.warning("%s repeats the simulations of the training. Give it another seed.", path)
    warnings = StreamWarnings(path.name)
    selection = Selection(chain, tiles)
    for output in _members(config) if source.ensemble else _one_simulation(config):
        yield from selection.copy(open_layout(output, name, warnings)).frames_with_data()


def _one_simulation(config: Config) -> Iterator[Layout]:
    only = MemberSpec(index=0, parameters={}, seed=config.seed, held_out=False)
    with closing(ProducerFeed(config.source.producer or {}, only)) as feed:
        while (output := feed.poll()) is not None:
            yield output.content


def _members(config: Config) -> Iterator[Layout]:
    with tempfile.TemporaryDirectory(prefix="billow-evaluate-") as folder:
        Path(folder, "journal").mkdir()
        with closing(Multiplexer(config, Path(folder), inline=True, steer=False)) as members:
            while not members.done:
                if (published := members.poll()) is None:
                    time.sleep(PAUSE_S)
                else:
                    yield published.layout()
