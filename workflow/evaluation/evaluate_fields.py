"""`billow evaluate` for field surrogates: on a series, or on the run's validation samples."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from workflow import plugins
from workflow.config.loader import Config
from workflow.driver import resume
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.protocols import Transform
from workflow.stored import fetched
from workflow.training.held_out import HeldOutWindows
from workflow.types import Dropped, Frame, Sample
from workflow.utils.progress import Progress
from workflow.windows import NO_WINDOW, Instant, TimeWindows

METRICS, STAGES = "learners.evaluation.fields", "transforms.fields"  # loaded like plug-ins
HORIZON = 30  # steps of a rollout
FURTHEST = 1000  # steps that a rollout takes at most to reach the next validation sample

Placed = tuple[Sample, Hashable, int]  # with its trajectory, and its position in model steps


def predicts_fields(model: object, chain: Sequence[Transform]) -> bool:
    """Return whether a run is scored by VRMSE rather than by the point-cloud metrics."""
    return hasattr(model, "predict") and _target(model) in chains.output_shapes(chain)


def _target(model: object) -> str:
    return str(getattr(model, "target", "target"))


def evaluate_fields(
    checkpoint: Path,
    config: Config,
    chain: Sequence[Transform],
    frames: Iterable[Frame | Dropped] | None,
    *,
    folder: Path,
    horizon: int | None,
    plot: bool,
    screen: Progress,
) -> None:
    """Print and save the errors on `frames` or, if None, on the checkpoint's validation samples."""
    saved = resume.read(checkpoint)
    model = plugins.build(config.learners.model, "learners.model")
    target, spec = _target(model), config.transforms.normaliser
    step = plugins.load(f"{STAGES}:autoregressive_stage", "evaluate")(chain)
    history = step.history if step and target in step.makes() else 0
    if (windows := chains.time_windows(chain)) is not None:
        windows.load_state(resume.arrays_with_prefix(saved, "windows"))
    whole = [s for s in chain if not isinstance(s, plugins.load(f"{STAGES}:Patch", "evaluate"))]
    names = [r for s in chain if target in s.makes() for r in getattr(s, "records", ())]
    placed: Iterable[Placed]
    if frames is None:
        placed = list(_place(_validation_samples(saved), windows))
        # Patches of different samples show different places.
        horizon = 1 if len(whole) < len(chain) else horizon or _reach(placed)
    else:
        samples = _transform(frames, whole, target, names, seed=config.seed, screen=screen)
        placed = _place(samples, windows)
    normaliser = spec and plugins.build(spec, "transforms.normaliser")
    trained = (model, saved.state, normaliser, saved.moments)
    options = {"seed": config.seed, "target": target}
    first = next(placed := iter(placed))
    placed = itertools.chain([first], placed)
    by_loss = plugins.load(f"{METRICS}:LossEvaluation", "evaluate")(*trained, **options)
    if by_loss.is_needed(first[0].arrays):
        _evaluate_losses(by_loss, placed, folder, screen)
        return
    del by_loss  # and its copy of the network
    predict = plugins.load(f"{METRICS}:make_predictor", "evaluate")(*trained, **options)
    evaluation = plugins.load(f"{METRICS}:FieldEvaluation", "evaluate")(
        predict, target=target, history=history, horizon=horizon or HORIZON
    )
    with screen:
        for sample, trajectory, position in placed:
            evaluation.add(sample.arrays, trajectory, position)
            screen.turn(f"evaluating iteration {sample.iteration}".format)
    results = evaluation.results(names)
    screen.say(evaluation.text(results))
    if windows and not history:
        screen.say("No persistence or rollout: a stage after NextStep may have changed the target.")
    elif history and not results["rollout"]:
        screen.say("No rollout: no later sample is within reach. See --on and --rollout.")
    folder.mkdir(parents=True)
    evaluation.write(folder, results)
    if plot:
        evaluation.draw(folder, results)
    screen.say(f"written: {', '.join(str(file) for file in sorted(folder.iterdir()))}")


