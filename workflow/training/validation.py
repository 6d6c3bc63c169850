"""Periodic validation: evaluate one learner on every held-out window.

Validation does not affect the weights, and its duration is recorded. Each pass journals the loss by
window and the backward transfer. summary.json contains the forgetting matrix.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from workflow.config.schema import HeldOutConfig
from workflow.monitor.thumbnails import LEARNT, MISSING, momentum_thumbnails
from workflow.protocols import Normaliser
from workflow.runtime.executor import ActorHandle, Executor, gather_results
from workflow.state.forgetting import ForgettingMatrix
from workflow.state.journal import Journal
from workflow.training.held_out import HeldOutWindows
from workflow.training.learner_group import LearnerGroup
from workflow.types import Array

Terms = dict[str, float]

PICTURES_S = 5.0  # minimum interval between previews of the model's output


class Validator:
    """Holds a run's validation windows and tracks the loss on them."""

    def __init__(
        self,
        config: HeldOutConfig,
        learner: object,
        *,
        normaliser: Normaliser | None,
        journal: Journal,
    ) -> None:
        self._config, self._journal, self._normaliser = config, journal, normaliser
        self._imagines = hasattr(learner, "imagine")
        self._pictured_at = 0.0  # time.monotonic()
        self.windows = HeldOutWindows(
            windows=config.windows, keep=config.keep, normaliser=normaliser
        )
        self.matrix = ForgettingMatrix()
        self.busy_s = 0.0  # learner time spent on validation
        self._held = self._taken = 0  # index of the last pass requested; of the last completed

    def watch(
        self, host: Executor, team: LearnerGroup, step: int, moments: Mapping[str, Array]
    ) -> None:
        """Start a validation pass if one is due and the learners are initialised."""
        due = step // self._config.evaluate_every
        if due > self._held and len(self.windows) and team.initial_state is not None:
            self._held = due
            questions = host.keep(self.windows.arrays(moments, rows=self._config.evaluate_rows))
            team.evaluate(questions, partial(self._take, step))
            if self._imagines and time.monotonic() > self._pictured_at:
                self._pictured_at = time.monotonic() + PICTURES_S
                ready, take = self._newest(step, moments)
                team.evaluate(host.keep(ready), take, method="imagine")

    def conclude(
        self, host: Executor, node: ActorHandle, step: int, moments: Mapping[str, Array], first: Any
    ) -> dict[str, Terms]:
        """Validate once more; return the "first" and "last" weights' losses on all samples."""
        if not len(self.windows):
            return {}
        questions = host.keep(self.windows.arrays(moments, rows=self._config.evaluate_rows))
        everything = host.keep(self.windows.arrays(moments, rows=self._config.keep))
        calls = {
            "exam": host.call(node, "evaluate_windows", questions),
            "first": host.call(node, "evaluate_windows", everything, first),
            "last": host.call(node, "evaluate_windows", everything),
        }
        if self._imagines:
            ready, show = self._newest(step, moments)
            calls["imagined"] = host.call(node, "imagine", host.keep(ready))
        told = gather_results(host, calls)
        if "imagined" in told:
            show(told.pop("imagined"))
        if "exam" in told:
            self._take(step, told.pop("exam"))
        return {name: mean_losses(answer) for name, answer in told.items()}

    def _take(self, step: int, told: Mapping[str, Any]) -> None:
        terms = mean_losses(told)
        self._journal.write("learner/heldout_loss", step=step, value=terms["total"], terms=terms)
        losses = {window: terms["total"] for window, terms in told["losses"].items()}
        self.matrix.add(step, losses)
        self.busy_s += told["busy_s"]
        self._taken = step // self._config.evaluate_every
        self._journal.write("forgetting/loss", step=step, terms=losses, busy_s=told["busy_s"])
        transfer = self.matrix.backward_transfer()
        if transfer is not None:
            self._journal.write("forgetting/backward_transfer", step=step, value=transfer)

    def _newest(self, step: int, moments: Mapping[str, Array]) -> tuple[Any, Callable[[Any], None]]:
        """Return the newest window's normalised arrays and a callback for the model's output."""
        window, raw, ready = self.windows.newest(moments)
        return ready, partial(self._show, step, window, raw, dict(moments))

    def _show(
        self,
        step: int,
        window: str,
        raw: Mapping[str, Array],
        moments: Mapping[str, Array],
        told: Mapping[str, Any],
    ) -> None:
        """Journal thumbnails that compare a window's particles with generated ones."""
        if "clouds" not in told:
            self._journal.write(MISSING, value="model", why=told["way"])
            return
        name, clouds = told["array"], told["clouds"]
        try:
            if self._normaliser is not None:
                clouds = self._normaliser.denormalise(name, clouds, moments)
            pictures = momentum_thumbnails(raw[name], clouds, window=window, way=told["way"])
        except (ValueError, LookupError, ArithmeticError) as e:  # unsupported cloud layout
            self._journal.write(MISSING, value="model", why=str(e))
            return
        for picture in pictures:
            self._journal.write(LEARNT, step=step, **picture)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """Return the windows and the forgetting matrix as arrays."""
        held = np.array(self._taken, dtype=np.int64)
        return self.windows.state() | self.matrix.state() | {"held": held}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state; raise CheckpointError if it is corrupt."""
        self._held = self._taken = int(state["held"])
        self.windows.load_state(state)
        self.matrix.load_state(state)


def mean_losses(told: Mapping[str, Any]) -> Terms:
    """Average each loss term over all windows, weighted by sample count."""
    rows, losses = told["rows"], told["losses"]
    total = sum(rows.values())
    terms = next(iter(losses.values()))
    return {t: sum(rows[w] * losses[w][t] for w in losses) / total for t in terms}
