"""What a model's rollouts have shown: how long they are accurate, and whether they fail."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import accumulate, takewhile
from typing import Any, NamedTuple

from workflow.scoring.channel_errors import describe_errors
from workflow.scoring.doubts import Doubt
from workflow.scoring.error_spread import ErrorSpread
from workflow.scoring.outcome import NEGLIGIBLE_VRMSE, TIE
from workflow.scoring.quantities import Comparison
from workflow.system.plural import counted

VERSION = 4
SINCE_VERSION_2 = ("accurate_steps", "compared_steps", "compared", "tried", "wrong_sign")
ACCURATE = 0.1  # VRMSE
# When a wave returns to its start, persistence is briefly exact. So its error counts as at least
# this share of its largest earlier one.
RETURNED = 0.25
# Any forecast of a chaotic flow ends as another state of it, whose VRMSE is about sqrt(2). That is
# no loss if it was accurate for several times as long as persistence takes to fail.
OTHER_STATE = 1.8
PERSISTENCE_FAILS = 0.5
LONG_AFTER = 5


class HorizonErrors(NamedTuple):
    """The VRMSE after a number of steps. That of the field's mean is 1, unless it hardly varies."""

    steps: int
    model: float
    persistence: float
    mean: float = 1.0

    @property
    def baseline(self) -> str:
        """The better one."""
        return "persistence" if self.persistence <= self.mean else "the field's mean"

    @property
    def as_won(self) -> str:
        """The evidence for a win. Persistence can be better only by chance; see `RETURNED`."""
        if self.model < self.persistence:
            return str(self)
        return f"VRMSE {self.model:.3g}, at a step at which the field is back at its start"

    def __str__(self) -> str:
        return f"VRMSE {self.model:.3g} against {min(self.persistence, self.mean):.3g}"


