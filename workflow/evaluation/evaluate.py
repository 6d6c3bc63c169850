"""`billow evaluate`: evaluate a trained model on unseen data.

    data ──the run's own transforms──▶ samples ──▶ model and baselines ──▶ tables, pictures

Everything runs in the calling process. The metrics come from `learners.evaluation`, which is loaded
by dotted path like a plug-in.
"""

from __future__ import annotations

import importlib.util
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from workflow import plugins, ragged, streams
from workflow.config.loader import Config, read_config
from workflow.driver.planning.adapters import build_chain
from workflow.errors import ConfigError, DataError
from workflow.evaluation.checkpoint_samples import held_out_samples, replay_samples
from workflow.evaluation.evaluate_fields import evaluate_fields, predicts_fields
from workflow.evaluation.simulations import group_series, is_config, simulated
from workflow.evaluation.spectrum_axes import spectrum_axes
from workflow.ingest import chain as chains
from workflow.ingest.offline import Selection, find_generations, find_recordings, read_frames
from workflow.protocols import Transform
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_metadata,
    read_newest_valid,
)
from workflow.streams.layouts.spec import SourceLayout
from workflow.transform_abilities import augments, supports
from workflow.types import Dropped, Frame, Sample
from workflow.utils.files import check_new_path, dated_path
from workflow.utils.install import install_command
from workflow.utils.progress import Progress

EVALUATION = "learners.evaluation.evaluator:Evaluation"
TEST = "test"  # prefix of the stream names of --on
TRAINING = "training"  # and of --trained-on


class ReflectsColumns(Transform, Protocol):
    @property
    def reflected_columns(self) -> Sequence[int]:
        """The only columns of a cloud whose sign this augmentation changes."""


@dataclass(frozen=True, kw_only=True)
class TrainedRun:
    """A checkpoint and the config of its run."""

    checkpoint: Path
    config: Config

    @property
    def stages(self) -> tuple[Transform, ...]:
        return build_chain(self.config, self._records_of_first_stage)

    def _records_of_first_stage(self) -> tuple[str, ...]:
        """Return the records that the run's source offered to a function without `records`."""
        first = read_metadata(self.checkpoint)["kept"]["transforms.chain"][0]
        return tuple(first.get("records", ()))

    @property
    def chain(self) -> tuple[Transform, ...]:
        """The transforms, without data augmentation."""
        return tuple(stage for stage in self.stages if not augments(stage))

    @property
    def may_reverse_flow(self) -> bool:
        """Whether data augmentation may change the sign of u_x, a cloud's first column."""
        return any(
            not supports(stage, ReflectsColumns) or 0 in stage.reflected_columns
            for stage in self.stages
            if augments(stage)
        )


def find_trained_run(path: Path) -> TrainedRun:
    """Load the given checkpoint, or a run folder's best or newest one, with its config."""
    checkpoint = read_newest_valid(
        best_or_all(path), lambda found: (found, read_checkpoint(found))
    )[0]
    config = checkpoint.resolve().parents[1] / "config.yaml"
    if not config.is_file():
        raise ConfigError(
            f"{checkpoint}: the run's config.yaml is missing two folders above. Leave checkpoints "
            "in their run folder, or copy config.yaml with them."
        )
    return TrainedRun(checkpoint=checkpoint, config=read_config(config))


# ---------------------------------------------------------------- data


def find_simulations(
    paths: Sequence[Path], chain: Sequence[Transform], layout: SourceLayout | None
) -> list[list[Path]]:
    """Return [main series, *secondary series] for each simulation among the paths."""

    def records(path: Path) -> set[str] | None:
        if len(paths) == 1 or is_config(path):
            return None
        available: set[str] = set()
        for series in find_recordings(path)[0]:
            info = streams.describe(series, layout=layout)
            available.update(info.records, info.occasional)
        return set(chains.offered_records(chain, available))

    return group_series(paths, [*map(records, paths)])


def _read_all(
    paths: Sequence[Path], trained: TrainedRun, name: str
) -> Iterator[tuple[Path, Iterator[Frame | Dropped]]]:
    """Yield the frames of each simulation, and of each restart of a recorded one.

    Their streams are named "<name>-0", "<name>-1" and so on, so each has its own random draws.
    """
    chain = trained.chain
    source = trained.config.source
    names = (f"{name}-{index}" for index in itertools.count())
    for simulation in find_simulations(paths, chain, source.layout):
        first = simulation[0]
        if is_config(first):
            yield first, _simulate(first, trained, next(names))
            continue
        for series in find_generations(simulation):
            yield first, read_frames(series, chain, source.tiles, source.layout, name=next(names))


def _simulate(path: Path, trained: TrainedRun, name: str) -> Iterator[Frame | Dropped]:
    selection = Selection(trained.chain, trained.config.source.tiles)
    for arrival in simulated(path, trained.config, name):
        yield from selection.copy(arrival).frames_with_data()


