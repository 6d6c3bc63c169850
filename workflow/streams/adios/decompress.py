"""Read compressed BP variables through openPMD-api.

The adios2 wheel lacks blosc, which the openPMD-api wheel has. Metadata still comes from Billow's
own reader, so compression does not change records or boxes.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from workflow.data.types import Array
from workflow.errors import ConfigError, DataError
from workflow.streams.files.bp import is_flattened
from workflow.streams.hdf5.client import FileClient
from workflow.streams.hdf5.contents import ApiContents
from workflow.streams.openpmd.step import Span


class Decompressor:
    """Keeps an openPMD-api process, started on first use, at the reader's iteration."""

    def __init__(self) -> None:
        self._client: FileClient | None = None
        self._wanted: tuple[Path, int, str] | None = None  # file, iteration, base path
        self._file: Path | None = None
        self._contents: ApiContents | None = None

    def select(self, file: Path, iteration: int, base: str) -> None:
        """Set the iteration that `fetch` reads."""
        self._wanted = file, iteration, base

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        """See `StreamStep.fetch`."""
        if self._wanted is None or not all(n.startswith(self._wanted[2]) for n, _ in wanted):
            raise DataError("it is not part of an openPMD iteration")
        file, iteration, base = self._wanted
        try:
            client = self._client = self._client or FileClient()
            if file != self._file:
                client.open(file, random_access=is_flattened(file))
                self._file, self._contents = file, None
            while self._contents is None or self._contents.number != iteration:
                if (found := client.next()) is None:
                    raise DataError(f"iteration {iteration} was not found")
                self._contents = found if isinstance(found, ApiContents) else None
            theirs = self._contents.base
            return client.fetch([(theirs + n.removeprefix(base), span) for n, span in wanted])
        except (ConfigError, DataError) as e:
            self._file = None
            raise DataError(str(e)) from e

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