@dataclass(frozen=True, kw_only=True)
class RolloutVerdict:
    """The entry "rollout" of summary.json; see docs/scores.md. Steps are scored ones.

    Attributes:
        accurate_steps: The last step up to which the VRMSE stays under `ACCURATE`.
        compared_steps: The last step at which there was data.
        beats: The last step before `loses` at which the model beats the better baseline, if any.
        loses: The first step of a loss that the other steps do not make up for, if any.
        recovers: The last step, if the model wins again there.
        compared: The number of rollouts that were compared with the data.
        tried: The number of rollouts whose range was watched.
        steps_in_range: The steps for which they are known to stay in the data's range.
        leaves_range: Whether one of them leaves it in the next step.
        wrong_sign: Whether a field becomes negative that never is in the data.
        spread: That of the last errors, on a large grid.
        notes: Sentences on what limits these results.
        doubt: Why the rollouts show no win. `beats` and `recovers` are then None.
        unseen_steps: If `beats` rests on other, shorter rollouts, their `compared_steps`.
        channels: The error of each in its own scale, the worst first; see `ChannelErrors`.
        quantities: The user's, by name.
        version: In version 1, the only baseline was persistence, and any loss counted. Version 2
            had no `spread`, and version 3 none of the fields from `doubt` on.
    """

    accurate_steps: int = 0
    compared_steps: int = 0
    beats: HorizonErrors | None = None
    loses: HorizonErrors | None = None
    recovers: HorizonErrors | None = None
    compared: int = 0
    tried: int = 0
    steps_in_range: int = 0
    leaves_range: bool = False
    wrong_sign: bool = False
    spread: ErrorSpread | None = None
    notes: tuple[str, ...] = ()
    doubt: Doubt = Doubt.NONE
    unseen_steps: int = 0
    channels: Mapping[str, float] = field(default_factory=dict)
    quantities: Mapping[str, Comparison] = field(default_factory=dict)
    version: int = VERSION

    @classmethod
    def of_errors(cls, errors: Iterable[HorizonErrors]) -> RolloutVerdict:
        """Compare with the better baseline, wherever the errors are defined."""
        defined = sorted(one for one in errors if not math.isnan(one.persistence))
        if not defined:
            return cls()
        won, lost = _won_and_lost(defined)
        accurate = [*takewhile(lambda one: one.model < ACCURATE, defined)]
        accurate_steps = accurate[-1].steps if accurate else 0
        losses, notes = _counted_losses(defined, won, lost, accurate_steps)
        loses = losses[0] if losses else None
        earlier = [one for one in won if loses is None or one.steps < loses.steps]
        return cls(
            accurate_steps=accurate_steps,
            compared_steps=defined[-1].steps,
            beats=earlier[-1] if earlier else None,
            loses=loses,
            recovers=defined[-1] if loses and defined[-1] in won else None,
            notes=notes,
        )

    def doubted(self, doubt: Doubt) -> RolloutVerdict:
        """Return the verdict without its wins, if there is a reason to doubt them."""
        if not doubt or (doubt is Doubt.CHANCE and self.beats is None):
            return self
        return replace(self, beats=None, recovers=None, doubt=doubt)

    def with_wins_of(self, unseen: RolloutVerdict) -> RolloutVerdict:
        """Join the verdict on outputs between trained ones with that on later outputs."""
        loses = min(filter(None, [self.loses, unseen.loses]), default=None)
        is_refuted = unseen.beats and loses and loses.steps <= unseen.beats.steps
        return replace(
            self,
            beats=None if is_refuted else unseen.beats,
            loses=loses,
            recovers=None,
            doubt=unseen.doubt,
            unseen_steps=unseen.compared_steps,
        )

    @property
    def useful_steps(self) -> int | None:
        """The steps for which the model beats its baselines, or None if that is unknown."""
        if self.beats is not None:
            return self.beats.steps
        is_unknown = self.doubt or (self.loses is None and not self.compared_steps)
        return None if is_unknown else 0

    @property
    def fails(self) -> bool:
        return self.loses is not None or self.leaves_range or self.wrong_sign

    def sentences(self) -> list[str]:
        """State the verdict."""
        of_errors = [self._of_accuracy(), self._of_baselines(), self._of_recovery()]
        of_spread = self.spread.sentence() if self.spread else ""
        of_parts = [describe_errors(self.channels), of_spread]
        of_parts += [one.sentence(name) for name, one in self.quantities.items()]
        return [*filter(None, [*of_errors, *of_parts, self._of_range()]), *self.notes]

    def failures(self) -> list[str]:
        """Return those of the sentences that state a loss or a divergence."""
        of_loss = [self._of_baselines()] if self.loses else []
        return of_loss + [self._of_range()] * self.leaves_range

    def _of_accuracy(self) -> str:
        if not self.compared_steps:
            return ""
        limit = "a tenth of the field's spread"
        rollouts = counted(self.compared, "rollout")
        evidence = f"{rollouts} of up to {counted(self.compared_steps, 'step')} compared"
        if self.unseen_steps or self.doubt in (Doubt.BETWEEN, Doubt.TRAINED):
            evidence += ", along the training data, which is optimistic"
        if not self.accurate_steps:
            return f"The error is above {limit} from the first step ({evidence})."
        steps = counted(self.accurate_steps, "step")
        return f"The error stays under {limit} for {steps} ({evidence})."

    def _of_baselines(self) -> str:
        beats, loses = self.beats, self.loses
        if loses is None and self.doubt and self.compared_steps:
            return self.doubt.sentence("The rollouts show")
        if beats is None and loses is None:
            return "The model only ties with its better baseline." if self.compared_steps else ""
        if beats is None:
            assert loses is not None
            when = "the first step" if loses.steps == 1 else f"step {loses.steps}"
            return f"The model LOSES to {loses.baseline} from {when} ({loses})."
        text = f"The model beats persistence for {counted(beats.steps, 'step')}"
        text += f", and the mean too ({beats.as_won})" if self.version > 1 else f" ({beats})"
        if self.unseen_steps:
            text += ", after the last trained output"
        if loses is not None:
            return f"{text}. It LOSES to {loses.baseline} at step {loses.steps} ({loses})."
        if beats.steps < (self.unseen_steps or self.compared_steps):
            return f"{text}, and no longer after that."
        return f"{text}, as far as it was compared."

    def _of_recovery(self) -> str:
        last = self.recovers
        return f"At step {last.steps} it beats {last.baseline} ({last.as_won})." if last else ""

    def _of_range(self) -> str:
        if self.leaves_range:
            tried = f" ({self.tried} tried)" if self.tried else ""
            step = self.steps_in_range + 1
            return f"A rollout DIVERGES from the data's range at step {step}{tried}."
        if not self.steps_in_range:
            return ""
        subject = {0: "Rollouts stay", 1: "1 rollout stays"}.get(self.tried)
        subject = subject or f"All {self.tried} rollouts stay"
        steps = counted(self.steps_in_range, "step")
        return f"{subject} in or near the data's range for the {steps} tried."

    def to_stored(self) -> dict[str, Any]:
        """Return the JSON values."""
        stored: dict[str, Any] = asdict(self) | {"notes": [*self.notes], "doubt": self.doubt.value}
        for name in ("beats", "loses", "recovers"):
            stored[name] = stored[name] and stored[name]._asdict()
            if stored[name] and self.version == 1:
                del stored[name]["mean"]
        stored["spread"] = self.spread.to_stored() if self.spread else None
        stored["quantities"] = {name: one._asdict() for name, one in self.quantities.items()}
        if self.version < 4:
            del stored["channels"], stored["quantities"]
        if self.version < 4 and not self.doubt:
            del stored["doubt"], stored["unseen_steps"]
        if self.version < 3:
            del stored["spread"]
        if self.version == 1:
            return {name: value for name, value in stored.items() if name not in SINCE_VERSION_2}
        return stored

    @classmethod
    def from_stored(cls, stored: Any) -> RolloutVerdict | None:
        """Invert `to_stored`. Return None for anything else."""
        try:
            if stored["version"] not in range(1, VERSION + 1):
                return None
            spread = stored.get("spread")
            return cls(
                accurate_steps=int(stored.get("accurate_steps", 0)),
                compared_steps=int(stored.get("compared_steps", 0)),
                beats=_stored_errors(stored["beats"]),
                loses=_stored_errors(stored["loses"]),
                recovers=_stored_errors(stored["recovers"]),
                compared=int(stored.get("compared", 0)),
                tried=int(stored.get("tried", 0)),
                steps_in_range=int(stored["steps_in_range"]),
                leaves_range=bool(stored["leaves_range"]),
                wrong_sign=bool(stored.get("wrong_sign")),
                spread=ErrorSpread.from_stored(spread) if spread else None,
                notes=tuple(map(str, stored["notes"])),
                doubt=Doubt.from_stored(stored.get("doubt")),
                unseen_steps=int(stored.get("unseen_steps", 0)),
                channels=_stored_channels(stored.get("channels", {})),
                quantities={
                    str(name): Comparison.from_stored(one)
                    for name, one in stored.get("quantities", {}).items()
                },
                version=int(stored["version"]),
            )
        except AttributeError, LookupError, TypeError, ValueError, OverflowError:
            return None


