"""Use a plain function as a transform."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import numpy as np

from workflow.data.abilities.transform_abilities import DeclaresAugmentation, HasWindows, supports
from workflow.data.plugins import Call, parameters_of
from workflow.data.protocols import Transform
from workflow.data.types import Dropped, Frame
from workflow.errors import ConfigError

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Function:
    """The plug-in behind a chain entry whose `use` names a function.

    The function takes the frame, or its arrays if the first parameter is called `arrays`, and
    optionally `rng`. It returns a mapping of arrays to add or replace, a Frame, or Dropped. Its
    attribute `augments` says whether it is left out of evaluation and inference.

    Attributes:
        function: The function and its further arguments.
        records: Stream records to read.
        all_required: Whether to drop a frame that lacks any of them, rather than only one that
            lacks a record which the function accesses.
        outputs: Shapes of the arrays that it adds to the sample; None matches any.
    """

    function: Call
    records: tuple[str, ...] = ()
    all_required: bool = True
    outputs: Mapping[str, tuple[int | None, ...] | None] = field(default_factory=dict)

    @property
    def augments(self) -> bool | None:
        """The function's own attribute, or None if it has none."""
        target = self.function.target
        return target.augments if supports(target, DeclaresAugmentation) else None

    @cached_property
    def draws(self) -> bool:
        """Whether the function takes a random generator."""
        return "rng" in (parameters_of(self.function.target) or ())

    @cached_property
    def takes_arrays(self) -> bool:
        """Whether the function gets only the frame's arrays."""
        return next(iter(parameters_of(self.function.target) or ()), None) == "arrays"

    def needs(self) -> tuple[str, ...]:
        return self.records

    def optional(self) -> tuple[str, ...]:
        return () if self.all_required else self.records

    def makes(self) -> Mapping[str, tuple[int | None, ...] | None]:
        return self.outputs

    def check_place(self, chain: Sequence[Transform]) -> None:
        later = chain[chain.index(self) :]
        windows = [stage.windows for stage in later if supports(stage, HasWindows)]
        if self.draws and any(window and window.history for window in windows):
            log.warning(
                "'%s' draws other random numbers for each frame of a time window. If it flips or "
                "crops, move it after NextStep, so that input and target match.",
                self.function.use,
            )

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        first = dict(frame.arrays) if self.takes_arrays else frame
        keywords = {"rng": rng} if self.draws else {}
        try:
            result = self.function(first, **keywords)
        except KeyError as e:  # a record that the frame lacks, or else a bug in the function
            path = str(e).strip("'")
            present = {*frame.arrays, *(name.rpartition("/")[0] for name in frame.arrays)}
            if not {path, path.rpartition("/")[0]} & (set(self.records) - present):
                raise
            return Dropped(key=frame.key, by=type(self).__name__, reason=f"missing: {path}")
        if isinstance(result, Mapping):
            arrays = {name: np.asarray(array) for name, array in result.items()}
            return replace(frame, arrays={**frame.arrays, **arrays})
        if not isinstance(result, Frame | Dropped):
            raise ConfigError(
                f"transform '{self.function.use}' must return a dict of arrays, a Frame or "
                f"Dropped, got {type(result).__name__}."
            )
        return result
