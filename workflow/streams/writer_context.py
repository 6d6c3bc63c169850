"""How a writer leaves its stream as a context manager: with a goodbye only after success."""

from __future__ import annotations

import abc
import logging
import os
from types import TracebackType
from typing import Self

log = logging.getLogger(__name__)


class WriterContext(abc.ABC):
    """Closes after success, and abandons after an error: a failure never looks like an end."""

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
