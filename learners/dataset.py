"""The PyTorch side of `billow.dataset`: a client of the server in `workflow.driver.dataset`."""

from __future__ import annotations

import math
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import IterableDataset, default_collate, get_worker_info
from torch.utils.data._utils.collate import default_collate_fn_map

from learners.data.inputs import VALID
from workflow.data.abilities.ragged import is_ragged
from workflow.data.protocols import Normaliser
from workflow.data.types import Array, Key
from workflow.errors import CheckpointError, ConfigError, DataError, RunFailed
from workflow.system.messages import Arrays, Channel
from workflow.system.process.stop_listener import StopListener

STATE_FORMAT = 1
POSITION = {"checkpoint": str, "token": str, "position": int}  # the entries that the server reads
ERRORS = {kind.__name__: kind for kind in (CheckpointError, ConfigError, DataError)}
LIGHTNING = ("lightning.", "pytorch_lightning.")
_BATCHED_TWICE = (
    "billow.dataset yields whole batches, which this DataLoader stacks along a further axis. "
    "Use DataLoader(dataset, batch_size=None), and set replay.batch_size in the config."
)
_READS_AHEAD = (
    "Lightning reads one batch ahead, so a run that resumes from this state skips one. For an "
    "exact resume, let your data module keep the batch in on_before_batch_transfer, and save "
    "state_dict(after=batch)."
)


@dataclass(frozen=True)
class Scaling:
    """A normaliser with fixed statistics, applied to tensors of shape (batch, ...)."""

    normaliser: Normaliser | None
    moments: Mapping[str, Array]

    def apply(self, method: str, name: str, values: torch.Tensor | Array) -> torch.Tensor:
        """Return the result of "normalise" or "denormalise", detached, on the input's device."""
        tensor = torch.as_tensor(values).detach()
        if self.normaliser is None:
            return tensor
        if not self.moments:
            raise DataError(f"Cannot {method} '{name}' before the first batch has been read.")
        array = tensor.cpu().to(torch.promote_types(tensor.dtype, torch.float32)).numpy()
        result = getattr(self.normaliser, method)(name, array, self.moments)
        return torch.as_tensor(result, device=tensor.device)


class TensorBatch(dict[str, torch.Tensor]):
    """Normalised tensors of shape (batch, ...), by array name.

    Invalid cells are 0. An array that has any comes with "<name>:valid"; see `valid`. Trainers
    rebuild a batch as `type(batch)(items)`, so its attributes belong to a class of its own.

    Attributes:
        sample_keys: The (stream, iteration, box) of each row of a training batch.
        scaling: The statistics that the batch was normalised with.
        shapes: The shapes before any collation by a DataLoader.
        step: The number of training batches before this one; None for validation samples.
    """

    sample_keys: tuple[Key, ...]
    scaling: Scaling
    shapes: Mapping[str, tuple[int, ...]]
    step: int | None

    def __reduce__(self) -> tuple[Any, ...]:
        return _make_batch, (dict(self), self.sample_keys, self.scaling, self.shapes, self.step)

    def to(self, *arguments: Any, **options: Any) -> TensorBatch:
        """Return the batch after `Tensor.to`. Only floating-point tensors change their type."""
        moved = {n: t.to(*arguments, **options) for n, t in self.items()}
        kept = {n: moved[n].to(t.dtype) for n, t in self.items() if not t.is_floating_point()}
        return _make_batch(moved | kept, self.sample_keys, self.scaling, self.shapes, self.step)

    def valid(self, name: str) -> torch.Tensor:
        """Return which cells of an array are valid, as a Boolean tensor of its shape."""
        marked = self.get(name + VALID)
        return torch.ones_like(self[name], dtype=torch.bool) if marked is None else marked

    def denormalise(self, name: str, values: torch.Tensor | Array | None = None) -> torch.Tensor:
        """Convert `values` to the physical units of the array `name`.

        By default they are `self[name]`, with NaN in its invalid cells.
        """
        if values is None:
            values = self[name]
            if name + VALID in self:
                values = values.masked_fill(~self.valid(name), torch.nan)
        if name in self.shapes and values.ndim != len(self.shapes[name]):
            raise DataError(
                f"Cannot denormalise shape {tuple(values.shape)} as '{name}', which has shape "
                f"{self.shapes[name]}. Keep one batch axis, and give DataLoader batch_size=None."
            )
        return self.scaling.apply("denormalise", name, values)

    def __missing__(self, name: str) -> torch.Tensor:
        found = f"the arrays are {list(self)}" if self else "no samples have been held out yet"
        raise KeyError(f"{name}: {found}")


