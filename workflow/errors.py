"""Billow's exception hierarchy.

    BillowError
    ├── ConfigError (ValueError)    invalid config or command line; nothing was started
    │   └── OtherGeneration         a stream's writer has an ADIOS2 that cannot talk to this one
    ├── DataError (ValueError)      missing or malformed data
    │   └── IterationSkipped        one iteration of a file is unusable; reading can continue
    ├── StreamError
    │   ├── StreamBroken            the peer disappeared without closing the stream
    │   │   └── StaleContact        the writer is no longer at the address in its contact
    │   └── StreamTimeout           the peer did not connect or respond in time
    ├── NodeLost                    an actor died or was killed
    │   ├── Unresponsive            it was killed because it did not answer a call
    │   ├── ConsequentLoss          it was ended because of a fault that is reported by itself
    │   │   └── DeliberateLoss      or although it has not failed
    │   ├── DeviceFailed            its GPU raised an error, and the process cannot use it again
    │   ├── StartRefused            a learner cannot work where it was started, as on a bad GPU
    │   └── PayloadLost             an input of a call was lost with the machine that stored it
    ├── ClusterLost                 Ray did not start, or a process that it needs has ended
    ├── MachineLimit                a disk is full, or a `ulimit` is too low
    ├── QuorumError                 too few learners or reducers are available or agree
    │   └── NonFiniteLoss           the loss or its gradient is NaN or infinite in every step
    ├── RunFailed                   `billow.run` or `billow.resume` ended in failure
    └── CheckpointError             a checkpoint is missing, corrupt, incompatible or unwritable
        ├── ChangedCode             its model no longer has the code of its training
        └── UntrustedCode           it names code that the user has not allowed

Messages say what is wrong, where, and what to do. Exceptions from a third-party engine are
translated in the module that wraps the engine.
"""

from pathlib import Path

MISPLACED = "it was given an excluded GPU"  # the message of a DeliberateLoss
NOT_STARTED = "its start was given up"  # begins another; the failure is reported by itself
CONTEXT = "Note: "  # begins the notes of `add_context`


def add_context(error: BaseException, text: str) -> None:
    """Attach what a user needs to understand an error. It is shown in place of the traceback."""
    error.add_note(CONTEXT + text)


def context_of(error: BaseException) -> list[str]:
    """Return the notes that `add_context` attached to an error."""
    return [note for note in getattr(error, "__notes__", ()) if note.startswith(CONTEXT)]


# Ends each refusal of a record that the source lacks.
INIT_ADVICE = "`billow init --from OUTPUT` writes a config that fits a simulation's output."


def sanitise_text(text: object) -> str:
    """Replace unprintable characters with "?", so that text from a stream is safe to print."""
    return "".join(c if c.isprintable() or c in "\n\t" else "?" for c in str(text))


class BillowError(Exception):
    """Base class of Billow's exceptions."""


class ConfigError(BillowError, ValueError):
    """The config or the command line is invalid; nothing was started."""


class DataError(BillowError, ValueError):
    """Data is missing or malformed, such as an array with the wrong name or shape."""


class IterationSkipped(DataError):
    """One iteration or file of a recording is unusable. The reader has moved past it."""


class StreamError(BillowError):
    """A stream operation failed."""


class StreamBroken(StreamError):
    """The peer disappeared without closing the stream."""


class StaleContact(StreamBroken):
    """The writer of a contact is no longer at its address."""


class OtherGeneration(ConfigError):
    """A stream's writer has a version of ADIOS2 that cannot talk to the reader's."""


class StreamTimeout(StreamError):
    """The peer did not connect or respond within the timeout."""


class NodeLost(BillowError):
    """An actor died or was killed."""


class Unresponsive(NodeLost):
    """An actor was killed because it did not answer a call in time."""


class ConsequentLoss(NodeLost):
    """Billow ends an actor because of a fault or a decision that is reported by itself."""


class DeliberateLoss(ConsequentLoss):
    """Billow ends an actor that has not failed, so its replacement is not counted as a restart."""


class DeviceFailed(NodeLost):
    """An actor's GPU raised an error, after which its process cannot use it again."""


class StartRefused(NodeLost):
    """A learner cannot work where it was started, for example because its GPU is unusable."""


class PayloadLost(NodeLost):
    """An input of a call was lost with the machine that stored it; the actor is still alive."""


class ClusterLost(BillowError):
    """Ray did not start, or a process that it cannot work without has ended."""


class MachineLimit(BillowError):
    """A disk or shared memory is full, or a limit on open files or address space is too low."""


class QuorumError(BillowError):
    """The run cannot continue because too few learners or reducers are available or agree."""


class NonFiniteLoss(QuorumError):
    """The run cannot continue because the loss or its gradient stays NaN or infinite."""


class RunFailed(BillowError):
    """A run started and then failed.

    Attributes:
        folder: The run folder, if known. Pass it to `billow.load_run` to inspect the run.
    """

    def __init__(self, message: str, folder: Path | None = None) -> None:
        super().__init__(message)
        self.folder = folder


class CheckpointError(BillowError):
    """A checkpoint is missing, corrupt or incompatible, or cannot be written."""


class ChangedCode(CheckpointError):
    """The code of a model or of its transforms is no longer that of its training."""


class UntrustedCode(CheckpointError):
    """An export, or the run of another user, names code outside the trusted packages."""
