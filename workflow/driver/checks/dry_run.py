"""Pass one sample through the transforms and a learner, for `billow check` and `billow doctor`."""

from __future__ import annotations

import copy
import itertools
import math
import os
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.model_abilities import wants_context
from workflow.data.abilities.patches import RIM
from workflow.data.abilities.source_abilities import EstimatesSize, ListsOutputs, discard_iterations
from workflow.data.abilities.transform_abilities import supports
from workflow.data.arrays import stored
from workflow.data.arrays.digests import digest_of_weights
from workflow.data.protocols import SELF_CHECK, Producer
from workflow.data.recipes import RawSamples
from workflow.data.types import Array, Batch, Box, Dropped, Frame, Hosting, Sample, Update
from workflow.driver.checkpoints.best_checkpoint import unknown_criterion
from workflow.driver.checks.whole_grid import trial_step
from workflow.driver.planning.adapters import learner_options
from workflow.driver.planning.plan import Plan
from workflow.driver.stages import describe_split
from workflow.errors import ChangedCode, ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.actors.cursor import transferred_bytes
from workflow.ingest.ensemble.design import Design
from workflow.ingest.local.offline import Selection, read_iterations
from workflow.ingest.local.pipeline import Pipeline
from workflow.monitor.loggers.processes import check_loggers
from workflow.state.checkpoint import inference_weights
from workflow.streams.generator import is_generator
from workflow.streams.memory import MemoryStream
from workflow.system.tracebacks import describe_error
from workflow.training.validation import fixed_set
from workflow.training.validation.scoring import Normalisation

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
GLOBAL_DRAWS = "draw random numbers only from the global generators of torch, NumPy or random"
ITERATIONS = 8  # tried beyond the chain's history
MAX_BOXES = 8  # read from each of them
BATCH_SIZE = 2  # unless batches have fewer; the fewest that batch normalisation accepts
MAX_SOLVER_BYTES = 2**28  # iteration size times solver steps until the first sample
MAX_RANDOM_VALUES = 2**16  # in a random sample; larger models may be too slow for a CPU


class WarmsUp(Protocol):
    @property
    def first_step(self) -> int:
        """The step of a solver's first output."""


SOLVER: tuple[Callable[..., object], ...] = (WarmsUp, ListsOutputs, EstimatesSize)


@dataclass
class Sizes:
    """What a dry run measured. `arrays` is None if it found no sample."""

    arrays: Mapping[str, int] | None = None  # bytes of each array of a sample
    shapes: Mapping[str, tuple[int, ...]] | None = None  # of these arrays
    read_bytes: int = 0  # of one box
    sampled_bytes: int = 0  # of one sample in a batch, if the plan has a sampler
    gradient_bytes: int = 0
    state_bytes: int = 0  # weights and optimizer


def dry_run(plan: Plan, sizes: Sizes | None = None) -> str:
    """Try a transform, gradient, optimizer step and validation; return a line about the outcome.

    `sizes` receives the measurements for a memory estimate.

    Raises:
        ConfigError: One of them fails. The message quotes the user's line.
    """
    check_loggers(plan.config)
    fixed_set.check_paths(plan.config)
    sizes = sizes or Sizes()
    sample, obstacle = find_sample(plan, sizes)
    if sample is None:
        return f"dry run skipped: {obstacle}."
    scope = "" if obstacle else "transforms, "
    note = f" with random values, because {obstacle}" if obstacle else ""
    with _hidden_gpus():
        learner, batch = _train(plan, sample, sizes)
        split = f" {describe_split(plan, batch)}" if plan.config.learners.stages else ""
        tried = _shapes(sample.arrays)
        if plan.cuts_domain:
            tried = _shapes({name: a[0] for name, a in batch.arrays.items() if name != RIM})
            tried += f"; a prediction on {_predict_whole_grid(plan, learner, sample)} cells"
    return f"dry run passed: {scope}gradient, step and validation on {tried}{note}.{split}"


def _shapes(arrays: Mapping[str, Array]) -> str:
    return ", ".join(f"{name} {array.shape}" for name, array in without_context(arrays).items())


