"""Choose the samples for a run's rollouts, and journal their verdict."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.types import Array, Sample
from workflow.data.windows.steps import INPUT, POSITIONS
from workflow.data.windows.trajectories import Spacing, place_of
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.cost import StepCost
from workflow.scoring.doubts import Doubt
from workflow.scoring.quantities import Quantities
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.scoring.rollouts import COMPARED
from workflow.scoring.symptoms import Symptom
from workflow.state.journal import Journal
from workflow.training.validation.declarations import Declarations
from workflow.training.validation.held_out import spread
from workflow.training.validation.previews import FieldPreview
from workflow.training.validation.rollouts import RolloutRequest, RolloutResult

log = logging.getLogger(__name__)

EVENT = "validation/rollout"
SURVEY_SAMPLES, SURVEY_BYTES = 16, 2**22  # at most, but at least one sample
ONLY_PATCHES = "Rollouts are not judged, because the model fails on a larger grid than its patches"
OF_PARTS = "These are rollouts of patches or boxes, without the flow across their edges."


class RolloutMonitor:
    """The driver's side of `workflow.training.validation.rollouts`.

    Attributes:
        spacing: Returns how the samples follow each other, as far as the stream has shown it.
        extremes: Returns the lowest and highest value of each channel in the stream, if known.
        channels: Returns their names.
        quantities: Returns the user's.
        traits: Returns those of the network.
        verdict, symptoms, unused, cost: The latest ones; see `RolloutResult`.
    """

    def __init__(self, model: object, journal: Journal, history: int) -> None:
        attributes = ModelAttributes(model)
        self._declarations = Declarations(
            attributes.periodic, attributes.conserved, attributes.repeated, attributes.cell_sizes
        )
        self.traits: Callable[[], NetworkTraits] = lambda: attributes.traits
        self._model_inputs = tuple(attributes.inputs or ())
        self._journal = journal
        self._has_warned = False
        self._has_parts = False
        self.spacing: Callable[[], Spacing] = lambda: Spacing(history=history)
        self.extremes: Callable[[], Array | None] = lambda: None
        self.channels: Callable[[], Sequence[str]] = tuple
        self.quantities: Callable[[], Quantities | None] = lambda: None
        self.symptoms: frozenset[Symptom] = frozenset()
        self.verdict: RolloutVerdict | None = None
        self.unused: Sequence[str] = ()
        self.cost: StepCost | None = None

    def request(
        self,
        samples: Sequence[Sample],
        preview: FieldPreview,
        weights: CellWeights,
        work: float,
        *,
        is_final: bool = True,
        with_halos: bool = False,
    ) -> RolloutRequest:
        """Return rollouts on the validation samples, which take the place of a preview.

        `with_halos` says that those of a part will be those of the whole domain.
        """
        spacing = self.spacing()
        first = samples[0]
        self._has_parts = _is_part(first, spacing) and not with_halos
        surveyed = min(SURVEY_SAMPLES, SURVEY_BYTES // max(1, first.arrays[INPUT].nbytes))
        has_grid = POSITIONS not in first.arrays and not spacing.is_table
        return RolloutRequest(
            samples=samples if is_final else _of_few_places(samples, spacing),
            is_final=is_final,
            survey=spread(samples, max(1, surveyed)),
            extremes=self.extremes(),
            spacing=spacing,
            normalisation=preview.normalisation,
            weights=weights,
            declarations=self._declarations if has_grid else Declarations(),
            preview=preview,
            work=work,
            channels=self.channels(),
            quantities=self.quantities(),
            model_inputs=self._model_inputs,
        )

    def record(
        self,
        step: int,
        result: RolloutResult,
        best_step: int | None = None,
        *,
        doubt: Doubt = Doubt.NONE,
        doubt_of_last: Doubt = Doubt.NONE,
    ) -> None:
        """Journal a result, which may be that of the best checkpoint's weights.

        The doubts are those about single steps, on the validation samples and the last outputs.
        A few rollouts cannot rule out chance by themselves.
        """
        self.unused = result.unused
        if result.problem and not self._has_warned:
            self._has_warned = True
            log.warning("%s: %s", ONLY_PATCHES, result.problem)
        if result.findings is None:
            return
        errors, verdict = result.findings.errors, result.findings.verdict.doubted(doubt)
        if result.of_last is not None:
            verdict = verdict.with_wins_of(result.of_last.doubted(doubt_of_last))
        notes = [*verdict.notes]
        if self._has_parts:
            notes.append(OF_PARTS)
        if best_step is not None:
            notes.append(f"These are the weights of the best checkpoint, at step {best_step}.")
        self.verdict = replace(verdict, notes=tuple(notes))
        self.symptoms = result.findings.symptoms
        self.cost = result.cost
        model = [math.nan] * errors[-1].steps
        persistence = [*model]
        for one in errors:
            model[one.steps - 1] = one.model
            persistence[one.steps - 1] = one.persistence
        stored = self.verdict.to_stored()
        self._journal.write(EVENT, step=step, model=model, persistence=persistence, verdict=stored)


def _is_part(sample: Sample, spacing: Spacing) -> bool:
    box = sample.box
    if box.domain is not None and box.extent != box.domain.shape:
        return True
    return spacing.apart and math.prod(sample.arrays[INPUT].shape[1:]) < math.prod(box.extent)


def _of_few_places(samples: Sequence[Sample], spacing: Spacing) -> Sequence[Sample]:
    """Return the samples of the longest few simulations or boxes."""
    if spacing.apart:
        return spread(samples, COMPARED)
    counts = Counter(map(place_of, samples))
    chosen = {place for place, _ in counts.most_common(COMPARED)}
    return [sample for sample in samples if place_of(sample) in chosen]
