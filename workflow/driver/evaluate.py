"""`billow evaluate`: what a run has learnt, on data that it has not seen.

    data ──the run's own transforms──▶ samples ──▶ model and baselines ──▶ tables, pictures

Runs in the process of the command. The judging is done by learners/evaluation, found by its dotted
path, as a config's plug-ins are.
"""

from __future__ import annotations

import importlib.util
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workflow import plugins, streams
from workflow.config.loader import Config, read_config
from workflow.errors import ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.transform_actor import merge_frames
from workflow.protocols import Transform
from workflow.state.checkpoint import read_checkpoint, read_newest_valid
from workflow.streams.copier import POLL_S
from workflow.streams.series_files import detect_engine, series_exists
from workflow.streams.status import OVER
from workflow.types import Dropped, Frame, Sample
from workflow.utils.files import check_new_path
from workflow.utils.install import install_command
from workflow.utils.progress import Progress

JUDGEMENT = "learners.evaluation.evaluator:Evaluation"


@dataclass(frozen=True, kw_only=True)
class TrainedRun:
    """A checkpoint and the config of its run."""

    checkpoint: Path
    config: Config

    @property
    def chain(self) -> tuple[Transform, ...]:
        specs = enumerate(self.config.transforms.chain)
        return tuple(plugins.build(spec, f"transforms.chain.{i}") for i, spec in specs)


def find_trained_run(path: Path) -> TrainedRun:
    """The newest whole checkpoint of a run folder, or the checkpoint that the path is."""
    checkpoint = read_newest_valid(path, lambda found: (found, read_checkpoint(found)))[0]
    config = checkpoint.resolve().parents[1] / "config.yaml"
    if not config.is_file():
        raise ConfigError(
            f"{checkpoint}: wanted the run's config.yaml two folders above, got none. "
            "Leave checkpoints in their run folder, or copy config.yaml with them."
        )
    return TrainedRun(checkpoint=checkpoint, config=read_config(config))


# ---------------------------------------------------------------- data


def find_recordings(path: Path) -> list[list[Path]]:
    """A series, or what a run kept: an archive per epoch, and those of its partners with it."""
    if not (path / "journal").is_dir():
        if not series_exists(path, detect_engine(path)):
            raise ConfigError(
                f"{path}: there is no such recording. Give an archive of `billow record`, an "
                "openPMD series, or the folder of a run that kept its stream."
            )
        return [[path]]
    there = sorted((path / "recording").glob("*.zarr"))
    kept = [file for file in there if re.fullmatch(r"epoch-\d+", file.stem)]
    if not kept:
        raise ConfigError(
            f"{path}: wanted a run that kept its stream, got none of it. Run it with "
            "source.record=true, or have `billow simulate CONFIG --out new.bp5 seed=...` write one."
        )
    return [[one, *sorted(one.parent.glob(f"{one.stem}-*.zarr"))] for one in kept]


def read_frames(paths: Sequence[Path], chain: Sequence[Transform]) -> Iterator[Frame | Dropped]:
    """Boxes of the first series, with what further ones (radiation, say) have of them then."""
    readers = [streams.open_reader(detect_engine(p), p, name=p.stem, follow=False) for p in paths]
    try:
        beside: dict[int, tuple[int, list[Frame | Dropped]]] = {}
        while (main := _next(readers[0], chain)) is not None:
            for i, reader in enumerate(readers[1:]):
                while beside.get(i, (-1,))[0] < main[0] and (more := _next(reader, chain)):
                    beside[i] = more
            there = [f for number, found in beside.values() if number == main[0] for f in found]
            yield from (merge_frames(frame, there) for frame in main[1])
    finally:
        for reader in readers:
            reader.close()


