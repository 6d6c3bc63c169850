"""Journal previews that compare a model's output with held-out particles or fields."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from workflow.errors import DataError
from workflow.monitor.field_previews import EVENT, field_previews
from workflow.monitor.thumbnails import LEARNT, MISSING, momentum_thumbnails
from workflow.protocols import Normaliser
from workflow.state.journal import Journal
from workflow.training.held_out import HeldOutWindows
from workflow.types import Array

log = logging.getLogger(__name__)

Arrays = Mapping[str, Array]

MIN_INTERVAL_S = 5.0
INTERVAL_SHARE = 0.15  # of the time so far, so that the number of previews grows logarithmically


def predicted_fields(chain: Sequence[Any], model: object) -> dict[str, Sequence[str]]:
    """Return the arrays that a model may predict as fields, with the records in each."""
    if not hasattr(model, "predict"):
        return {}
    target = getattr(model, "target", None)
    fields: dict[str, Sequence[str]] = {target: [target]} if isinstance(target, str) else {}
    for stage in chain:
        if hasattr(stage, "channel_names"):
            fields |= dict.fromkeys(stage.makes(), stage.records)
    return fields


class Previews:
    """Decides when to preview, and encodes the results.

    Attributes:
        method: The learner method to call, or "" if the learner has none.
    """

    def __init__(
        self,
        learner: object,
        *,
        fields: Mapping[str, Sequence[str]],
        normaliser: Normaliser | None,
        journal: Journal,
    ) -> None:
        self._fields, self._normaliser, self._journal = fields, normaliser, journal
        method = "predict" if fields else "imagine"
        self.method = method if hasattr(learner, method) else ""
        self._began = self._due = time.monotonic()

    def due(self) -> bool:
        """Return whether it is time for another preview."""
        return bool(self.method) and time.monotonic() >= self._due

    def request(
        self, step: int, windows: HeldOutWindows, moments: Arrays
    ) -> tuple[Arrays, Callable[[Any], None]]:
        """Return the argument for `method` from the newest window, and a handler for its result."""
        now = time.monotonic()
        self._due = now + max(MIN_INTERVAL_S, INTERVAL_SHARE * (now - self._began))
        window, raw, ready = windows.newest(moments)
        if self._fields:
            ready = {name: rows[:1] for name, rows in ready.items()}
        show = self._show_fields if self._fields else self._show_particles
        return ready, partial(show, step, window, raw, dict(moments))

    def _show_fields(
        self, step: int, window: str, raw: Arrays, moments: Arrays, predicted: Arrays
    ) -> None:
        for name in [name for name in self._fields if name in predicted and name in raw]:
            try:
                output = self._physical(name, predicted[name], moments)
                events = field_previews(raw[name][0], output[0], records=self._fields[name])
            except (ValueError, DataError) as e:  # such as a mean and a variance per channel
                log.warning("The live page will not show predictions of '%s': %s", name, e)
                self.method = ""
                return
            for event in events:
                self._journal.write(EVENT, step=step, window=window, **event)

    def _show_particles(
        self, step: int, window: str, raw: Arrays, moments: Arrays, told: Mapping[str, Any]
    ) -> None:
        if "clouds" not in told:
            self._journal.write(MISSING, value="model", why=told["way"])
            return
        name = told["array"]
        try:
            clouds = self._physical(name, told["clouds"], moments)
            pictures = momentum_thumbnails(raw[name], clouds, window=window, way=told["way"])
        except (ValueError, LookupError, ArithmeticError) as e:  # unsupported cloud layout
            self._journal.write(MISSING, value="model", why=str(e))
            return
        for picture in pictures:
            self._journal.write(LEARNT, step=step, **picture)

    def _physical(self, name: str, values: Array, moments: Arrays) -> Array:
        if self._normaliser is None:
            return values
        return self._normaliser.denormalise(name, values, moments)