def _won_and_lost(
    errors: Sequence[HorizonErrors],
) -> tuple[list[HorizonErrors], list[HorizonErrors]]:
    """Return the steps that are no ties."""
    won, lost = [], []
    largest = accumulate((one.persistence for one in errors), max)
    for one, so_far in zip(errors, largest, strict=True):
        bar = min(max(one.persistence, RETURNED * so_far), one.mean)
        if TIE * one.model < bar:
            won.append(one)
        elif one.model > max(TIE * bar, NEGLIGIBLE_VRMSE):
            lost.append(one)
    return won, lost


def _counted_losses(
    errors: Sequence[HorizonErrors],
    won: Sequence[HorizonErrors],
    lost: Sequence[HorizonErrors],
    accurate_steps: int,
) -> tuple[Sequence[HorizonErrors], tuple[str, ...]]:
    """Return the losses that count over the whole horizon, and a note on the others."""
    if not (won and lost):
        return lost, ()
    failed_at = next((e.steps for e in errors if e.persistence > PERSISTENCE_FAILS), math.inf)
    is_other_state = all(e.steps > accurate_steps and e.model < OTHER_STATE for e in lost)
    if is_other_state and accurate_steps >= LONG_AFTER * failed_at:
        return (), (
            f"From step {lost[0].steps} on it is worse than {lost[0].baseline}, long after "
            "persistence has failed. In a chaotic flow, every model ends so.",
        )
    if len(won) <= len(lost):
        return lost, ()
    passing = [
        one
        for one in lost
        if one.steps < won[0].steps or (one.steps < won[-1].steps and one.model < one.mean)
    ]
    lasting = [one for one in lost if one not in passing]
    if not passing:
        return lasting, ()
    steps = counted(len(passing), "step")
    return lasting, (f"It trails at {steps}, first at step {passing[0].steps} ({passing[0]}).",)


def _stored_channels(stored: Mapping[str, Any]) -> dict[str, float]:
    errors = {name: math.inf if error is None else float(error) for name, error in stored.items()}
    return dict(sorted(errors.items(), key=lambda item: -item[1]))


def _stored_errors(stored: Mapping[str, Any] | None) -> HorizonErrors | None:
    if stored is None:
        return None
    model = math.inf if stored["model"] is None else float(stored["model"])
    mean = float(stored.get("mean", math.inf))
    return HorizonErrors(int(stored["steps"]), model, float(stored["persistence"]), mean)
