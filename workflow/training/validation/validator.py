"""Periodic validation: the learners share the held-out windows between them.

Validation does not affect the weights, and its duration is recorded. Each pass journals the loss by
window and the backward transfer. summary.json contains the forgetting matrix.
"""

from __future__ import annotations

import logging
import math
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from workflow.config.schema import ValidationConfig
from workflow.data.abilities.model_abilities import (
    DividesWindows,
    ModelAttributes,
    PredictingLearner,
    supports,
)
from workflow.data.abilities.ragged import collates
from workflow.data.abilities.transform_abilities import HasScale
from workflow.data.protocols import Normaliser
from workflow.data.recipes import Deferred
from workflow.data.types import Array, Sample
from workflow.data.windows.steps import TARGET
from workflow.errors import PayloadLost
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.runtime.executor import (
    RESULT_TIMEOUT_S,
    ActorFuture,
    ActorHandle,
    Executor,
    gather_results,
)
from workflow.scoring.doubts import Doubt, doubt_of_samples
from workflow.scoring.fingerprints import OF_ARRAYS, TRAINED, TrainedFrames, overlap_warning
from workflow.scoring.model_verdict import Verdict
from workflow.scoring.score_units import EVALUATION_SAMPLES
from workflow.state.forgetting import ForgettingMatrix
from workflow.state.journal import Journal
from workflow.system.prefixes import under
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.validation import work_budget
from workflow.training.validation.baselines import BaselineMonitor
from workflow.training.validation.comparisons import Comparison
from workflow.training.validation.held_out import HeldOutWindows, rotate
from workflow.training.validation.last_outputs import LastOutputs
from workflow.training.validation.new_outputs import (
    MOST_BOXES,
    NewOutputRequest,
    NewOutputs,
    samples_of,
)
from workflow.training.validation.optional import FailureLog, OptionalRequest
from workflow.training.validation.previews import FieldPreview, Pictures, Previews
from workflow.training.validation.rollout_monitor import RolloutMonitor
from workflow.training.validation.rollouts import RolloutResult
from workflow.training.validation.scoring import (
    LossRequest,
    Normalisation,
    Terms,
    WindowLosses,
)
from workflow.training.validation.whole_outputs import WholeOutputs

EVALUATE = "evaluate_windows"  # the learner method that takes a `LossRequest`
# Ray sends an argument up to this size with its call. Storing it would double the driver's work.
INLINE_BYTES = 100_000
UNIT_MOMENTS = "units/"  # prefix in the state
DRIFT = 0.1  # see `ScoreScale.drift`; losses in units that differ by more are not comparable
PICTURES, BASELINES = "The pictures and rollouts", "The comparison with the baselines"

log = logging.getLogger(__name__)


class BestWeights(NamedTuple):
    """Those of the best checkpoint, with their statistics."""

    step: int
    state: Mapping[str, Array]
    moments: Mapping[str, Array]


