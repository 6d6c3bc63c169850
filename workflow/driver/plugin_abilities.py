"""Optional members of plug-ins that only planning reads. Test for them with `supports`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol


class ChecksItself(Protocol):
    """A normaliser or a learner class that can refuse a config before the run starts."""

    def check(self, *arguments: Any, **options: Any) -> None:
        """Raise ConfigError, given the samples' shapes, or the model and the optimizer."""


class HasLag(Protocol):
    """A replay policy that uses the losses of samples."""

    @property
    def lag(self) -> int:
        """The number of training steps after which it receives them."""


class HasBoxIndices(Protocol):
    """A transform that selects boxes by their indices."""

    @property
    def indices(self) -> Sequence[int]: ...


class KeepsStatistics(Protocol):
    """A model that may be normalised with the statistics of its pretrained weights."""

    @property
    def keep_statistics(self) -> bool:
        """None or absent leaves it to the run."""


class ComputesGradients(Protocol):
    """A learner class; see `workflow.protocols.Learner`."""

    def gradient(self, *arguments: Any) -> Any: ...
