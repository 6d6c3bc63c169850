"""Read files in a helper process, so that a library's crash on a damaged file is a DataError."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from workflow.data.types import Array
from workflow.errors import BillowError, ConfigError, DataError
from workflow.streams.hdf5.contents import ApiContents, OpenFile, Skipped
from workflow.streams.openpmd.step import Span
from workflow.system.install import install_command
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.process.service import Service

ANSWER_S = 30.0  # request timeout; a damaged file can cause an infinite loop
DATA_S = 300.0  # timeout for the data of one iteration
COPY_BELOW_BYTES = 2**26  # a caller may keep the frames of thousands of small iterations


class FileService(Service):
    """The `OpenFile` in the helper process. h5py reads HDF5, and openPMD-api the rest."""

    def __init__(self) -> None:
        self._file: OpenFile | None = None

    def open(self, path: Path, unclosed: bool, random_access: bool) -> None:
        with suppress(Exception):  # a damaged file must not cost the next one
            self.close()
        if path.is_dir() or path.suffix == ".json":
            from workflow.streams.hdf5.openpmd_api_file import OpenPmdApiFile

            self._file = OpenPmdApiFile(path, unclosed=unclosed, random_access=random_access)
        else:
            from workflow.streams.hdf5.h5py_file import H5pyFile

            self._file = H5pyFile(path, unclosed=unclosed)

    def next(self) -> ApiContents | Skipped | None:
        return None if self._file is None else self._file.next()

    def spans(self, variable: str) -> list[Span]:
        return self._open_file().spans(variable)

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        return self._open_file().fetch(wanted)

    def release(self) -> None:
        if self._file is not None:
            self._file.release()

    def close(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            file.close()

    def explain(self, error: Exception) -> BillowError:
        """Turn any error of a library into a DataError of one line."""
        return DataError(" ".join(f"{type(error).__name__}: {error}".split())[:300])

    def _open_file(self) -> OpenFile:
        if self._file is None:  # this process replaces one that crashed
            raise ValueError("the file is no longer open")
        return self._file


class FileClient:
    """An `OpenFile` in a helper process, which starts on demand and again after a crash.

    All methods raise DataError if the library fails, crashes or hangs.

    Raises:
        ConfigError: The extra `hdf5` is not installed.
    """

    def __init__(self) -> None:
        if not (find_spec("h5py") and find_spec("openpmd_api")):
            raise ConfigError(
                "HDF5, JSON and blosc-compressed BP files require h5py and openpmd-api. Run: "
                f"{install_command('hdf5')}"
            )
        self._helper: HelperProcess[FileService] | None = None

    def open(self, path: Path, *, unclosed: bool = False, random_access: bool = False) -> None:
        """Open a file in place of the previous one.

        Args:
            path: The file, or a BP folder.
            unclosed: Its writer did not close it, so its last iteration may be incomplete.
            random_access: It has no steps, as with ADIOS2's FlattenSteps.
        """
        self._call(ANSWER_S, FileService.open, path, unclosed, random_access)

    def next(self) -> ApiContents | Skipped | None:
        return self._call(ANSWER_S, FileService.next)

    def spans(self, variable: str) -> list[Span]:
        return self._call(ANSWER_S, FileService.spans, variable)

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        return self._call(DATA_S, FileService.fetch, list(wanted))

    def release(self) -> None:
        self._call(ANSWER_S, FileService.release)

    def close(self) -> None:
        """End the helper process."""
        if self._helper is not None:
            self._helper.close()
            self._helper = None

    def _call[*Arguments, T](
        self,
        timeout_s: float,
        method: Callable[[FileService, *Arguments], T],
        *arguments: *Arguments,
    ) -> T:
        try:
            if self._helper is None:
                self._helper = HelperProcess(
                    FileService, quiet=True, copy_below_bytes=COPY_BELOW_BYTES
                )
            return self._helper.call(method, *arguments, timeout_s=timeout_s)
        except HelperLost as e:
            self.close()
            raise DataError(f"the reader process died: {e}") from e