def _evaluate_losses(
    evaluation: Any, placed: Iterable[Placed], folder: Path, screen: Progress
) -> None:
    with screen:
        for sample, _, _ in placed:
            evaluation.add(sample.arrays)
            screen.turn(f"evaluating iteration {sample.iteration}".format)
    folder.mkdir(parents=True)
    screen.say(evaluation.write(folder))
    screen.say("No VRMSE, rollout or plot: the output has another shape than the target.")
    screen.say(f"written: {folder / 'losses.json'}")


def _validation_samples(saved: resume.LoadedCheckpoint) -> list[Sample]:
    held_out = HeldOutWindows(windows=1, keep=1, normaliser=None)
    held_out.load_state(resume.arrays_with_prefix(saved, "held_out"))
    if not len(held_out):
        raise DataError(f"{saved.path} has no validation samples. Pass data with --on.")
    return [replace(sample, arrays=fetched(sample.arrays)) for sample in held_out.samples()]


def _transform(
    frames: Iterable[Frame | Dropped],
    chain: Sequence[Any],
    target: str,
    names: list[str],
    *,
    seed: int,
    screen: Progress,
) -> Iterator[Sample]:
    """Yield the samples of the frames, and put the labels of the target's channels in `names`."""
    windows = chains.time_windows(chain)
    period = windows.period if windows else None
    maker = next(stage for stage in chain if target in stage.makes())
    count, dropped = 0, Counter[str]()
    for frame in frames:
        made: Sample | Frame | Dropped = frame
        if isinstance(frame, Frame):
            # Under another name, the data cannot continue the run's own windows.
            made = chains.run(chain, replace(frame, stream=f"test/{frame.stream}"), seed=seed)
        if windows and period and not period.matches(windows.period):
            raise DataError(
                f"The model was trained on outputs {period.iteration} iterations apart, but those "
                "of the data are closer. Write the data with the same output period."
            )
        if isinstance(made, Dropped):
            dropped[made.reason] += 1
        elif isinstance(made, Sample) and isinstance(frame, Frame):
            labelled = not count and hasattr(maker, "channel_names")
            if labelled and set(maker.needs()) <= set(chains.required_records(chain)):
                names[:] = maker.channel_names(frame)
            count += 1
            yield made
    if not count:
        spacing = f" every {period.iteration} iterations" if period else ""
        raise DataError(
            f"No box produced a sample. The run needs {', '.join(chains.required_records(chain))}"
            f"{spacing}." + "".join(f" Most were dropped: {r}." for r, _ in dropped.most_common(1))
        )
    for reason, boxes in dropped.most_common(3):
        if not reason.startswith(NO_WINDOW):
            screen.say(f"{boxes} boxes dropped: {reason}")


def _place(samples: Iterable[Sample], windows: TimeWindows | None) -> Iterator[Placed]:
    """Number the samples of each member and box. An irregular interval starts a new trajectory."""
    latest: dict[Hashable, tuple[Instant, int, int]] = {}  # time, first iteration, output
    stride = windows.stride if windows else 1
    for sample in samples:
        box, member = sample.box, sample.member
        key = member.index if member else sample.stream, box.index, box.extent
        now = Instant(sample.iteration, sample.time_s)
        first, output = (0, member.step) if member else (sample.iteration, 0)
        if not member and key in latest and windows and windows.period:
            before, start, position = latest[key]
            if outputs := now.since(before).multiple_of(windows.period):
                first, output = start, position + outputs
        latest[key] = now, first, output
        yield sample, (key, first, output % stride), output // stride


def _reach(placed: Iterable[Placed]) -> int:
    """Return a horizon that lets rollouts reach the next of the sparse validation samples."""
    positions: dict[Hashable, list[int]] = {}
    for _, trajectory, position in placed:
        positions.setdefault(trajectory, []).append(position)
    gap = min(
        (b - a for some in positions.values() for a, b in itertools.pairwise(some)), default=0
    )
    return min(max(HORIZON, gap + 1), FURTHEST)
