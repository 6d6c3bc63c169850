"""The actor that owns some boxes: their transforms, their recurrent state and a model."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from transforms.fields import Parameters
from workflow.commands.inference.changes import Change, ChangeCodec
from workflow.commands.inference.memory_states import MemoryStates
from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.model_abilities import given_fields
from workflow.data.arrays import scratch, stored
from workflow.data.protocols import Transform
from workflow.data.types import Array, DropKind, Dropped, Frame, Sample
from workflow.data.windows import Instant, OutputPeriod, TimeWindows
from workflow.data.windows.steps import TARGET
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.trained_chain import _records, applicable_stages, for_trained_model
from workflow.streams.sst.tuning import keep_freed_memory

INVALID = "it has invalid cells or outliers, and the model was trained without any"


@dataclass(frozen=True)
class FrameChanges:
    """What an actor receives for one box.

    Attributes:
        header: The frame without its arrays.
        changes: How each array differs from the last one that the actor received for the box.
    """

    header: Frame
    changes: Mapping[str, Change]


@dataclass(kw_only=True)
class BoxResult:
    """What an actor returns for one box. Arrays are in physical units.

    Attributes:
        predictions: The model's output for this iteration, by array name.
        truth: The observed target, if the actor is to return it.
        forecasts: Its output for `forecast_iteration`, the next one.
        anomaly: The box's anomaly score, made from `error` and `novelty`; see
            docs/development/formats.md.
        vortex_score: That of the predicted clouds; see `workflow.scoring.scores.vortex_score`.
        latent: The latent vector of its cloud.
        member: The index of its ensemble member.
        reason: Why the box has no prediction, or "". `kind` is as in `Dropped`.
        skipped_blocks: Residual blocks that were not computed.
        state_bytes: Size of the earlier outputs that the model used without a transfer.
    """

    predictions: Mapping[str, Array] = field(default_factory=dict)
    forecasts: Mapping[str, Array] = field(default_factory=dict)
    truth: Array | None = None
    forecast_iteration: int | None = None
    anomaly: float | None = None
    error: float | None = None
    novelty: float | None = None
    vortex_score: float | None = None
    latent: Array | None = None
    member: int | None = None
    reason: str = ""
    kind: DropKind = "defect"
    skipped_blocks: int = 0
    state_bytes: int = 0

    def has_output(self) -> bool:
        """Return whether the box has any array or score."""
        return bool(self.predictions or self.forecasts) or self.anomaly is not None


@dataclass(frozen=True)
class _Forecast:
    """The model's output for a future sample, which becomes that sample's prediction."""

    skip_every: int
    sample: Sample
    outputs: dict[str, Array]

    def applies_to(self, sample: Sample, skip_every: int) -> bool:
        """Return whether the model would receive the same inputs and skip the same blocks."""
        known = self.sample.arrays
        inputs = without_context({**sample.arrays, **known}).keys() - self.outputs.keys()
        return skip_every == self.skip_every and all(
            _same(sample.arrays.get(name, ()), known.get(name, ())) for name in inputs
        )


@dataclass
class _BoxState:
    pipeline: Pipeline
    memories: MemoryStates
    outputs: OutputPeriod = field(default_factory=OutputPeriod)
    codec: ChangeCodec = field(default_factory=ChangeCodec)
    forecast: _Forecast | None = None
    has_had_sample: bool = False


class InferenceActor:
    """Computes each box separately, so that results do not depend on the number of actors.

    Args:
        returns_truth: Whether results have the observed target.
        model: Arguments of the predictor.
    """

    def __init__(self, *, returns_truth: bool = False, **model: Any) -> None:
        from learners.inference.predictor import Predictor

        self._returns_truth = returns_truth
        keep_freed_memory()  # page faults for each prediction's tensors are expensive
        self._predictor = Predictor(**model, recurrent=True)
        about = self._predictor.about
        stages: Sequence[Any] = self._predictor.chain()
        if self._predictor.memory:  # its state replaces the earlier frames
            stages = [replace(s, history=1) if chains.time_windows([s]) else s for s in stages]
        self._seed = int(about.get("seed", 0))
        contract = self._predictor.contract
        self._pipeline = Pipeline(for_trained_model(stages), seed=self._seed, contract=contract)
        if windows := self._pipeline.windows:
            windows.growth = None  # a simulation that blows up is to be scored as an anomaly
        self._boxes: dict[int, _BoxState] = {}

    def load(self, path: Path) -> None:
        """Switch to other weights of the same run. The state is unnormalised and stays valid."""
        self._predictor.load(path)
        for state in self._boxes.values():
            state.forecast = None

    def process(self, messages: Sequence[FrameChanges], skip_every: int | None) -> list[BoxResult]:
        """Update the state of each box and, unless `skip_every` is None, apply the model."""
        results = []
        for message in messages:
            index = message.header.box.index
            if index not in self._boxes:
                pipeline = self._pipeline.with_seed(self._seed)
                self._boxes[index] = _BoxState(pipeline, MemoryStates())
            state = self._boxes[index]
            frame = replace(message.header, arrays=state.codec.decode(message.changes))
            results.append(self._process(state, frame, skip_every))
        return results

    def _process(self, state: _BoxState, frame: Frame, skip_every: int | None) -> BoxResult:
        stages = state.pipeline.stages(frame)
        chain = applicable_stages(stages, frame)
        state.outputs = state.outputs.after(Instant(frame.iteration, frame.time_s))
        made = prepared = chains.prepare_stored(chain, frame, seed=self._seed)
        if isinstance(prepared, Frame):
            made = chains.finish(chain, prepared, seed=self._seed)
            windows = chains.time_windows(chain)
            if windows and windows.other_step:
                raise DataError(windows.step_mismatch())
            state.memories.stride = windows.stride if windows else 1
        memory = self._predictor.memory
        if memory and isinstance(made, Sample) and TARGET in made.arrays:
            made = state.memories.with_state(made, memory, advance=True)
        if skip_every is None:
            return BoxResult()
        state.has_had_sample |= isinstance(made, Sample)
        if isinstance(made, Dropped) and made.kind == "land" and state.has_had_sample:
            return BoxResult(anomaly=math.inf, reason=made.reason)
        invalid = self._invalid(made, frame if isinstance(prepared, Dropped) else prepared)
        if invalid:
            return BoxResult(anomaly=math.inf, reason=invalid)

        result = BoxResult()
        if isinstance(made, Dropped):
            result = BoxResult(reason=made.reason, kind=made.kind)
        elif isinstance(made, Sample):
            result = self._score(state, made, skip_every)
            result.state_bytes = state.memories.size_bytes or _state_bytes(chain, made)
            if not result.has_output():
                missing = chains.missing_records(stages, _records(frame))
                result.reason = f"the source lacks {', '.join(missing)}"
        future = self._next_sample(state, prepared, chain) if isinstance(prepared, Frame) else None
        if future is not None:
            result.forecasts = outputs = self._predict(state, future, skip_every)
            state.forecast = _Forecast(skip_every, future, outputs)
            if outputs:
                result.forecast_iteration = future.iteration
            if not self._predictor.is_sound(future.arrays, outputs):
                result.anomaly = math.inf
        if result.has_output():
            result.member = frame.member.index if frame.member else None
            result.skipped_blocks = len(self._predictor.skipped(skip_every))
        return result

    def _score(self, state: _BoxState, sample: Sample, skip_every: int) -> BoxResult:
        """Predict a sample, and compare the output with what was observed."""
        outputs = self._predict(state, sample, skip_every)
        sound = self._predictor.is_sound(sample.arrays, outputs)
        scores = self._predictor.scores(sample.arrays, outputs)
        return BoxResult(
            predictions=outputs,
            truth=sample.arrays.get(TARGET) if self._returns_truth else None,
            anomaly=scores.get("anomaly") if sound else math.inf,
            error=scores.get("error"),
            novelty=scores.get("novelty"),
            vortex_score=self._predictor.vortex_score(outputs),
            latent=self._predictor.latent(sample.arrays, outputs),
        )

    def _invalid(self, made: Sample | Frame | Dropped, given: Sample | Frame) -> str:
        """Return why a box's data is not finite, or has cells that the model cannot mask, or ""."""
        if isinstance(made, Dropped) and made.kind == "non_finite":
            return made.reason
        if self._predictor.masks:
            return ""
        arrays = given.arrays if isinstance(made, Dropped) else made.arrays
        if not any(map(stored.count_non_finite, arrays.values())):
            return ""
        return made.reason if isinstance(made, Dropped) else INVALID

    def _predict(self, state: _BoxState, sample: Sample, skip_every: int) -> dict[str, Array]:
        """Apply the model, unless the previous forecast was made from the same inputs."""
        if state.forecast and state.forecast.applies_to(sample, skip_every):
            return state.forecast.outputs
        seed = int(chains.frame_rng(self._seed, sample.key, before="draws").integers(2**62))
        return dict(self._predictor.predict(sample.arrays, skip_every=skip_every, seed=seed))

    def _next_sample(
        self, state: _BoxState, frame: Frame, chain: Sequence[Transform]
    ) -> Sample | None:
        """Return the inputs of the next output's sample, if the outputs so far determine them."""
        windows = chains.time_windows(chain)
        if not windows or frame.member or _needs_the_future(chain, windows):
            return None
        period = windows.step.following(state.outputs.interval)
        if not period:
            return None
        future = replace(
            frame, iteration=frame.iteration + period.iteration, time_s=frame.time_s + period.time_s
        )
        trial = copy.deepcopy(chain, {id(windows): windows.snapshot()})  # shares their frames
        made = chains.finish(trial, future, seed=self._seed)
        if self._predictor.memory and isinstance(made, Sample):
            made = state.memories.with_state(made, self._predictor.memory, advance=False)
        if isinstance(made, Dropped):
            return None
        return replace(made, arrays={n: a for n, a in made.arrays.items() if n != "target"})


