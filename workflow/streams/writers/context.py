"""Context manager support for stream writers."""

from __future__ import annotations

import abc
import logging
import os
from types import TracebackType
from typing import Self

log = logging.getLogger(__name__)


class WriterContext(abc.ABC):
    """Closes on success and abandons on error, so a failure never looks like a clean end."""

    @abc.abstractmethod
    def close(self) -> None: ...

    @abc.abstractmethod
    def abandon(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
        else:
            log.warning("the stream is abandoned in process %d after %s", os.getpid(), kind)
            self.abandon()
