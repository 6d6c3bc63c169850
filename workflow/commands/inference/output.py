"""Write the output through a helper process.

SST blocks its whole process while it waits for a reader, which would stop both the reading of the
source and Ctrl-C.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from workflow.data.types import Array
from workflow.errors import BillowError, ConfigError
from workflow.streams.writers.proxy import ProxyWriter, WriterSetup
from workflow.system.files import check_new_path
from workflow.system.process.signals import StopWaiting

ENGINES = {".sst": "SST", ".bp": "BP5", ".bp5": "BP5"}
PARAVIEW = ".pvd"
GRACE_S = 5.0  # that a stream's readers get after a stop request, and a file after an error


def check_output(path: Path) -> None:
    """Raise ConfigError unless the path names a new stream or file."""
    if path.suffix not in (*ENGINES, PARAVIEW) or "%" in path.name:
        raise ConfigError(f"--out {path}: name one stream (.sst) or one file (.bp5, .bp or .pvd).")
    if path.suffix == PARAVIEW:
        check_new_path(path.with_suffix(""))  # the folder of its datasets
    check_new_path(path)


class Output:
    """A context manager that ends the output cleanly unless its body raises an exception.

    Args:
        path: The stream or file.
        attributes: Constant text attributes.
        readers: Readers that a stream waits for before its first step.
        stopping: Returns whether a stop was requested, which limits the wait for readers.
    """

    def __init__(
        self, path: Path, attributes: Mapping[str, str], readers: int, stopping: Callable[[], bool]
    ) -> None:
        self._path = path
        self._stopping = stopping
        self._live = path.suffix == ".sst"
        self._breaking_off = False
        self._writer_failed = False
        self._grace_began = time.monotonic()
        setup = WriterSetup(
            engine=ENGINES[path.suffix],
            path=path,
            parameters={"RendezvousReaderCount": str(readers)} if self._live else {},
            attributes=dict(attributes),
        )
        self._writer = ProxyWriter(setup, pipelined=True, while_waiting=self._limit_wait)

    def put(self, arrays: Mapping[str, Array]) -> None:
        """Send a step as soon as the previous one is written.

        Raises:
            StopWaiting: A stop was requested, and the readers took nothing for `GRACE_S`.
        """
        self._grace_began = time.monotonic()
        try:
            self._writer.put_arrays(arrays)
        except BillowError:
            self._writer_failed = True
            raise

    def _limit_wait(self) -> None:
        """Raise StopWaiting once there has been a reason to give up for `GRACE_S`."""
        stream_stopped = self._live and self._stopping()
        if not (stream_stopped or self._breaking_off):
            self._grace_began = time.monotonic()
        elif time.monotonic() - self._grace_began > GRACE_S:
            raise StopWaiting

    def __enter__(self) -> Output:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._grace_began = time.monotonic()
        if kind is None:
            self._close()
        elif self._live or self._writer_failed:
            self._abandon()
        else:
            self._breaking_off = True
            with suppress(BillowError, StopWaiting):  # the body's own error matters more
                self._writer.break_off()  # closes the file and marks it as incomplete

    def _close(self) -> None:
        try:
            self._writer.close()
        except KeyboardInterrupt:  # includes StopWaiting
            self._abandon()
            raise

    def _abandon(self) -> None:
        self._writer.abandon()
        # A killed writer leaves its contact file. If it failed, the file may be another writer's.
        if self._live and not self._writer_failed:
            self._path.unlink(missing_ok=True)