def _needs_the_future(chain: Sequence[Transform], windows: TimeWindows) -> bool:
    """Return whether a sample's inputs may include data from the time of its target."""
    at = next(i for i, stage in enumerate(chain) if chains.time_windows([stage]))
    others = [s for i, s in enumerate(chain) if i != at and not isinstance(s, Parameters)]
    extra = {name for stage in others for name in stage.makes()} - set(chain[at].needs())
    later = {record for stage in chain[at + 1 :] for record in stage.needs()}
    source = windows.description
    forcing = set(given_fields(chain[at]))
    if forcing and not source.components:  # an earlier release did not record what varies
        return True
    for settings in (vars(stage) for stage in chain if isinstance(stage, Parameters)):
        if settings["time"] and windows.step.tolerance is None:
            return True
        forcing.update(source.varying if settings["names"] is None else settings["names"])
    return bool(extra or later - set(chain[at].makes()) or forcing.intersection(source.varying))


def _same(first: Any, second: Any) -> bool:
    """Like `np.array_equal` with `equal_nan`, which is ten times slower."""
    if np.shape(first) != np.shape(second):
        return False
    if stored.is_stored(first) and stored.is_stored(second) and first.starts == second.starts:
        pairs = zip(first.pieces, second.pieces, strict=True)
        return all(a.id == b.id or _same(*stored.fetch([a, b]).values()) for a, b in pairs)
    return not scratch.count(_differs, np.asarray(first), np.asarray(second))


def _differs(first: Array, second: Array) -> Array:
    unequal = np.asarray(first != second)
    return unequal & ~(np.isnan(first) & np.isnan(second)) if unequal.any() else unequal


def _state_bytes(chain: Sequence[Transform], sample: Sample) -> int:
    total = 0
    for stage in chain:
        sizes = [sample.arrays[name].nbytes for name in stage.makes()]
        if windows := chains.time_windows([stage]):
            total += min(sizes, default=0) * windows.history
        elif earlier := chains.history_length([stage]):
            total += sum(sizes) * earlier // (earlier + 1)
    return total
