"""`billow evaluate`: evaluate a trained model on unseen data.

    data ──the run's own transforms──▶ samples ──▶ model and baselines ──▶ tables, pictures

Everything runs in the calling process. The metrics come from `learners.evaluation`.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from workflow.commands.evaluation.checkpoint_samples import held_out_samples
from workflow.commands.evaluation.evaluate_fields import evaluate_fields, predicts_fields
from workflow.commands.evaluation.spectrum_axes import spectrum_axes
from workflow.commands.evaluation.trained import TrainedRun, find_trained_run, load_export
from workflow.commands.evaluation.validation_loss import validation_losses
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.types import Dropped, Frame, Sample
from workflow.driver.planning.adapters import build_augmentation
from workflow.errors import ConfigError
from workflow.ingest.contracts import cloud_columns
from workflow.ingest.local.offline import each_frame
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.unseen_data import Data, as_paths, find_simulations, read_simulations
from workflow.scoring.lookup import spectrum_mirrors
from workflow.system.files import check_new_path, dated_path
from workflow.system.install import install_command
from workflow.system.progress import Progress

TEST = "test"  # prefix of the stream names of --on
TRAINING = "training"  # and of --trained-on
COARSE = "coarse"


# ---------------------------------------------------------------- data


def make_samples(
    paths: Sequence[Data],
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
    chain, contract = trained.stages if augment else trained.chain, trained.contract()
    for series in read_simulations(paths, trained.chain, trained.config, name, contract=contract):
        pipeline = Pipeline(chain, seed=seeds[0], contract=contract, where=series.path)
        others = [pipeline.with_seed(seed) for seed in seeds[1:]]
        frames = _also_to(each_frame(series.iterations), others, found[1:])
        for sample in pipeline.samples(frames, series.report.records):
            found[0].append(sample)
            screen.turn(lambda: f"reading {as_paths(paths)[0]}: {len(found[0])} samples")
    return found


def _also_to(
    frames: Iterator[Frame | Dropped], pipelines: Sequence[Pipeline], found: Sequence[list[Sample]]
) -> Iterator[Frame | Dropped]:
    """Yield the frames, and add what further pipelines make of them to their lists."""
    for frame in frames:
        yield frame
        for pipeline, samples in zip(pipelines, found, strict=True):
            if isinstance(made := pipeline.sample(frame), Sample):
                samples.append(made)


# ---------------------------------------------------------------- the command


def evaluate(
    source: Path,
    data: Sequence[Data],
    *,
    trained_on: Sequence[Data],
    out: Path | None,
    draws: int,
    plot: bool,
    plain: bool,
    rollout: int | None = None,
    coarse: Sequence[Data] = (),
    quantities: Sequence[str] = (),
    trust: Sequence[str] = (),
    allow_changed_code: bool = False,
) -> dict[str, Any]:
    """Evaluate a model, then print, save and return the results with their "folder".

    Args:
        source: A run folder, one of its checkpoints, or an exported file.
        data: Test series or recorded runs, each followed by any secondary streams, or configs to
            simulate. If empty, the model is evaluated on the run's validation samples.
        trained_on: Training data for the baselines. If empty, the run's recording is used.
        out: A new output folder. The default is evaluation-<time> in the run folder.
        draws: Number of draws from the model per sample.
        plot: Also save figures, which requires matplotlib.
        plain: Print progress as plain lines.
        rollout: Steps per rollout of a field surrogate.
        coarse: The output of a cheaper solver for each simulation of `data`, in the same forms.
        quantities: Functions to add to the run's `validation.quantities`.
        trust: Packages that an exported file or another user's run may import.
        allow_changed_code: Only warn if the model is no longer the trained one.

    Raises:
        CheckpointError: There is no complete checkpoint.
        ConfigError: An option or path is invalid.
        DataError: No box produces a sample.
    """
    if draws < 1:
        raise ConfigError(f"--draws must be at least 1, got {draws}.")
    if rollout is not None and rollout < 1:
        raise ConfigError(f"--rollout must be at least 1, got {rollout}.")
    if coarse and not data:
        raise ConfigError(
            "--coarse needs the fine simulation from the same start. Pass it with --on."
        )
    if plot and importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(f"--plot: matplotlib is not installed. Run: {install_command('plot')}")
    is_export = source.is_file()
    from learners.inference.trust import guarding_run

    guarded = nullcontext if is_export else partial(guarding_run, source, trust)
    with guarded():
        trained = load_export(source, trust) if is_export else find_trained_run(source)
    if is_export and not data:
        raise ConfigError(
            f"{source} is an export, which has no validation set. Pass data with --on."
        )
    run = trained.folder
    folder = check_new_path(out or dated_path(run, "evaluation"))
    config, screen = trained.config, Progress(plain=plain)
    with guarded():
        surrogate = trained.surrogate(allow_changed_code=allow_changed_code)
        model, chain = surrogate.model, trained.chain
        for use in config.validation.quantities:
            plugins.load(use, "validation.quantities")
    for use in quantities:
        plugins.load(use, "--quantity")
    ragged.refuse_collating(model, "billow evaluate")
    fields = predicts_fields(model, chain)
    if fields and trained_on:
        raise ConfigError("--trained-on is for the baselines of point-cloud models. Remove it.")
    given = {"--rollout": rollout, "--coarse": coarse, "--quantity": quantities}
    for flag in (flag for flag, value in given.items() if value and not fields):
        raise ConfigError(
            f"{type(model).__name__} is not a field surrogate (it does not predict an array "
            f"'target'), so it takes no {flag}."
        )
    on = ", ".join(map(str, as_paths(data))) or "its validation samples"
    screen.print(f"{trained.checkpoint}: training step {surrogate.about.get('step')}, on {on}")
    if not data and (losses := validation_losses(trained, surrogate)) is not None:
        screen.print(f"validation loss {losses.mean()['total']:.4g} on {losses.count} samples")
    if fields:
        read = partial(read_simulations, chain=chain, trained=config, contract=trained.contract())
        return {"folder": folder} | evaluate_fields(
            trained,
            surrogate,
            read(data, name=TEST) if data else None,
            coarse=[*read(coarse, name=COARSE)] if coarse else [],
            functions=quantities,
            draws=draws,
            folder=folder,
            horizon=rollout,
            plot=plot,
            screen=screen,
        )
    if "onnx" in surrogate.about:
        screen.print("Point-cloud models are scored in PyTorch, with the weights of the ONNX file.")
    if data and not (trained_on or is_export) and sorted((run / "recording").glob("*.zarr")):
        trained_on = [run]
    with screen:
        from learners.evaluation.evaluator import Evaluation

        if data:
            seeds = (config.seed, config.seed + 1)
            samples, again = make_samples(data, trained, screen, seeds=seeds)
        else:
            samples, again = held_out_samples(trained.validated), []
        repeated = trained.warn_of_overlap([one.fingerprint for one in samples], is_test=bool(data))
        training: Sequence[Sample] = ()
        if trained_on:  # validation samples are augmented, so the baselines' data must be too
            (training,) = make_samples(
                trained_on, trained, screen, seeds=[config.seed], augment=not data, name=TRAINING
            )
        if not (data or config.validation.data):  # a recording has the held-out iterations too
            held_out = {sample.iteration for sample in samples}
            training = [sample for sample in training if sample.iteration not in held_out]
        evaluation = Evaluation(
            samples,
            model=model,
            state=surrogate.network,
            normaliser=surrogate.normaliser,
            moments=surrogate.moments,
            draws=draws,
            seed=config.seed,
            again=again,
            training=training,
            replayed=() if training else trained.replay_samples(),
            mirrored=not data and trained.may_reverse_flow,
            mirrors=spectrum_mirrors(build_augmentation(config, trained.stages)),
            columns=cloud_columns(trained.contract(), chain, ModelAttributes(model).cloud),
            doubt=trained.doubt(repeated, is_test=bool(data), has_members=bool(samples[0].member)),
        )
        evaluation.go(
            lambda done: screen.turn(lambda: f"{done} of {len(samples)} samples evaluated")
        )
    screen.print(evaluation.text(brief=True))
    folder.mkdir(parents=True)
    evaluation.write(folder)
    if plot:
        first = find_simulations(as_paths(data), chain, config.source.layout)[0] if data else []
        with guarded():  # it asks the run's producer
            axes = spectrum_axes(chain, first, run, config)
        evaluation.draw(folder, config.name, axes)
    screen.print(f"written: {folder}: {', '.join(sorted(f.name for f in folder.iterdir()))}")
    named = evaluation.named(evaluation.rows)  # programs may also use the keys by position
    boxes = [row | own for row, own in zip(evaluation.rows, named, strict=True)]
    return {"folder": folder, "boxes": boxes, "inversion": evaluation.inversion()}
