"""Choose the samples and the time for a run's rollouts, and journal their verdict."""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace

from workflow.abilities.model_abilities import ModelAttributes
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.journal import Journal
from workflow.training.validation.declarations import Declarations, DomainReport
from workflow.training.validation.held_out import spread
from workflow.training.validation.previews import FieldPreview
from workflow.training.validation.rollouts import RolloutRequest, RolloutResult, TimeLimit
from workflow.types import Array, Sample
from workflow.windows.steps import INPUT, POSITIONS
from workflow.windows.trajectories import Spacing, place_of

log = logging.getLogger(__name__)

EVENT = "validation/rollout"
ROLLOUTS = 4
SURVEY_SAMPLES, SURVEY_BYTES = 16, 2**22  # at most, but at least one sample
PERIODIC_SHARE, FINAL_SHARE = 0.02, 0.06  # of the run's time
PERIODIC_GRACE_S, FINAL_GRACE_S = 0.02, 1.0
LONGEST_PERIODIC_S = 5.0
OF_PARTS = "These are rollouts of patches or boxes, without the flow across their edges."
OF_FORCING = "Beyond the data, a rollout keeps its last given fields and parameters."


class RolloutMonitor:
    """The driver's side of `workflow.training.validation.rollouts`.

    Attributes:
        spacing: Returns how the samples follow each other, as far as the stream has shown it.
        extremes: Returns the lowest and highest value of each channel in the stream, if known.
        verdict, domain: The latest ones.
    """

    def __init__(self, model: object, journal: Journal, history: int) -> None:
        attributes = ModelAttributes(model)
        self._declarations = Declarations(attributes.periodic, attributes.conserved)
        self._journal = journal
        self._began_at = self._requested_at = time.monotonic()
        self._warned: set[str] = set()
        self._has_parts = False
        self.spacing: Callable[[], Spacing] = lambda: Spacing(history=history)
        self.extremes: Callable[[], Array | None] = lambda: None
        self.verdict: RolloutVerdict | None = None
        self.domain = DomainReport()

    def periodic_limit(self) -> TimeLimit:
        """Return a share of the time since the last request."""
        share_s = PERIODIC_SHARE * (time.monotonic() - self._requested_at)
        return TimeLimit(min(share_s, LONGEST_PERIODIC_S), PERIODIC_GRACE_S)

    def final_limit(self, most_s: float) -> TimeLimit:
        """Return a share of the whole run's time."""
        share_s = FINAL_SHARE * (time.monotonic() - self._began_at)
        return TimeLimit(min(share_s, most_s), FINAL_GRACE_S)

    def request(
        self,
        samples: Sequence[Sample],
        preview: FieldPreview,
        weights: CellWeights,
        limit: TimeLimit,
    ) -> RolloutRequest:
        """Return rollouts on some validation samples, which take the place of a preview."""
        self._requested_at = time.monotonic()
        spacing = self.spacing()
        first = samples[0]
        self._has_parts = _is_part(first, spacing)
        surveyed = min(SURVEY_SAMPLES, SURVEY_BYTES // max(1, first.arrays[INPUT].nbytes))
        return RolloutRequest(
            trajectories=_trajectories(samples, spacing),
            survey=spread(samples, max(1, surveyed)),
            extremes=self.extremes(),
            spacing=spacing,
            normalisation=preview.normalisation,
            weights=weights,
            declarations=Declarations() if POSITIONS in first.arrays else self._declarations,
            preview=preview,
            limit=limit,
        )

    def record(self, step: int, result: RolloutResult, best_step: int | None = None) -> None:
        """Journal a result, which may be that of the best checkpoint's weights."""
        self.domain = result.domain
        for key, warning in result.domain.contradictions.items():
            if key not in self._warned:
                self._warned.add(key)
                log.warning("%s", warning)
        if result.verdict is None:
            return
        notes = [*result.verdict.notes]
        if self._has_parts:
            notes.append(OF_PARTS)
        if result.verdict.leaves_range and not self.spacing().unforced:
            notes.append(OF_FORCING)
        if best_step is not None:
            notes.append(f"These are the weights of the best checkpoint, at step {best_step}.")
        self.verdict = replace(result.verdict, notes=tuple(notes))
        model = [math.nan] * result.errors[-1].steps
        persistence = [*model]
        for errors in result.errors:
            model[errors.steps - 1] = errors.model
            persistence[errors.steps - 1] = errors.persistence
        verdict = self.verdict.to_stored()
        self._journal.write(EVENT, step=step, model=model, persistence=persistence, verdict=verdict)


def _is_part(sample: Sample, spacing: Spacing) -> bool:
    box = sample.box
    if box.domain is not None and box.extent != box.domain.shape:
        return True
    return spacing.apart and math.prod(sample.arrays[INPUT].shape[1:]) < math.prod(box.extent)


def _trajectories(samples: Sequence[Sample], spacing: Spacing) -> list[Sequence[Sample]]:
    """Return the samples of each rollout. A single simulation gives several starts."""
    if spacing.apart:
        return [[sample] for sample in reversed(spread(samples, ROLLOUTS))]
    by_place = defaultdict(list)
    for sample in samples:
        by_place[place_of(sample)].append(sample)
    longest = sorted(by_place.values(), key=len, reverse=True)[:ROLLOUTS]
    starts = 1 if samples[0].member else ROLLOUTS // len(longest)
    return [
        own[first:]
        for own in longest
        for first in sorted({len(own) * i // starts for i in range(starts)})
    ]