def _make_batch(
    tensors: Mapping[str, torch.Tensor],
    sample_keys: tuple[Key, ...],
    scaling: Scaling,
    shapes: Mapping[str, tuple[int, ...]],
    step: int | None = None,
) -> TensorBatch:
    own = {"sample_keys": sample_keys, "scaling": scaling, "shapes": shapes, "step": step}
    own["__module__"] = __name__
    batch: TensorBatch = type("TensorBatch", (TensorBatch,), own)(tensors)
    return batch


def _collate(batches: Sequence[TensorBatch], **_: object) -> TensorBatch:
    """Stack batches with a warning. Some networks accept the further axis, so it is no error."""
    warnings.warn(_BATCHED_TWICE, stacklevel=2)
    return type(batches[0])(default_collate([dict(batch) for batch in batches]))


default_collate_fn_map[TensorBatch] = _collate  # as the documentation of `default_collate` advises


class StreamDataset(IterableDataset[TensorBatch]):
    """One rank's batches from a stream. Create it with `billow.dataset`.

    Attributes:
        folder: The run folder, on the machine of rank 0.
    """

    def __init__(
        self, *, address: tuple[str, int], key: bytes, folder: Path, normaliser: Normaliser | None
    ) -> None:
        self.folder = folder
        self._address, self._key, self._normaliser = address, key, normaliser
        self._rank, self._ranks = rank_and_size()
        self._final: dict[str, Any] | None = None  # the state when the dataset was closed
        self._owner = os.getpid()
        self._reports: Channel | None = None
        channel, _ = self._open("attach")
        self._attachment: Channel | None = channel
        self._stops: StopListener | None = StopListener()  # the simulation then awaits a resume
        weakref.finalize(self, _detach, channel, self._owner, self._stops)

    def __iter__(self) -> Iterator[TensorBatch]:
        if self._final is not None:
            raise DataError("The dataset is closed. Create a new one to read the source again.")
        if _distributed() and rank_and_size() != (self._rank, self._ranks):
            raise ConfigError(_TOO_EARLY)
        info = get_worker_info()
        if info is None:
            return self._batches(worker=0, workers=1, loader=None)
        return self._batches(worker=info.id, workers=info.num_workers, loader=info.seed - info.id)

    def report_losses(self, batch: TensorBatch, losses: torch.Tensor | Array) -> None:
        """Pass on the loss of each sample of a batch, for `ByLoss` replay and steered ensembles.

        Args:
            batch: A training batch of this rank.
            losses: Of shape (batch,). Further axes, as from `reduction="none"`, are averaged.

        Raises:
            DataError: It is no training batch, or there is not one loss per sample.
        """
        step = _step_of(batch)
        values = torch.as_tensor(losses).detach()
        count = len(batch.sample_keys)
        if values.shape[:1] != (count,):
            raise DataError(
                f"report_losses needs one loss for each of the {count} samples, got shape "
                f"{tuple(values.shape)}. Compute it with reduction='none'."
            )
        if self._final is not None:
            return
        if self._reports is None:
            self._reports, _ = self._open("report")
            weakref.finalize(self, self._reports.close)
        means = values.reshape(count, -1).mean(dim=1, dtype=torch.float32).cpu().numpy()
        message = {"step": step, "sample_keys": batch.sample_keys}
        self._request(self._reports, message, arrays={"losses": means})

    def held_out(self) -> TensorBatch:
        """Return the validation samples so far as one batch, which is empty if there are none.

        Ranks that call this after the same batch get the same samples.
        """
        return self._batch(self._state(held_out=True))

    def normalise(self, name: str, values: torch.Tensor | Array) -> torch.Tensor:
        """Scale physical values of shape (batch, ...) like the array `name` of the newest batch."""
        return Scaling(self._normaliser, self.statistics).apply("normalise", name, values)

    def denormalise(self, name: str, values: torch.Tensor | Array) -> torch.Tensor:
        """Invert `normalise`. Inside the loop, use the batch's own `denormalise`."""
        return Scaling(self._normaliser, self.statistics).apply("denormalise", name, values)

    @property
    def statistics(self) -> dict[str, Array]:
        """The normaliser's moments for the newest batch."""
        return dict(self._state(held_out=False)["moments"])

    @property
    def summary(self) -> dict[str, Any]:
        """The run's summary with its ledger; empty until the stream ends or `close` is called."""
        return dict(self._state(held_out=False)["summary"])

    def state_dict(self, after: TensorBatch | None = None) -> dict[str, Any]:
        """Return the position after the batch that this rank received last.

        The replay buffers and the ledger are written to `folder`, which the state refers to. Any
        one rank can call this alone, also after the loop has ended or the dataset is closed. Ranks
        at the same position get the same state, as `torch.distributed.checkpoint` assumes.

        Args:
            after: The batch that was trained on last, if the trainer reads one ahead, as
                Lightning does.

        Raises:
            CheckpointError: The checkpoint could not be written.
            DataError: The last loop used DataLoader workers, which read ahead of it.
        """
        position = None if after is None else _step_of(after) + 1
        if sys._getframe(1).f_globals.get("__name__", "").startswith(LIGHTNING):
            warnings.warn(_READS_AHEAD, stacklevel=2)
        if (reply := self._final) is None:
            channel, reply = self._open("save", position=position)
            channel.close()
        _raise_error(reply["saved"])
        if position not in (None, reply["saved"]["position"]):
            raise DataError("The dataset is closed, so it has only the state after its last batch.")
        moments = reply["moments"] if after is None else after.scaling.moments
        # torch.distributed.checkpoint loads only the keys that a new dataset's state has, also in
        # nested dicts and lists. It treats a tuple as one value.
        statistics = tuple((name, torch.tensor(array)) for name, array in moments.items())
        return {"format": STATE_FORMAT, **reply["saved"], "statistics": statistics}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue with the batch that follows a `state_dict`.

        Call this before any other use of the dataset, on every rank with the same state.

        Raises:
            CheckpointError: The state is invalid, or its checkpoint is missing or damaged.
            ConfigError: The config, the number of ranks or the ranks' states do not match.
            DataError: The dataset has already started to read.
        """
        if self._final is not None:
            raise DataError("The dataset is closed. Load the state into a new one.")
        position, *others = on_all_ranks(lambda: _position(state))
        if any(other != position for other in others):
            raise ConfigError("The ranks have different states. Load the same one on all ranks.")

        def load() -> None:
            moments = {name: t.cpu().numpy() for name, t in dict(state["statistics"]).items()}
            self._open("load", {"moments": moments}, state=position)[0].close()

        on_all_ranks(lambda: None if self._rank else load())

    def close(self) -> None:
        """Stop the run for all ranks and settle the ledger. Only iterating is then unavailable."""
        if self._attachment is not None and self._stops and os.getpid() == self._owner:
            with closing(self._attachment) as channel, closing(self._stops):
                self._attachment = None
                last = {"held_out": True, "signalled": self._stops.has_heard()}
                self._final = self._request(channel, last)

    def __enter__(self) -> StreamDataset:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __getstate__(self) -> dict[str, Any]:
        # A worker's copy does not own the run.
        return {**vars(self), "_attachment": None, "_reports": None, "_stops": None}

    def _batches(self, **place: int | None) -> Iterator[TensorBatch]:
        """Connect only for the first batch: trainers probe a dataset before they load its state."""
        if self._final is not None:
            return
        channel, _ = self._open("iterate", None, **place)
        with closing(channel):
            while self._final is None and (reply := self._request(channel, {})):
                yield self._batch(reply)

    def _batch(self, reply: Mapping[str, Any]) -> TensorBatch:
        if is_ragged(reply["arrays"]):
            raise DataError(
                "The meshes differ in size, so they cannot be one batch. Set replay.batch_size=1, "
                "and validate on data of your own."
            )
        convert = torch.tensor if reply is self._final else torch.from_numpy  # that is used again
        tensors = {name: convert(array) for name, array in reply["arrays"].items()}
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
        for name, array in reply["arrays"].items():
            measured = "sample_keys" in reply and reply["moments"].get(f"{name}/masked") == 0
            if not measured and array.dtype.kind == "f" and math.isnan(array.min(initial=0)):
                tensors[name + VALID] = ~tensors[name].isnan()
                tensors[name].masked_fill_(~tensors[name + VALID], 0)
        sample_keys = tuple(Key(*key) for key in reply.get("sample_keys", ()))
        scaling = Scaling(self._normaliser, reply["moments"])
        return _make_batch(tensors, sample_keys, scaling, shapes, reply.get("step"))

    def _state(self, *, held_out: bool) -> dict[str, Any]:
        if self._final is not None:
            return self._final
        channel, state = self._open("state", held_out=held_out)
        channel.close()
        return state

    def _open(
        self, purpose: str, arrays: Mapping[str, Arrays] | None = None, **fields: Any
    ) -> tuple[Channel, dict[str, Any]]:
        with self._reporting_loss():
            channel = Channel.connect(self._address, self._key)
        message = {"purpose": purpose, "rank": self._rank, **fields}
        return channel, self._request(channel, message, **(arrays or {}))

    def _request(
        self, channel: Channel, message: Mapping[str, Any], **arrays: Arrays
    ) -> dict[str, Any]:
        with self._reporting_loss():
            channel.send(message, **arrays)
            reply = channel.receive()
        _raise_error(reply)
        if "failed" in reply:
            raise RunFailed(f"{reply['failed']} (run folder: {self.folder})", self.folder)
        return reply

    @contextmanager
    def _reporting_loss(self) -> Iterator[None]:
        try:
            yield
        except (OSError, EOFError) as e:
            host, port = self._address
            raise RunFailed(
                f"The process that serves the dataset at {host}:{port} has died or cannot be "
                f"reached ({e!r}). See the error output of rank 0 (run folder: {self.folder}).",
                self.folder,
            ) from e


def _step_of(batch: object) -> int:
    if not isinstance(batch, TensorBatch) or batch.step is None:
        raise DataError(
            "Pass a training batch as the dataset yielded it, or the result of its `to`."
        )
    return batch.step


def _raise_error(reply: Mapping[str, Any]) -> None:
    if "error" in reply:
        raise ERRORS.get(reply["kind"], DataError)(reply["error"])


def _position(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a state that name its checkpoint and its next batch."""
    kinds: dict[str, Any] = {**POSITION, "statistics": Mapping | tuple | list}
    valid = all(isinstance(state.get(name), kind) for name, kind in kinds.items())
    if not valid or state.get("format") != STATE_FORMAT:
        raise CheckpointError(
            f"This is not a dataset state of format {STATE_FORMAT}: it has the keys {list(state)}. "
            "Pass the result of the dataset's state_dict()."
        )
    return {name: state[name] for name in POSITION}


