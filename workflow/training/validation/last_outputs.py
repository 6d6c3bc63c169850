"""The samples of a single simulation that are later than all training samples.

Only they can show that a model wins. See `workflow.ingest.holding_out.NewestOutputs`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from workflow.data.types import Array
from workflow.runtime.executor import Executor
from workflow.system.prefixes import under, with_prefixes
from workflow.training.validation.held_out import HeldOutWindows

PREFIX = "last"  # in the validator's state


class LastOutputs:
    """Keeps the outputs that it is given, until the run trains on a later one.

    Attributes:
        windows: Has one for each output.
        pending: For each output that is yet to be fetched, references to lists of its samples.
    """

    def __init__(self, make_windows: Callable[[], HeldOutWindows]) -> None:
        self._make_windows = make_windows
        self.windows = make_windows()
        self.pending: list[list[Any]] = []

    def fetch_new(self, executor: Executor) -> None:
        self.windows.fetch_new(executor, self.pending)

    def clear(self) -> None:
        self.pending.clear()
        if len(self.windows):
            self.windows = self._make_windows()

    def state(self) -> dict[str, Array]:
        return with_prefixes({PREFIX: self.windows.state()}) if len(self.windows) else {}

    def load_state(self, state: Mapping[str, Array]) -> None:
        if own := under(f"{PREFIX}/", state):
            self.windows.load_state(own)