def _predict_whole_grid(plan: Plan, learner: Any, sample: Sample) -> tuple[int, ...]:
    """Return the grid on which a model of patches has passed."""
    windows = chains.time_windows(plan.chain)
    step, grid = trial_step(sample.arrays, windows.history if windows else 0)
    with _stage(f"the prediction of {grid} cells, which a model of patches must accept"):
        normalisation = Normalisation(plan.normaliser, _moments(plan, sample))
        learner.predict(normalisation.gather([step], history=0))
    return grid


def find_sample(plan: Plan, sizes: Sizes) -> tuple[Sample | None, str]:
    """Return a sample of the source, or else a random one or None together with the reason."""
    plan = _without_warm_up(plan)
    sample = _obstacle(plan) or _first_sample(plan, sizes)
    return (_random_sample(plan), sample) if isinstance(sample, str) else (sample, "")


def step_on_gpu(plan: Plan, sample: Sample) -> str:
    """Train on a whole micro-batch of copies of a sample, with this process's GPU."""
    _, batch = _train(plan, sample, Sizes(), on_gpu=True)
    return f"gradient, step and validation with a batch of {len(batch.sample_keys)}"


def _known_shapes(plan: Plan) -> dict[str, Any]:
    """Return the shapes of a sample, or {} if any depends on the data."""
    shapes = chains.output_shapes(plan.chain)
    return {} if any(shape is None or None in shape for shape in shapes.values()) else shapes


def _random_sample(plan: Plan) -> Sample | None:
    shapes, rng = _known_shapes(plan), np.random.default_rng(0)
    values = sum(map(math.prod, shapes.values()))
    if not 0 < values <= MAX_RANDOM_VALUES or chains.is_ragged(plan.chain):
        return None
    if wants_context(plan.model):  # its parameters cannot be guessed
        return None
    arrays = {name: rng.random(shape, dtype=np.float32) for name, shape in shapes.items()}
    box = Box(index=0, offset=(0,), extent=(1,))
    return Sample(stream="random", iteration=0, time_s=0.0, box=box, arrays=arrays)


def _without_warm_up(plan: Plan) -> Plan:
    """Make a built-in solver write from its first step, if only real frames can test the chain."""
    producer: Any = plan.producer
    built_in = all(type(stage).__module__.startswith("transforms.") for stage in plan.chain)
    if not _is_solver(producer) or (built_in and _known_shapes(plan)):
        return plan
    try:
        return replace(plan, producer=replace(producer, first_step=1, period=1))
    except ConfigError, TypeError:  # its other settings rule this out
        return plan


def _is_solver(producer: Any) -> bool:
    return all(supports(producer, ability) for ability in SOLVER)


@contextmanager
def _stage(name: str) -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except Exception as e:  # users' code can raise anything
        raise ConfigError(f"The dry run failed in {name}: {describe_error(e)}") from e


@contextmanager
def _hidden_gpus() -> Iterator[None]:
    """Hide the GPUs, which torch's autograd and optimizers query even for CPU tensors."""
    before = os.environ.get(VISIBLE_GPUS)
    os.environ[VISIBLE_GPUS] = ""
    try:
        yield
    finally:
        del os.environ[VISIBLE_GPUS]
        if before is not None:
            os.environ[VISIBLE_GPUS] = before


def _obstacle(plan: Plan) -> str:
    """Return why no sample can be had quickly and without side effects, or ""."""
    source = plan.config.source
    producer: Any = plan.producer
    is_joined = source.secondary_streams and producer is not None
    if is_joined or (source.ensemble and not is_generator(source.producer)):
        return "a sample needs several streams or ensemble members"
    if producer is None:
        return "" if plan.records else "the source is live, and reading would consume its data"
    if _is_solver(producer) and len(producer.outputs):
        *_, steps = itertools.islice(producer.outputs, 1 + chains.history_length(plan.chain))
        if producer.iteration_bytes() * (1 + steps) > MAX_SOLVER_BYTES:
            return "the simulation takes too long to produce a sample"
    return ""


def _iterations(plan: Plan) -> Generator[Sequence[Frame | Dropped]]:
    """Return the frames of each iteration, as a run's transforms would receive them."""
    draw = chains.draw_ranges(plan.chain, seed=plan.config.seed)
    boxes = min(MAX_BOXES, plan.boxes_read or MAX_BOXES) if plan.cuts_domain else MAX_BOXES
    selection = Selection(plan.chain, plan.config.source.tiles, max_boxes=boxes, draw=draw)
    if plan.producer is None:
        return _recorded(plan, selection)
    return _produced(plan, plan.producer, selection)


