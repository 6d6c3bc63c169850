"""Read the data of `evaluate`, `infer` and `validation.data`: series, or configs to simulate."""

from __future__ import annotations

import itertools
import logging
import tempfile
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workflow import streams
from workflow.config.loader import Config, load_config
from workflow.config.source import SourceConfig
from workflow.data.abilities.transform_abilities import parameter_names
from workflow.data.contract import DataContract
from workflow.data.contract.description import Interval
from workflow.data.protocols import Transform
from workflow.data.tiles import WHOLE
from workflow.data.types import Frame, Sample
from workflow.errors import ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.ensemble.arguments import Arguments
from workflow.ingest.ensemble.design import MemberSpec
from workflow.ingest.ensemble.multiplexer import PAUSE_S, Multiplexer
from workflow.ingest.ensemble.producer_feed import ProducerFeed
from workflow.ingest.intervals import OutputIntervals
from workflow.ingest.local.offline import (
    Iteration,
    ReadReport,
    Selection,
    each_frame,
    find_generations,
    find_recordings,
    is_live,
    read_iterations,
)
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.trained_chain import learns_whole_domain
from workflow.streams.files.names import is_glob
from workflow.streams.files.series import detect_engine, resolve_source, series_exists
from workflow.streams.layouts.formats import is_openpmd
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.openpmd.iteration import open_layout
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.system.commands import billow_command

log = logging.getLogger(__name__)

UNUSED_SECTIONS = ("transforms={chain: [{}]}", "learners={model: {}, optimizer: {}}")
DICT = "<config "  # begins the name of one without a file
UNUSED_KEYS = ("validation", "reducer", "faults")  # which may refer to those sections

Data = Path | Mapping[str, Any]  # a series, a run folder or a config


@dataclass(frozen=True)
class Simulation:
    """A series, which may hold an ensemble. `report` is filled while `iterations` is read."""

    index: int  # the restarts of a recorded one share it
    path: Path
    iterations: Generator[Iteration | None]
    report: ReadReport

    def samples(self, pipeline: Pipeline) -> Iterator[Sample]:
        """Read it through a pipeline; see `Pipeline.samples`."""
        return pipeline.samples(each_frame(self.iterations), self.report.records)


def read_simulations(
    paths: Sequence[Data],
    chain: Sequence[Transform],
    trained: Config,
    name: str,
    *,
    contract: DataContract | None = None,
    wait_s: float | None = None,
) -> Iterator[Simulation]:
    """Yield each simulation, and each restart of a recorded one.

    Their streams are named "<name>-0", "<name>-1" and so on, so each has its own random draws.

    Args:
        paths: Series or run folders, each followed by any secondary series, or configs.
        chain: The transforms, which determine what is read.
        trained: The config of the training.
        name: The prefix of the stream names.
        contract: The model's. Arrays are read in its order.
        wait_s: See `read_iterations`.
    """
    declared, contract = trained.source.layout, contract or DataContract()
    declared = declared and declared.expecting(contract)
    is_whole = learns_whole_domain(chain, trained.replay.augment)
    tiles = WHOLE if is_whole else trained.source.tiles
    selection = Selection(chain, tiles, to_disk=tiles == WHOLE)
    names = (f"{name}-{number}" for number in itertools.count())
    live = wait_s is not None
    ensemble = trained.source.ensemble
    wanted = parameter_names(chain)
    if None in wanted:
        wanted.append(contract.parameters or [*(ensemble.ranges if ensemble else ())])
    files = as_paths(paths)
    for index, (first, *others) in enumerate(find_simulations(files, chain, declared, live=live)):
        own = None  # the layout in a config
        if is_config(first):
            config = load_source(paths[files.index(first)])
            if config.source.contact is None:
                _warn_if_trained_on(first, config, trained)
                report = ReadReport()
                arguments = Arguments(config.source, wanted)
                iterations = _simulate(config, arguments, selection, next(names), report)
                yield Simulation(index, first, iterations, report)
                continue
            generations = [_files_of(first, config, live=live)]
            own = config.source.layout
        else:
            generations = find_generations([first, *others], live=live)
        for series in generations:
            layout = own or layout_of(series[0], chain, declared, contract.step)
            if layout and not own and ensemble and ensemble.last_output and is_glob(first):
                layout = layout.model_copy(update={"files": "trajectories"})
            report = ReadReport()
            iterations = read_iterations(
                series,
                selection,
                name=next(names),
                layout=layout and layout.expecting(contract),
                wait_s=wait_s,
                report=report,
            )
            if ensemble and ensemble.last_output:
                iterations = _last_outputs(iterations, first)
            yield Simulation(index, first, iterations, report)


def _last_outputs(
    iterations: Generator[Iteration | None], path: Path
) -> Generator[Iteration | None]:
    """Yield the last output of each simulation in a series."""
    latest, count = {}, 0
    with closing(iterations):
        for iteration in iterations:
            if iteration is None:
                yield None
            elif frames := [frame for frame in iteration.frames if isinstance(frame, Frame)]:
                latest[frames[0].member and frames[0].member.index] = iteration
                count += 1
    if count > len(latest):
        log.info("%s: as in training, only each simulation's last output is used.", path)
    yield from latest.values()


