"""Explain a writer whose SST data transport, such as UCX or RDMA, this build of ADIOS2 lacks.

The engine names the transport only on standard error, and then raises the same exception as for a
stale contact file, which is worth retrying.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from workflow.errors import ConfigError
from workflow.system.memory_files import create_memory_file
from workflow.system.processes import STDERR

MISSING = re.compile(rb"The writer is using the (\S+) DataPlane")


@contextmanager
def explaining_transport(path: Path | str) -> Iterator[None]:
    """Hold back standard error while the body opens the stream at `path`.

    Raises:
        ConfigError: The body failed, and the engine printed that it lacks the writer's transport.
    """
    with open(create_memory_file("billow-stderr"), "rb", buffering=0) as held:
        original = os.dup(STDERR)
        os.dup2(held.fileno(), STDERR)
        try:
            yield
        except RuntimeError as e:
            held.seek(0)
            if not (found := MISSING.search(held.read())):
                raise
            os.ftruncate(held.fileno(), 0)
            transport = found[1].decode().upper()
            why = "this build of ADIOS2 lacks"
            if transport == "MPI":
                why = "needs readers that are MPI programs"
            raise ConfigError(
                f"{path}: the writer chose the {transport} data transport, which "
                f"{why}. Restart it with the SST engine parameter "
                "DataTransport=WAN: in WarpX, <diag>.adios2_engine.parameters.DataTransport = WAN; "
                'in PIConGPU and openPMD-api, {"adios2": {"engine": {"parameters": '
                '{"DataTransport": "WAN"}}}}.'
            ) from e
        finally:
            os.dup2(original, STDERR)
            os.close(original)
            held.seek(0)
            with suppress(OSError):
                os.write(STDERR, held.read())