def _recorded(plan: Plan, selection: Selection) -> Generator[Sequence[Frame | Dropped]]:
    source = plan.config.source
    assert source.contact is not None
    iterations = read_iterations(
        [Path(source.contact), *(Path(s.contact) for s in source.secondary_streams.values())],
        selection,
        name=source.name,
        layout=source.layout,
        engine=source.stream.engine,
    )
    with closing(iterations), suppress(DataError):  # a run skips unreadable iterations
        for iteration in iterations:
            if iteration is not None:
                yield iteration.frames


def _produced(
    plan: Plan, producer: Producer, selection: Selection
) -> Generator[Sequence[Frame | Dropped]]:
    config = plan.config
    seed = Design(config).member(0).seed if config.source.ensemble else config.seed
    iterations = producer.iterations(seed, hosting=Hosting.INLINE)
    try:
        for i, frames in enumerate(iterations):
            if i == 0 and plan.records is None:  # a generator's first output reveals them
                chains.check(plan.chain, producer.offers())
            stream = MemoryStream(name=plan.config.source.name, series=producer.series())
            stream.put(frames)
            arrival = stream.reader().poll()
            if arrival is not None:
                yield selection.copy(arrival).frames
    finally:
        discard_iterations(iterations)


def _first_sample(plan: Plan, sizes: Sizes) -> Sample | str:
    """Return a sample, or why there is none. Later frames may still yield samples in a run."""
    chain, reason, kind = plan.chain, "no readable frames", ""
    pipeline = Pipeline(chain, seed=plan.config.seed, stores=plan.cuts_domain)
    dropped: Frame | None = None
    windows = pipeline.windows
    span = max(0, windows.length - 2) * windows.stride if windows else 0
    with _stage("the source"), closing(_iterations(plan)) as iterations:
        for frames in itertools.islice(
            iterations, ITERATIONS + chains.history_length(chain) + span
        ):
            for frame in frames:
                with _stage("the transforms"):
                    outcome = pipeline.sample(frame)
                if isinstance(outcome, Sample):
                    sizes.read_bytes = transferred_bytes([frame])
                    return outcome
                reason, kind = f"{outcome.by}: {outcome.reason}", outcome.kind
                if isinstance(frame, Frame) and kind == "error":
                    dropped = frame
        if dropped is not None:
            _raise_cause(plan, dropped)
    if kind == "misdeclared":
        stage = "the transforms" if isinstance(frame, Frame) else "the source"
        raise ConfigError(f"The dry run failed in {stage}: {reason}.")
    return f"the first outputs gave no sample ({reason})"


def _raise_cause(plan: Plan, frame: Frame | Dropped) -> None:
    """Repeat the transforms without the handler that turns errors into dropped frames."""
    with _stage("the transforms"):
        for stage in copy.deepcopy(plan.chain):
            if isinstance(frame, Frame):
                try:
                    frame = stage.apply(frame, chains.frame_rng(plan.config.seed, frame.key))
                except DataError:  # a fault of this frame, not of the code
                    return


def _moments(plan: Plan, sample: Sample) -> Mapping[str, Array]:
    normaliser = plan.normaliser
    if normaliser is None:
        return {}
    return normaliser.merge({}, chains.measure(plan.chain, normaliser, sample))


def _normalised(plan: Plan, sample: Sample, count: int) -> Mapping[str, Array]:
    arrays = {name: stored.stack([array] * count) for name, array in sample.arrays.items()}
    if chains.is_ragged(plan.chain):
        arrays = ragged.join([sample.arrays] * count)
    with _stage("the normaliser"):
        moments = _moments(plan, sample)
        if plan.sampler is None:
            return RawSamples(arrays, plan.normaliser, moments).gather()
    with _stage("the sampling of a batch"):
        sampler = copy.deepcopy(plan.sampler)  # its caches must not travel with the plan
        return sampler(arrays, moments, np.random.default_rng(plan.config.seed))