class Validator:
    """Holds a run's validation windows and tracks the loss on them.

    Args:
        config: The section `validation`.
        learner: The learner class, whose optional methods determine previews and baselines.
        normaliser: That of the run.
        journal: Receives the results.
        model: The model plug-in.
        fields: See `workflow.training.validation.previews.predicted_fields`.
        history: The number of input frames of a time window.
        frames: The same if they are earlier states of the target, or else 0.
        converts: Whether to take the loss on the scale of the validation samples.
        batch_size: That of training.
        cut: Gives a held-out sample the size of a training sample.
        cuts_domain: Whether `cut` makes patches for a model of the whole domain.

    Attributes:
        windows: The validation samples.
        last: Those that are later than all training samples.
        baselines: Compares the model with its baselines.
        rollouts: Judges the rollouts of a next-step model.
        new_outputs: Scores outputs before they are trained on.
        judged_step: That of the weights which the final verdict is on.
        remedy: The likely one, if the final model loses.
        spans: The times of the source's simulations.
        matrix: The loss on each window after each pass.
        trained: Recognises the training samples.
        busy_s: Learner time spent on the passes.
        has_scale: Whether the losses so far were on the scale of the validation samples.
        last_as_trained: The final losses in the units of training.
    """

    def __init__(
        self,
        config: ValidationConfig,
        learner: object,
        *,
        normaliser: Normaliser | None,
        journal: Journal,
        model: object = None,
        fields: Mapping[str, Sequence[str]] | None = None,
        history: int = 0,
        frames: int = 0,
        converts: bool = True,
        batch_size: int = EVALUATION_SAMPLES,
        cut: Callable[[Sample], Sample] | None = None,
        cuts_domain: bool = False,
    ) -> None:
        self._config = config
        self._journal = journal
        self._normaliser = normaliser
        self._cut = cut or (lambda sample: sample)
        self._rolls_out = frames > 0 and TARGET in (fields or ())
        ragged = collates(model)

        def make_windows(count: int) -> HeldOutWindows:
            whole = WholeOutputs(lambda: self.rollouts.spacing())
            return HeldOutWindows(
                windows=count,
                keep=config.max_samples,
                normaliser=normaliser,
                ragged=ragged,
                history=history,
                model=model,
                converts=converts,
                batch_size=batch_size,
                gathered=EVALUATION_SAMPLES if supports(learner, DividesWindows) else batch_size,
                cut=cut,
                whole=whole if cuts_domain and self._rolls_out else None,
            )

        self.windows = make_windows(config.windows)
        self.last = LastOutputs(partial(make_windows, max(config.windows, config.last)))
        if ragged:  # previews and baselines need samples that can be stacked
            learner = None
        self.previews = Previews(learner, model=model, fields=fields or {}, journal=journal)
        self.baselines = BaselineMonitor(model, learner, journal, frames, config.baselines)
        self.baselines.doubt = self._doubt
        self.rollouts = RolloutMonitor(model, journal, history)
        self._model = ModelAttributes(model)
        self._previewed = 0  # the step of the last preview
        self._began_at = time.monotonic()
        self._failures = FailureLog()
        self.new_outputs = NewOutputs(journal)
        has_target = self._model.declared_cloud is None and bool(fields)
        self.new_outputs.is_possible = has_target and supports(learner, PredictingLearner)
        self.remedy = ""
        self.judged_step = 0
        self.spans = self.baselines.spans
        self.matrix = ForgettingMatrix()
        self.busy_s = 0.0
        self._requested = 0  # the index of the last pass, counted in intervals since step 0
        self._completed = 0
        self.trained = TrainedFrames()
        self.has_scale = False
        self.last_as_trained: Terms = {}
        self._scored = 0  # samples in the final losses
        self._warned_of_overlap = False
        self._units = (
            0  # how often the statistics have drifted while the losses were in their units
        )
        self._unit_moments: Mapping[str, Array] = {}  # at the last such time

    def note_training_samples(self, fingerprints: Sequence[int]) -> None:
        """Take those of the next output that is trained on."""
        self.trained.add(fingerprints)
        if fingerprints:
            self.last.clear()

    def fetch_new(self, executor: Executor, held_out: list[list[Any]]) -> None:
        """Fetch the samples of new held-out and last outputs; see `HeldOutWindows.fetch_new`."""
        self.windows.fetch_new(executor, held_out)
        self.last.fetch_new(executor)

    def start_if_due(
        self,
        executor: Executor,
        learners: LearnerGroup,
        step: int,
        moments: Mapping[str, Array],
        busy: ActorHandle | None = None,
    ) -> list[ActorFuture]:
        """Start a validation pass if one is due, and return the calls for its losses.

        A `busy` learner is the last to get a share of it.
        """
        index = step // self._config.evaluate_every
        # The driver calls this in every turn, so look at the learners only when a pass is due.
        if index <= self._requested or not len(self.windows) or learners.initial_state is None:
            return []
        nodes = sorted(learners.evaluators(), key=lambda node: node is busy)
        if not nodes:
            return []
        if learners.provisional is not None:  # repeat the pass if the running block fails
            learners.provisional.otherwise(partial(setattr, self, "_requested", self._requested))
        self._requested = index
        request = self.periodic_request(moments, by_window=True)
        calls = share_losses(executor, learners, nodes, request, take=self._recorder(step, moments))
        self._request_extras(executor, learners, nodes[0], step, moments)
        return calls

    def _request_extras(
        self,
        executor: Executor,
        learners: LearnerGroup,
        node: ActorHandle,
        step: int,
        moments: Mapping[str, Array],
    ) -> None:
        """Ask one learner for the baselines, previews and rollout that are due."""
        normalisation = self.normalisation(moments)
        if self.baselines.due():
            comparison = self.baselines.request(self.windows, normalisation)
            if comparison is not None:
                take = self._failures.guard(partial(self.baselines.recorder(comparison), step))
                kept = executor.keep(OptionalRequest(comparison, BASELINES))
                learners.validate(node, comparison.method, kept, take=take)
        if self.previews.due():
            steps, self._previewed = step - self._previewed, step
            preview = self._preview_request(normalisation, steps, work_budget.PERIODIC)
            kept = executor.keep(OptionalRequest(preview, PICTURES))
            take = self._failures.guard(partial(self._record_preview, step))
            learners.validate(node, self.previews.method, kept, kind="preview", take=take)

    def score_new_outputs(
        self,
        executor: Executor,
        learners: LearnerGroup,
        step: int,
        moments: Mapping[str, Array],
        untrained: Sequence[InFlightIteration],
    ) -> None:
        """Have a learner score some outputs on which the weights of a step were not trained."""
        if not self.new_outputs.is_possible or learners.initial_state is None:
            return
        for iteration in untrained:
            if not self.new_outputs.is_due(iteration, step):
                continue
            nodes = learners.evaluators()
            boxes = samples_of(executor, iteration)
            request = self._new_output_request(boxes, iteration.position, moments)
            if request is not None and nodes:
                kept = executor.keep(OptionalRequest(request, BASELINES))
                take = self._failures.guard(self.new_outputs.recorder(iteration, step))
                learners.validate(nodes[-1], "predict", kept, kind="new output", take=take)

    def _new_output_request(
        self, boxes: Sequence[Sample], turn: int, moments: Mapping[str, Array]
    ) -> NewOutputRequest | None:
        try:
            samples = [*map(self._cut, rotate(boxes, MOST_BOXES, turn))]
        except PayloadLost:
            return None
        compare = partial(
            self.baselines.regression,
            normalisation=self.normalisation(moments),
            history=self.windows.history,
        )
        new = compare(samples) if samples else None
        if new is None:
            return None
        held_out = rotate(self.windows.samples(), max(2, len(samples)), turn)
        return NewOutputRequest(new, compare(held_out) if held_out else None)

    def can_validate(self, moments: Mapping[str, Array]) -> bool:
        """Return whether there are samples, and the statistics to normalise them with."""
        return len(self.windows) > 0 and (self._normaliser is None or bool(moments))

    def normalisation(self, moments: Mapping[str, Array]) -> Normalisation:
        """Return what prepares samples for weights with these statistics."""
        return Normalisation(self._normaliser, dict(moments), self.windows.batch_size)

    def have_drifted(self, earlier: Mapping[str, Array], later: Mapping[str, Array]) -> bool:
        """Return whether losses in the units of these two statistics cannot be compared."""
        return self.windows.scale.drift(self.windows.newest().samples[0], earlier, later) > DRIFT

    def are_comparable(self, earlier: Mapping[str, Array], later: Mapping[str, Array]) -> bool:
        """Return whether the same weights are known to have about the same loss with both."""
        if self._normaliser is None or earlier is later:
            return True
        return supports(self._normaliser, HasScale) and not self.have_drifted(earlier, later)

    def sample_set(self) -> int:
        """Return a number that identifies the validation samples, also between runs."""
        marks = [
            (
                s.fingerprint & OF_ARRAYS,
                s.time_s,
                s.box.index,
                math.prod(np.shape(s.arrays.get(TARGET, 0))),
            )
            for s in self.windows.samples()
        ]
        return zlib.crc32(np.array(marks, np.float64).tobytes())

    def periodic_request(
        self, moments: Mapping[str, Array], *, by_window: bool = False
    ) -> LossRequest:
        """Return a request for the losses on the samples of one pass."""
        most = self._config.evaluate_samples
        return self.windows.request(moments, max_samples=most, by_window=by_window)

    def full_request(self, moments: Mapping[str, Array]) -> LossRequest:
        """Return a request for the losses on all validation samples."""
        return self.windows.request(moments, max_samples=self._config.max_samples)

    def conclude(
        self,
        executor: Executor,
        node: ActorHandle,
        step: int,
        moments: Mapping[str, Array],
        first: Any,
        *,
        within_s: float = RESULT_TIMEOUT_S,
        learners: LearnerGroup | None = None,
        best: BestWeights | None = None,
        in_haste: bool = False,
    ) -> dict[str, Terms]:
        """Validate the final weights on one learner, and wait for the results.

        Args:
            executor: That of the run.
            node: The learner.
            step: The number of training steps.
            moments: The normaliser's statistics.
            first: A reference to the state before the first step.
            within_s: The time limit.
            learners: If given, this group decides on the learner's errors, which are not raised.
            best: The weights to judge instead, because they are the ones to be exported.
            in_haste: Whether a signal has asked the run to stop.

        Returns:
            The losses of the "first" and the "last" weights on all samples, or {} if the learner
            failed or was too slow.
        """
        if not self.can_validate(moments):
            return {}
        all_samples = executor.keep(self.full_request(moments))
        call = partial(executor.call if learners is None else learners.validate, node)
        calls = {
            "pass": call(EVALUATE, executor.keep(self.periodic_request(moments, by_window=True))),
            "first": call(EVALUATE, all_samples, first),
            "last": call(EVALUATE, all_samples),
        }
        if best is not None and (best.step == step or not self._can_judge_other_weights()):
            best = None
        self.judged_step = best.step if best else step
        judged = self.normalisation(best.moments if best else moments)
        state = [executor.keep(best.state)] if best else []
        comparisons = {
            name: self.baselines.request(windows, judged, complete=True)
            for name, windows in {"scores": self.windows, "last scores": self.last.windows}.items()
            if len(windows)
        }
        for name, comparison in comparisons.items():
            if comparison is not None:
                kept = executor.keep(OptionalRequest(comparison, BASELINES))
                calls[name] = call(comparison.method, kept, *state)
        if self.previews.method:
            preview = self._preview_request(
                judged,
                0 if in_haste else step,
                work_budget.FINAL,
                long_share=None if in_haste else work_budget.LONG,
            )
            if not in_haste:  # this timeout is for a frozen learner, and no limit of the rollouts
                within_s += time.monotonic() - self._began_at
            if learners is not None:  # it takes longer than any earlier call
                call = partial(call, kind="final preview")
            kept = executor.keep(OptionalRequest(preview, PICTURES))
            calls["preview"] = call(self.previews.method, kept, *state)
        try:
            results = gather_results(executor, calls, within_s=within_s)
        except Exception:  # `validate` has registered the call, so its handler gets the error too
            if learners is None:
                raise
            return {}
        if "first" not in results or "last" not in results:
            return {}
        results = {name: r for name, r in results.items() if not self._failures.has_failed(r)}
        if "pass" in results:
            self._recorder(step, moments)(results["pass"], results["last"])
        self._record_final_scores(step, comparisons, results)
        self.rollouts.verdict = None  # that of earlier weights
        if "preview" in results:
            self._record_preview(step, results["preview"], best.step if best else None)
        self._scored = results["last"].count
        self.last_as_trained = results["last"].mean_as_trained()
        return {"first": results["first"].mean(), "last": results["last"].mean()}

    def _can_judge_other_weights(self) -> bool:
        method = self.previews.method
        return bool(method) and self.baselines.takes_state(method)

    def _record_final_scores(
        self, step: int, comparisons: Mapping[str, Comparison | None], results: Mapping[str, Any]
    ) -> None:
        scores = {
            name: self.baselines.completed(comparison, results.get(name))
            for name, comparison in comparisons.items()
        }
        self.baselines.record(step, scores["scores"])
        self.baselines.of_last = None
        if of_last := scores.get("last scores"):
            samples = self.last.windows.samples()
            doubt = doubt_of_samples(are_between=False, trained=self._count_trained(samples))
            self.baselines.record_last(step, of_last, samples, doubt)

    def scores(self) -> dict[str, Any]:
        """Return the entries of summary.json on baselines. That of the last outputs leads."""
        first, others = self.baselines.latest, self.baselines.others
        last = self.baselines.of_last
        if first and last:
            others = [first | {"phases": {}}, *others]
            first = last = last | {"phases": first["phases"]}
        return {"baselines": first, "other_scores": others, "new_outputs": last}

    def verdict(self) -> Verdict:
        """Return that on the weights of `judged_step`, after `conclude`."""
        return replace(Verdict.of_summary(self.scores()), rollout=self.rollouts.verdict)

    def facts(self) -> dict[str, Any]:
        """Return the entry "validation" of summary.json."""
        return {
            "samples": self._scored,
            "in_training_data": self._count_trained(self.windows.samples()),
            "between_training_outputs": self._are_between(),
            "units_moved": self._units > 0,
        }

    def _count_trained(self, samples: Sequence[Sample]) -> int:
        return self.trained.count(sample.fingerprint for sample in samples)

    def _are_between(self) -> bool:
        samples = self.windows.samples()
        return bool(samples) and not (self.windows.is_fixed or samples[0].member)

    def _doubt(self) -> Doubt:
        trained = self._count_trained(self.windows.samples())
        return doubt_of_samples(are_between=self._are_between(), trained=trained)

    def _preview_request(
        self,
        normalisation: Normalisation,
        steps: int,
        share: work_budget.Share,
        long_share: work_budget.Share | None = None,
    ) -> Deferred:
        """Return the request for pictures. Those of a next-step model come with its rollouts.

        They get shares of the work of so many training `steps`; see `RolloutRequest`.
        """
        preview = self.previews.request(self.windows, normalisation)
        samples = (self.windows.whole or self.windows).samples()
        if not (self._rolls_out and samples and isinstance(preview, FieldPreview)):
            return preview
        training = work_budget.TrainingWork(
            self.windows.batch_size, self.windows.history, self._model.parameter_count
        )
        allowed = partial(training.allowed, steps=steps, sample=self.windows.newest().samples[0])
        is_final = share is work_budget.FINAL
        request = self.rollouts.request(
            samples,
            preview,
            self.baselines.weights(),
            allowed(share),
            is_final=is_final,
            with_halos=self.windows.whole is not None,
        )
        if is_final:
            last = self.last.windows
            request = replace(request, last=(last.whole or last).samples())
        if self.windows.whole is None:
            return request
        long_work = allowed(long_share) if long_share else 0.0
        return replace(request, traits=self.rollouts.traits(), long_work=long_work)

    def _record_preview(
        self, step: int, result: Pictures | RolloutResult, best_step: int | None = None
    ) -> None:
        if isinstance(result, RolloutResult):
            doubt = self._doubt() or _doubt_in(self.baselines.latest)
            of_last = _doubt_in(self.baselines.of_last)
            self.rollouts.record(step, result, best_step, doubt=doubt, doubt_of_last=of_last)
            result = result.pictures
        self.previews.record(step, result)

    def _recorder(self, step: int, moments: Mapping[str, Array]) -> Callable[..., None]:
        """Check the samples of a pass that starts now, and return what journals its result."""
        samples = self.windows.samples()
        repeated = self._count_trained(samples)
        if repeated and not self._warned_of_overlap:
            self._warned_of_overlap = True
            log.warning("%s", overlap_warning(repeated, len(samples), "validation"))
        return partial(self._record, step, moments, self.sample_set())

    def _record(
        self,
        step: int,
        moments: Mapping[str, Array],
        sample_set: int,
        losses: WindowLosses,
        final: WindowLosses | None = None,
    ) -> None:
        """Journal a completed pass. `sample_set` identifies the validation samples at its start.

        The curve ends with the `final` losses, which are on all samples.
        """
        self.has_scale = bool(losses.own_scale)
        self._unit_moments = self._unit_moments or moments
        if (
            not self.has_scale
            and len(self.windows)
            and self.have_drifted(self._unit_moments, moments)
        ):
            self._units += 1
            self._unit_moments = moments
            self.matrix = ForgettingMatrix()  # its rows are in the earlier units
        terms = (final or losses).mean()
        by_window = losses.totals_by_window()
        self.matrix.add(step, by_window)
        self.busy_s += losses.busy_s
        self._completed = step // self._config.evaluate_every
        self._journal.write(
            "learner/heldout_loss",
            step=step,
            value=terms["total"],
            terms=terms,
            samples=(final or losses).count,
            sample_set=sample_set,
            units=self._units,
            training_factors=losses.training_factors(),
        )
        self._journal.write(
            "forgetting/loss",
            step=step,
            terms=by_window,
            busy_s=losses.busy_s,
            members=self.windows.members(),
        )
        transfer = self.matrix.backward_transfer()
        if transfer is not None:
            self._journal.write("forgetting/backward_transfer", step=step, value=transfer)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """Return the windows, the forgetting matrix, the times and the fingerprints as arrays."""
        own = {
            "held": np.array(self._completed, dtype=np.int64),
            "units": np.array(self._units, dtype=np.int64),
            TRAINED: self.trained.state(),
        }
        own |= self.new_outputs.state() | self.last.state()
        if not self.has_scale:
            own |= {UNIT_MOMENTS + name: array for name, array in self._unit_moments.items()}
        return self.windows.state() | self.matrix.state() | self.spans.state() | own

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state; raise CheckpointError if it is corrupt."""
        self._requested = self._completed = int(state["held"])
        self.windows.load_state(state)
        self.last.load_state(state)
        self.matrix.load_state(state)
        self.new_outputs.load_state(state)
        self.spans.load_state(state)
        self._units = int(state["units"])
        self._unit_moments = {n: np.asarray(a) for n, a in under(UNIT_MOMENTS, state).items()}
        self.trained.load_state(state[TRAINED])

    def resume_at(self, step: int) -> None:
        """Fit a restored state to the present settings, such as a longer `evaluate_every`."""
        self.windows.apply_limits()
        self._requested = min(self._requested, step // self._config.evaluate_every)
        self._completed = self._requested

    def load_without_samples(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state, except for the windows and their losses."""
        self._requested = self._completed = int(state["held"])
        self.new_outputs.load_state(state)
        self.spans.load_state(state)
        self._units = int(state["units"])
        self.trained.load_state(state[TRAINED])