def _next(reader: Any, chain: Sequence[Transform]) -> tuple[int, list[Frame | Dropped]] | None:
    """The next iteration and what the chain needs of it; None at the end."""
    while (arrival := reader.poll()) is None:
        if reader.state() in OVER:
            return None
        time.sleep(POLL_S)
    lacking = chains.missing_records(chain, arrival.offers())
    records = [record for record in chains.required_records(chain) if record not in lacking]
    wanted = [box for box in arrival.boxes if chains.selects_box(chain, box)]
    frames = arrival.read(wanted, records) if records else []
    arrival.release()
    return arrival.iteration, frames


def make_samples(
    paths: Sequence[Path], trained: TrainedRun, screen: Progress, *, seeds: Sequence[int]
) -> list[list[Sample]]:
    """All boxes as samples, once for each seed of the transforms' draws."""
    found: list[list[Sample]] = [[] for _ in seeds]
    chain, dropped = trained.chain, []
    each = [trained.chain for _ in seeds]  # a stage may remember what it has seen
    series = find_recordings(paths[0])
    for one in series:
        for frame in read_frames([*one, *paths[1:]], chain):
            for into, stages, seed in zip(found, each, seeds, strict=True):
                made = frame if isinstance(frame, Dropped) else chains.run(stages, frame, seed=seed)
                into.append(made) if isinstance(made, Sample) else dropped.append(made)
            screen.turn(lambda: f"reading {paths[0]}: {len(found[0])} boxes")
    if not found[0]:
        why = f" The first: {dropped[0].reason} ({dropped[0].by})." if dropped else ""
        offers = streams.describe(series[0][0], detect_engine(series[0][0])).offers
        raise DataError(
            f"{paths[0]}: wanted {', '.join(chains.required_records(chain))} for the run's "
            "transforms, got "
            f"{', '.join(offers)}: no box makes a sample.{why} If the records are in several "
            "series, name them one after the other."
        )
    if dropped:
        screen.say(f"{len(dropped) // len(seeds)} boxes set aside; the first: {dropped[0].reason}")
    return found


# ---------------------------------------------------------------- the command


def evaluate(
    source: Path,
    data: Sequence[Path],
    *,
    trained_on: Sequence[Path],
    out: Path | None,
    draws: int,
    plot: bool,
    plain: bool,
) -> None:
    """Judge a checkpoint on data, print and write tables."""
    if draws < 1:
        raise ConfigError(f"--draws: wanted 1 or more, got {draws}.")
    if plot and importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(f"--plot: matplotlib is not installed. Run: {install_command('plot')}")
    trained = find_trained_run(source)
    run = trained.checkpoint.resolve().parents[1]
    folder = check_new_path(out or run / f"evaluation-{time.strftime('%Y%m%d-%H%M%S')}")
    config, screen = trained.config, Progress(plain=plain)
    state, moments, facts = read_checkpoint(trained.checkpoint)
    screen.say(f"{trained.checkpoint}: training step {facts['step']}, on {data[0]}")
    if not trained_on and sorted((run / "recording").glob("*.zarr")):
        trained_on = [run]
    with screen:
        samples, again = make_samples(data, trained, screen, seeds=(config.seed, config.seed + 1))
        training: Sequence[Sample] = ()
        if trained_on:
            training = make_samples(trained_on, trained, screen, seeds=[config.seed])[0]
        normaliser = config.transforms.normaliser
        judgement = plugins.load(JUDGEMENT, "evaluate")(
            samples,
            model=plugins.build(config.learners.model, "learners.model"),
            state=state,
            normaliser=normaliser and plugins.build(normaliser, "transforms.normaliser"),
            moments=moments,
            draws=draws,
            seed=config.seed,
            again=again,
            training=training,
        )
        judgement.go(lambda done: screen.turn(lambda: f"{done} of {len(samples)} boxes judged"))
    screen.say(judgement.text())
    folder.mkdir(parents=True)
    judgement.write(folder)
    if not training:
        screen.say(
            "No baselines: the run did not keep what it learnt from. Give it by --trained-on, or "
            "run with source.record=true."
        )
    if plot:
        judgement.draw(folder, config.name)
    screen.say(f"written: {', '.join(str(file) for file in sorted(folder.iterdir()))}")