def _check_criterion(plan: Plan, losses: Any) -> None:
    """Refuse a misspelt criterion, if the terms of this validation are all that it can name."""
    criterion = plan.config.validation.criterion
    windows = chains.time_windows(plan.chain)
    is_typical = windows is None or windows.validation_length == windows.length
    if criterion and is_typical and not plan.config.callbacks:
        terms = losses["losses"]["check"]
        if criterion not in terms:
            raise unknown_criterion(criterion, terms)


def _check_reloading(plan: Plan, learner: Any) -> None:
    """Refuse a network that would fail its self-check when it is built again from its weights."""
    from learners.inference.self_check import verify_weights

    facts = {**learner.self_check(), "seed": plan.config.seed}
    try:
        verify_weights(plan.model, inference_weights(learner.state()), facts, "learners.model")
    except ChangedCode:
        raise ConfigError(
            "learners.model computes something else each time that it is built, so its weights "
            f"could not be loaded. Keep its constants in buffers, or {GLOBAL_DRAWS}."
        ) from None


def _gradient(learner: Any, batch: Batch) -> Any:
    with learner.trying(batch) if hasattr(learner, "trying") else nullcontext():
        return learner.gradient(batch)[1].values


def _passes(plan: Plan) -> tuple[int, int]:
    """Return the fewest and the most forward passes that a copy of the weights gets in a step."""
    config = plan.config
    if config.reducer.votes or config.reducer.sends == "weights":
        return 0, 1
    share = config.parts / config.learners.count if plan.recomputes else 1
    return math.floor(share), math.ceil(share)


def _train(plan: Plan, sample: Sample, sizes: Sizes, *, on_gpu: bool = False) -> tuple[Any, Batch]:
    batch_size = plan.config.replay.batch_size
    count = batch_size if on_gpu else min(BATCH_SIZE, batch_size)
    arrays = _normalised(plan, sample, count)
    options = learner_options(plan.config, plan.learner)
    if not on_gpu and "device" in (plugins.parameters_of(plan.learner) or ()):
        options["device"] = "cpu"
    batch = Batch(
        step=0, part=0, arrays=arrays, sample_keys=(sample.key,) * count, from_now=count, seed=0
    )
    common = {"name": "check", "seed": plan.config.seed, "attack": None, "threads": 1}
    build = partial(plan.learner, model=plan.model, optimizer=plan.optimizer, **common, **options)
    has_peers = plan.config.learners.count > 1 and not on_gpu
    with _stage("the gradient"):
        learner = build()
        values = _gradient(learner, batch)
        again = _gradient(learner, batch)
        if has_peers and hasattr(learner, "require_equal_writes"):
            learner.require_equal_writes(batch, _passes(plan))
    if not (on_gpu or np.array_equal(values, again, equal_nan=True)):
        raise ConfigError(
            "learners.model gave two different gradients for one batch, so it cannot be resumed "
            f"or voted on. Keep state in buffers, and {GLOBAL_DRAWS}."
        )
    with _stage("the optimizer step"):
        values = np.nan_to_num(values, posinf=0, neginf=0)  # identical samples can cause NaN
        update = Update(step=0, values=values, heard=(), missing=(), suspects={}, reason="")
        learner.apply(update)
        state = learner.state()
        if has_peers:
            learner = build()
            _gradient(learner, batch)
            learner.apply(update)
    if has_peers and digest_of_weights(learner.state()) != digest_of_weights(state):
        raise ConfigError(
            "Two learners have different weights after the same update. In learners.optimizer "
            f"and in the network's constructor, {GLOBAL_DRAWS}."
        )
    with _stage("validation"):
        losses = learner.evaluate_windows({"check": arrays}, state)
    _check_criterion(plan, losses)
    if not on_gpu and hasattr(learner, SELF_CHECK):
        _check_reloading(plan, learner)
    sizes.arrays = {name: array.nbytes for name, array in sample.arrays.items()}
    sizes.shapes = {name: array.shape for name, array in sample.arrays.items()}
    if plan.sampler is not None:
        sizes.sampled_bytes = sum(array.nbytes for array in arrays.values()) // count
    sizes.gradient_bytes = values.nbytes
    sizes.state_bytes = sum(array.nbytes for array in state.values())
    return learner, batch