def _detach(channel: Channel, owner: int, stops: StopListener) -> None:
    """Stop the run of a dataset that was never closed, and wait for its summary."""
    if os.getpid() == owner:
        with suppress(OSError, EOFError), closing(channel), closing(stops):
            channel.send({"held_out": False, "signalled": stops.has_heard()})
            channel.receive()


# ---------------------------------------------------------------- ranks

_TOO_EARLY = (
    "Call billow.dataset on every rank after torch.distributed.init_process_group. Otherwise "
    "the data cannot be divided among the ranks."
)


def _distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def rank_and_size() -> tuple[int, int]:
    """Return this process's rank and the number of ranks; (0, 1) outside distributed training."""
    if _distributed():
        return dist.get_rank(), dist.get_world_size()
    if os.environ.get("WORLD_SIZE", "") not in ("", "1"):
        raise ConfigError(f"WORLD_SIZE is {os.environ['WORLD_SIZE']}. {_TOO_EARLY}")
    return 0, 1


def on_all_ranks[T](function: Callable[[], T]) -> list[T]:
    """Return each rank's result. If the function fails on one rank, all of them raise."""
    if not _distributed():
        return [function()]
    results: list[Any] = [None] * dist.get_world_size()
    try:
        own = function()
    except Exception as e:
        dist.all_gather_object(results, (None, f"Rank {dist.get_rank()}: {e}"))
        raise
    dist.all_gather_object(results, (own, ""))
    if errors := [error for _, error in results if error]:
        raise ConfigError(errors[0])
    return [result for result, _ in results]
