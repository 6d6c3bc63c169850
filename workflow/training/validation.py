"""The exam: every so many training steps, a learner's loss on every held-out window.

It changes nothing in training; what it costs is counted. The journal has a line per exam, with the
loss by window, and one with the backward transfer; summary.json has the matrix.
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

PICTURES_S = 5.0  # between two pictures of what the model makes, at least


class Validator:
    """The held-out windows of a run, and what its learners know of them."""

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
        self.busy_s = 0.0  # that a learner spent on it
        self._held = self._taken = 0  # how many exams are due so far; of which the answers came

    def watch(
        self, host: Executor, team: LearnerGroup, step: int, moments: Mapping[str, Array]
    ) -> None:
        """Hold an exam if it is time for one, and learners have the weights of the run."""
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
        """The last exam, and the loss of the `first` and of the last weights on all samples."""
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
        """The newest window, normalised, and who takes what a learner makes of it."""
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
        """Particles of a held-out window beside those that the model makes in their place."""
        if "clouds" not in told:
            self._journal.write(MISSING, value="model", why=told["way"])
            return
        name, clouds = told["array"], told["clouds"]
        try:
            if self._normaliser is not None:
                clouds = self._normaliser.denormalise(name, clouds, moments)
            pictures = momentum_thumbnails(raw[name], clouds, window=window, way=told["way"])
        except (ValueError, LookupError, ArithmeticError) as e:  # clouds of another kind
            self._journal.write(MISSING, value="model", why=str(e))
            return
        for picture in pictures:
            self._journal.write(LEARNT, step=step, **picture)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """Windows and matrix as arrays, for a checkpoint."""
        held = np.array(self._taken, dtype=np.int64)
        return self.windows.state() | self.matrix.state() | {"held": held}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a state; CheckpointError when it is torn."""
        self._held = self._taken = int(state["held"])
        self.windows.load_state(state)
        self.matrix.load_state(state)


def mean_losses(told: Mapping[str, Any]) -> Terms:
    """Loss terms over the samples of all windows together."""
    rows, losses = told["rows"], told["losses"]
    total = sum(rows.values())
    terms = next(iter(losses.values()))
    return {t: sum(rows[w] * losses[w][t] for w in losses) / total for t in terms}
