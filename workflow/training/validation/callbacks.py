"""Have a learner run the config's `callbacks`, and record their results.

Training waits for them, so a callback that stops the run does so at its own step.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from workflow.config.loader import Config
from workflow.data import plugins
from workflow.data.protocols import Normaliser
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.scoring.callbacks import METHOD, CallbackRequest, CallbackResults
from workflow.state.images import write_image
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.validation.held_out import HeldOutWindows

log = logging.getLogger(__name__)

RUN = "run_callbacks"  # the learner's method


def check_callbacks(config: Config, learner: object) -> None:
    """Raise ConfigError if a callback cannot be imported or called. None is constructed."""
    for i, spec in enumerate(config.callbacks):
        call = plugins.Call.of(spec, f"callbacks.{i}")
        if isinstance(call.target, type) and not callable(getattr(call.target, METHOD, None)):
            raise ConfigError(
                f"callbacks.{i}: {call.use} has no method {METHOD}(model, samples, step)."
            )
        if not hasattr(learner, RUN):
            raise ConfigError(
                f"callbacks need a learner that derives from TorchLearner, but learners.use is "
                f"'{config.learners.use}'."
            )


class CallbackScheduler:
    """Calls the callbacks once for each step at which they are wanted.

    Args:
        driver: The run's shared services.
        config: The run's config.
        folder: The run folder, which receives the images.
        learners: One of them runs the callbacks.
        windows: The validation samples.
        normaliser: That of the run.
        describe: Returns `CallbackRequest.facts`.
        first_step: The step at which the run starts or resumes.

    Attributes:
        stop: Why a callback wants the run to end, or "".
    """

    def __init__(
        self,
        driver: DriverContext,
        config: Config,
        *,
        folder: Path,
        learners: LearnerGroup,
        windows: HeldOutWindows,
        normaliser: Normaliser | None,
        describe: Callable[[], Mapping[str, Any]],
        first_step: int,
    ) -> None:
        self._driver = driver
        self._config = config
        self._folder = folder
        self._learners = learners
        self._windows = windows
        self._normaliser = normaliser
        self._describe = describe
        self._requested_step = max(0, first_step - 1)
        self._recorded_step = -1
        self._request: CallbackRequest | None = None
        self._call: ActorFuture | None = None
        self._warned: set[str] = set()
        self.stop = ""

    def can_run(self) -> bool:
        """Return whether there are callbacks, and samples for them."""
        return bool(self._config.callbacks and len(self._windows))

    def pending(self) -> bool:
        """Return whether a learner is running them."""
        return self._call is not None and self._call in self._driver.dispatcher

    def watch(self, step: int, moments: Mapping[str, Array]) -> None:
        """Start them if a validation is due. Call this between steps."""
        every = self._config.validation.evaluate_every
        if not self.can_run() or step // every <= self._requested_step // every:
            return
        nodes = self._learners.evaluators()
        if nodes and self._learners.initial_state is not None:
            self.run(nodes[0], step, moments)

    def run(self, node: ActorHandle, step: int, moments: Mapping[str, Array]) -> ActorFuture:
        """Return the call for a learner's current weights, starting it unless there is one."""
        is_valid = self.pending() or self._recorded_step == step
        if self._call is not None and self._requested_step == step and is_valid:
            return self._call
        samples = self._windows.selection(self._config.validation.evaluate_samples)
        self._requested_step = step
        self._request = CallbackRequest(
            specs=self._config.callbacks,
            step=step,
            samples=[sample.arrays for sample in samples],
            normaliser=self._normaliser,
            moments=dict(moments),
            facts=self._describe(),
            batch_size=self._config.replay.batch_size,
        )
        request = self._driver.executor.keep(self._request)
        self._call = self._learners.validate(node, RUN, request, take=partial(self._record, step))
        return self._call

    def repeat(
        self, node: ActorHandle, step: int, moments: Mapping[str, Array], state: Any
    ) -> ActorFuture:
        """Repeat the last `run` with the referenced state of an earlier step, without a record."""
        assert self._request is not None
        request = dataclasses.replace(self._request, step=step, moments=moments)
        return self._learners.validate(node, RUN, self._driver.executor.keep(request), state)

    def _record(self, step: int, results: CallbackResults) -> None:
        journal = self._driver.journal
        self._recorded_step = step
        self.stop = self.stop or results.stop
        if results.numbers:
            journal.write("callback/numbers", step=step, terms=results.numbers)
        errors = dict(results.errors)
        for name, png in results.images.items():
            try:
                write_image(self._folder, journal, step=step, name=name, png=png)
            except OSError as e:
                errors[name] = f"the image cannot be saved: {e}"
        for use, why in errors.items():
            journal.write("callback/failed", step=step, value=use, why=why)
            if use not in self._warned:
                self._warned.add(use)
                log.warning(
                    "The callback %s failed at step %d; training goes on. %s", use, step, why
                )