def _doubt_in(scores: Mapping[str, Any] | None) -> Doubt:
    return Doubt(scores["doubt"]) if scores else Doubt.CHANCE


def share_losses(
    executor: Executor,
    learners: LearnerGroup,
    nodes: Sequence[ActorHandle],
    request: LossRequest,
    *,
    state: Any = None,
    take: Callable[[WindowLosses], None] = lambda losses: None,
) -> list[ActorFuture]:
    """Give each learner some of the samples. The result does not depend on their number.

    Args:
        executor: That of the run.
        learners: Decides on their errors.
        nodes: The learners to use, in order of preference.
        request: The samples.
        state: A reference to the weights to score; by default the learners' own.
        take: Receives the joined results.
    """
    shares = request.split(len(nodes))
    weights = [] if state is None else [state]
    results: dict[int, WindowLosses] = {}

    def collect(index: int, result: WindowLosses) -> None:
        results[index] = result
        if len(results) == len(shares):
            take(WindowLosses.join([results[i] for i in sorted(results)]))

    return [
        learners.validate(
            nodes[index],
            EVALUATE,
            share if share.message_bytes() <= INLINE_BYTES else executor.keep(share),
            *weights,
            kind=f"{len(share.parts)} windows" + (" of a state" if weights else ""),
            take=partial(collect, index),
        )
        for index, share in enumerate(shares)
    ]
