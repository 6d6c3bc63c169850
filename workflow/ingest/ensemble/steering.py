"""Let a design plug-in choose the parameters of new members from the losses so far."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from workflow.config.ensemble import EnsembleConfig
from workflow.data.plugins import Call, show
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.ingest.ensemble.design import PROPOSALS, Design, MemberSpec
from workflow.ingest.ensemble.history import History
from workflow.ingest.ensemble.member_losses import Observation, member_losses
from workflow.ingest.ensemble.space import ParameterSpace
from workflow.state.journal import number
from workflow.state.journal_reader import JournalTail
from workflow.system.tracebacks import describe_error

KEY = "source.ensemble.design"
ADAPTIVE = "workflow.ingest.ensemble.adaptive:Adaptive"
LOSS = "ensemble/batch"  # journal event: the `iterations` of a micro-batch, its `loss` or `losses`
RECENT = 16  # observations per member that are used, from the last `KEPT`
MIN_RECENT = 256
KEPT = 2**14


@dataclass(frozen=True, kw_only=True)
class MemberLoss:
    """A training member that has started.

    Attributes:
        index: Its position in the ensemble.
        parameters: By name.
        point: The same in the unit cube, (parameters,); see `ParameterSpace`.
        loss: Its mean training loss with recent weights; None if it was not trained on lately.
        failed: Whether it has failed all its attempts.
    """

    index: int
    parameters: dict[str, Any]
    point: Array
    loss: float | None
    failed: bool = False


Propose = Callable[[Sequence[MemberLoss], ParameterSpace, np.random.Generator], Any]


def build_proposer(ensemble: EnsembleConfig) -> Propose:
    """Return the function, or the method `propose`, of a steered ensemble's design."""
    call = Call.of(ADAPTIVE if ensemble.design == "adaptive" else ensemble.design, KEY)
    if isinstance(call.target, type) and not hasattr(call.target, "propose"):
        raise ConfigError(f"{KEY}: {call.use} has no method propose(members, space, rng).")
    try:
        plugin = call.resolve()
    except Exception as e:  # a plug-in may raise anything
        raise ConfigError(f"{KEY}: {call.use} cannot be built: {describe_error(e)}") from e
    propose: Propose = getattr(plugin, "propose", plugin)
    return propose


class SteeredDesign:
    """Moves the training members of a Sobol design, given the losses in a run's journal."""

    def __init__(self, design: Design, propose: Propose, history: History, folder: Path) -> None:
        self._design = design
        self._propose = propose
        self._history = history
        self._tail = JournalTail(folder)
        self._observations: deque[Observation] = deque(maxlen=KEPT)

    def member(self, index: int) -> MemberSpec:
        """Return the next member. Held-out members stay in place, so validation is unbiased.

        Raises:
            ConfigError: The plug-in fails, or proposes parameters outside their ranges.
        """
        usual = self._design.member(index)
        if usual.held_out:
            return usual
        members = self._members()
        space = self._design.space
        try:
            proposed = self._propose(members, space, self._design.rng(PROPOSALS, index))
            if proposed is None:
                return usual
            if not isinstance(proposed, Mapping):
                raise ConfigError(f"it must return a dict of parameters, got {show(proposed)}.")
            parameters = {name: np.asarray(value).item() for name, value in proposed.items()}
            return replace(usual, parameters=parameters, point=space.point(parameters))
        except Exception as e:  # a plug-in may raise anything
            raise ConfigError(f"{KEY} failed for member {index}: {describe_error(e)}") from e

    def _members(self) -> list[MemberLoss]:
        self._read_losses()
        started = [member for member in self._history.members if not member.spec.held_out]
        recent = list(self._observations)[-max(MIN_RECENT, RECENT * len(started)) :]
        losses = member_losses(recent)
        return [
            MemberLoss(
                index=member.spec.index,
                parameters=dict(member.spec.parameters),
                point=np.array(member.spec.point),
                loss=losses.get(member.spec.index),
                failed=member.state == "failed",
            )
            for member in started
        ]

    def _read_losses(self) -> None:
        owners = self._history.owners
        for event in self._tail.each():
            if event["event"] != LOSS or max(event["iterations"]) >= len(owners):
                continue
            members = [owners[iteration] for iteration in event["iterations"]]
            if "losses" in event:
                for member, loss in zip(members, event["losses"], strict=True):
                    self._observe([member], number(loss))
            else:
                self._observe(members, number(event["loss"]))

    def _observe(self, members: Sequence[int], loss: float | None) -> None:
        if loss is not None and math.isfinite(loss):
            self._observations.append(Observation(members, loss))