def layout_of(
    series: Path,
    chain: Sequence[Transform],
    declared: SourceLayout | None,
    step: Interval | None = None,
) -> SourceLayout | None:
    """Return the `declared` layout if it fits a series of plain arrays, or else infer one.

    Outputs that lack the declared steps and times are taken to be one model `step` apart.

    Raises:
        ConfigError: The arrays allow several readings, or none.
    """
    assumed = declared and declared.assuming(*step or (1, 1.0))
    if is_live(series) or not series_exists(series, detect_engine(series)):  # it is yet to come
        return assumed
    path = resolve_source(series.absolute())
    engine = detect_engine(path)
    if is_openpmd(path, engine) is not False or _fits(declared, series, chain):
        return assumed
    from workflow.streams.layout_inference.infer import infer_layout  # only plain arrays need it

    try:
        layout = infer_layout(path, engine).layout
    except ConfigError as e:
        if _fits(assumed, series, chain):
            return assumed
        raise ConfigError(
            f"{series} needs a layout: {e} Write a config with "
            f"`{billow_command('init', '--from', str(series))}`, and name that in its place."
        ) from e
    if declared is None:
        return layout
    if not (layout.time or layout.step) and _fits(assumed, series, chain):
        return assumed
    return layout.model_copy(update={"ascending": declared.ascending})  # the model's cell order


def _fits(layout: SourceLayout | None, series: Path, chain: Sequence[Transform]) -> bool:
    with suppress(ConfigError, DataError):
        return layout is not None and bool(_offered_records(series, chain, layout))
    return False


def find_simulations(
    paths: Sequence[Path],
    chain: Sequence[Transform],
    layout: SourceLayout | None,
    *,
    live: bool = False,
) -> list[list[Path]]:
    """Return [main series, *secondary series] for each simulation among the paths."""
    if live and any(is_stream(path) for path in paths):  # its records are unknown
        return [[*paths]]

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


def as_paths(data: Sequence[Data]) -> list[Path]:
    """Return the paths, with a name in place of each config that is a dict."""
    return [one if isinstance(one, Path) else Path(f"{DICT}{i}>") for i, one in enumerate(data)]


def load_source(path: Data) -> Config:
    """Load a config of which only `source` and `seed` are used, so that it needs nothing else."""
    return load_config(path, *UNUSED_SECTIONS, *(f"{key}=null" for key in UNUSED_KEYS))


def is_config(path: Path) -> bool:
    """Return whether a path names a config rather than data."""
    return path.suffix in (".yaml", ".yml") or path.name.startswith(DICT)


def is_stream(path: Path) -> bool:
    """Return whether a path names a live stream, which need not exist yet."""
    return not is_config(path) and is_live(path)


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


def _files_of(path: Path, config: Config, *, live: bool) -> list[Path]:
    source = config.source
    contacts = [source.contact, *(s.contact for s in source.secondary_streams.values())]
    files = [Path(contact) for contact in contacts if contact]
    if not live and any(map(is_live, files)):
        raise ConfigError(f"{path} has no producer or ensemble, and its stream is no file.")
    return files


def _warn_if_trained_on(path: Path, config: Config, trained: Config) -> None:
    own = (config.source.producer, config.source.ensemble, config.seed)
    if own == (trained.source.producer, trained.source.ensemble, trained.seed):
        log.warning("%s repeats the simulations of the training. Give it another seed.", path)


def _simulate(
    config: Config, arguments: Arguments, selection: Selection, name: str, report: ReadReport
) -> Generator[Iteration | None]:
    """Run the producer or the ensemble of a config. Raise NodeLost if it fails."""
    warnings = StreamWarnings(name)
    intervals = OutputIntervals(selection.chain)
    with closing(
        _members(config, report) if config.source.ensemble else _one_simulation(config, report)
    ) as outputs:
        for output in outputs:
            arrival = open_layout(output, name, warnings)
            arrival.parameters = arguments.added_to(arrival.parameters)
            report.records.update(arrival.offers())
            yield selection.copy(arrival, intervals)


def _one_simulation(config: Config, report: ReadReport) -> Generator[Layout]:
    only = MemberSpec(index=0, parameters={}, seed=config.seed, held_out=False)
    with closing(ProducerFeed(config.source.producer or {}, only)) as feed:
        while (output := feed.poll()) is not None:
            if output.pace:
                report.paces[0] = output.pace
            yield output.content


def _members(config: Config, report: ReadReport) -> Generator[Layout]:
    with tempfile.TemporaryDirectory(prefix="billow-evaluate-") as folder:
        Path(folder, "journal").mkdir()
        with closing(Multiplexer(config, Path(folder), inline=True, steer=False)) as members:
            while not members.done:
                if (published := members.poll()) is None:
                    time.sleep(PAUSE_S)
                    continue
                if published.output.pace:
                    report.paces[published.member.index] = published.output.pace
                yield published.layout()


def source_config(header: Mapping[str, Any], name: str = "") -> Config:
    """Return what an export keeps of its run's config: the seed, the tiles and the layout."""
    layout = SourceLayout.model_validate(header["layout"]) if header.get("layout") else None
    source = SourceConfig.model_construct(tiles=header.get("tiles") or {}, layout=layout)
    known: dict[str, Any] = {"name": name, "seed": int(header.get("seed", 0)), "source": source}
    return Config.model_construct(**known)