def make_samples(
    paths: Sequence[Path],
    trained: TrainedRun,
    screen: Progress,
    *,
    seeds: Sequence[int],
    augment: bool = False,
    name: str = TEST,
) -> list[list[Sample]]:
    """Transform every box into a sample, and return one list of samples per seed.

    Args:
        paths: The data; see `evaluate`.
        trained: The run whose transforms are applied.
        screen: Receives progress messages.
        seeds: Of the transforms' random draws.
        augment: Also apply the transforms that augment data.
        name: The prefix of the samples' stream names.

    Raises:
        DataError: No box produces a sample.
    """
    found: list[list[Sample]] = [[] for _ in seeds]
    dropped: list[Dropped] = []
    for _, frames in _read_all(paths, trained, name):
        # Transforms may be stateful, so each series and seed gets new ones.
        new_chains = [trained.stages if augment else trained.chain for _ in seeds]
        for frame in frames:
            for samples, chain, seed in zip(found, new_chains, seeds, strict=True):
                made = frame if isinstance(frame, Dropped) else chains.run(chain, frame, seed=seed)
                if isinstance(made, Sample):
                    samples.append(made)
                else:
                    dropped.append(made)
            screen.turn(lambda: f"reading {paths[0]}: {len(found[0])} boxes")
    if not found[0]:
        raise _no_samples(paths[0], trained, dropped)
    if dropped:
        screen.print(
            f"{len(dropped) // len(seeds)} boxes dropped; first reason: {dropped[0].reason}"
        )
    return found


def _no_samples(path: Path, trained: TrainedRun, dropped: Sequence[Dropped]) -> DataError:
    records: Sequence[str] = ["others"]
    if not is_config(path):
        series = find_recordings(path)[0][0]
        records = streams.describe(series, layout=trained.config.source.layout).records
    why = f" First drop reason: {dropped[0].reason} ({dropped[0].by})." if dropped else ""
    return DataError(
        f"{path}: no box produced a sample. The run's transforms need "
        f"{', '.join(chains.required_records(trained.chain))}; the series contains "
        f"{', '.join(records)}.{why} If the records are spread over several series, list them all."
    )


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
    rollout: int | None = None,
) -> None:
    """Evaluate a checkpoint, then print and save the result tables.

    Args:
        source: A run folder or one of its checkpoints.
        data: Test series or recorded runs, each followed by any secondary streams, or configs to
            simulate. If empty, the model is evaluated on the run's validation samples.
        trained_on: Training data for the baselines. If empty, the run's recording is used.
        out: A new output folder. The default is evaluation-<time> in the run folder.
        draws: Number of draws from the model per sample.
        plot: Also save figures, which requires matplotlib.
        plain: Print progress as plain lines.
        rollout: Steps per rollout of a field surrogate.

    Raises:
        CheckpointError: There is no complete checkpoint.
        ConfigError: An option or path is invalid.
        DataError: No box produces a sample.
    """
    if draws < 1:
        raise ConfigError(f"--draws must be at least 1, got {draws}.")
    if rollout is not None and rollout < 1:
        raise ConfigError(f"--rollout must be at least 1, got {rollout}.")
    if plot and importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(f"--plot: matplotlib is not installed. Run: {install_command('plot')}")
    trained = find_trained_run(source)
    run = trained.checkpoint.resolve().parents[1]
    folder = check_new_path(out or dated_path(run, "evaluation"))
    config, screen = trained.config, Progress(plain=plain)
    state, moments, facts = read_checkpoint(trained.checkpoint)
    model, chain = plugins.build(config.learners.model, "learners.model"), trained.chain
    ragged.refuse_collating(model, "billow evaluate")
    fields = predicts_fields(model, chain)
    if fields and trained_on:
        raise ConfigError("--trained-on is for the baselines of point-cloud models. Remove it.")
    if not fields and rollout:
        raise ConfigError(
            f"{type(model).__name__} is not a field surrogate (it does not predict an array "
            "'target'), so it takes no --rollout."
        )
    on = ", ".join(map(str, data)) or "its validation samples"
    screen.print(f"{trained.checkpoint}: training step {facts['step']}, on {on}")
    if fields:
        evaluate_fields(
            trained.checkpoint,
            config,
            trained.stages,
            _read_all(data, trained, TEST) if data else None,
            folder=folder,
            horizon=rollout,
            plot=plot,
            screen=screen,
        )
        return
    if data and not trained_on and sorted((run / "recording").glob("*.zarr")):
        trained_on = [run]
    with screen:
        if data:
            seeds = (config.seed, config.seed + 1)
            samples, again = make_samples(data, trained, screen, seeds=seeds)
        else:
            samples, again = held_out_samples(trained.checkpoint), []
        training: Sequence[Sample] = ()
        if trained_on:  # validation samples are augmented, so the baselines' data must be too
            (training,) = make_samples(
                trained_on, trained, screen, seeds=[config.seed], augment=not data, name=TRAINING
            )
        if not data:  # a recording of the run contains its validation iterations
            held_out = {sample.iteration for sample in samples}
            training = [sample for sample in training if sample.iteration not in held_out]
        normaliser = config.transforms.normaliser
        evaluation = plugins.load(EVALUATION, "evaluate")(
            samples,
            model=model,
            state=inference_weights(state),
            normaliser=normaliser and plugins.build(normaliser, "transforms.normaliser"),
            moments=moments,
            draws=draws,
            seed=config.seed,
            again=again,
            training=training,
            replayed=() if training else replay_samples(trained.checkpoint),
            mirrored=not data and trained.may_reverse_flow,
        )
        evaluation.go(lambda done: screen.turn(lambda: f"{done} of {len(samples)} boxes evaluated"))
    screen.print(evaluation.text())
    folder.mkdir(parents=True)
    evaluation.write(folder)
    if plot:
        first = find_simulations(data, chain, config.source.layout)[0] if data else []
        evaluation.draw(folder, config.name, spectrum_axes(chain, first, run, config))
    screen.print(f"written: {', '.join(str(file) for file in sorted(folder.iterdir()))}")
