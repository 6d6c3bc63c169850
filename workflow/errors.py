"""Every error that Billow raises, in one tree.

    BillowError
    ├── ConfigError (ValueError)    the config or the command line is wrong: nothing was started
    ├── DataError (ValueError)      data is not what its reader needs
    ├── StreamError
    │   ├── StreamBroken            the other side is gone and did not say goodbye
    │   └── StreamTimeout           the other side did not come within our deadline
    ├── NodeLost                    a node of the run graph died, or was taken down
    │   └── PayloadLost             it lives; what it needed is gone with the machine that held it
    ├── ClusterLost                 the head of the cluster is gone, and all nodes with it
    ├── QuorumError                 too few learners are left for the run to go on
    ├── RunFailed                   `billow.run` or `billow.resume` ended in failure
    └── CheckpointError             a checkpoint is missing, torn, or not fit to use

A message gives name, wanted, got, and what to do. Errors of third-party engines are translated
into these in the one room where that engine lives.
"""

from pathlib import Path


def sanitise_text(text: object) -> str:
    """A text that may quote a stream, for a terminal: lines of printable characters."""
    return "".join(c if c.isprintable() or c in "\n\t" else "?" for c in str(text))


class BillowError(Exception):
    """Any error that Billow itself raises."""


class ConfigError(BillowError, ValueError):
    """The config or the command line is wrong; nothing was started."""


class DataError(BillowError, ValueError):
    """Data is not what its reader needs."""


class StreamError(BillowError):
    """A stream cannot do what was asked."""


class StreamBroken(StreamError):
    """The other side is gone and did not say goodbye."""


class StreamTimeout(StreamError):
    """The other side did not come within our deadline."""


class NodeLost(BillowError):
    """A node of the run graph died, or was taken down."""


class PayloadLost(NodeLost):
    """A node lives, but what a call of it needed is gone with the machine that held it."""


class ClusterLost(BillowError):
    """The head of the cluster is gone, and all nodes with it."""


class QuorumError(BillowError):
    """Too few learners are left for the run to go on."""


class RunFailed(BillowError):
    """A run started and failed. `billow.load_run(error.folder)` reads what it left."""

    def __init__(self, message: str, folder: Path | None = None) -> None:
        super().__init__(message)
        self.folder = folder


class CheckpointError(BillowError):
    """A checkpoint is missing, torn, or not fit to use."""
