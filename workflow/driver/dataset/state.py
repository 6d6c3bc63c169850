"""The checkpoints behind a dataset's `state_dict`.

They have no weights. Besides the usual state of a run, they hold the steps that the run has served
but some rank has not read yet, so that one checkpoint serves the position of every rank.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from workflow.data.types import Array
from workflow.driver.checkpoints import resume
from workflow.driver.checkpoints.data_path import DataPath
from workflow.driver.checkpoints.snapshot import (
    DataSnapshot,
    SnapshotWriter,
    batch_to_arrays,
)
from workflow.driver.dataset.delivery import pass_on_losses
from workflow.driver.dataset.exchange import BatchExchange
from workflow.driver.planning.plan import Plan
from workflow.errors import BillowError, CheckpointError, ConfigError
from workflow.runtime.executor import ItemFetcher
from workflow.state.checkpoint import FOLDER, ResumeState, list_checkpoints, write_checkpoint
from workflow.system.prefixes import with_prefixes


@dataclass(frozen=True)
class DatasetCheckpoint:
    """Names a checkpoint. `token` tells it from a later one at the same path."""

    path: Path
    token: str
    served: int  # the steps that it covers


class StateRequests:
    """Lets the threads of the ranks wait for a checkpoint, which the run's thread takes."""

    def __init__(self, newest: DatasetCheckpoint | None) -> None:
        self._changed = threading.Condition()
        self._newest = newest
        self._wanted = 0  # the steps that a checkpoint must cover
        self._error = ""
        self._closed = False

    def covers(self, served: int) -> bool:
        """Return whether so many steps need no new checkpoint."""
        return served <= (self._newest.served if self._newest else 0)

    def pending(self) -> bool:
        """Return whether a rank waits for a checkpoint."""
        return not self.covers(self._wanted)

    def wait_for(self, served: int) -> DatasetCheckpoint | None:
        """Return a checkpoint that covers so many steps, or None for no steps.

        Raises:
            CheckpointError: It could not be written.
        """
        with self._changed:
            self._wanted = max(self._wanted, served)
            self._changed.wait_for(
                lambda: self.covers(served) or self._wanted < served or self._closed
            )
            if not self.covers(served):
                raise CheckpointError(f"Cannot save the state of the dataset: {self._error}")
            return self._newest

    def fulfil(self, checkpoint: DatasetCheckpoint) -> None:
        """Publish a new checkpoint."""
        with self._changed:
            self._newest = checkpoint
            self._changed.notify_all()

    def refuse(self, why: str, *, for_good: bool = False) -> None:
        """Fail the pending requests and, `for_good`, all that need a new checkpoint."""
        with self._changed:
            self._error = why
            self._wanted = 0
            self._closed = for_good
            self._changed.notify_all()


@dataclass(eq=False, kw_only=True)
class DatasetSnapshot(DataSnapshot):
    """A snapshot with the steps that some rank has yet to read."""

    contract: Mapping[str, Any]  # as it is stored
    served: int
    unread: Mapping[int, Sequence[Any]]  # each rank's (batch, moments), by step


class DatasetCheckpointer(SnapshotWriter[DatasetSnapshot]):
    """Writes a checkpoint when a rank asks for its state, and at the end.

    A step gets at most one, because the ranks may hold states that name it.

    Args:
        data: See `SnapshotWriter`, also for `totals` and `inline`.
        plan: The run's config and plug-ins.
        folder: The run folder.
        exchange: Holds the served steps.
        requests: The ranks' requests.
        validation_lock: Guards the validation samples, which the ranks' threads also read.
    """

    def __init__(
        self,
        data: DataPath,
        totals: Callable[[], Mapping[str, Any]],
        *,
        inline: bool,
        plan: Plan,
        folder: Path,
        exchange: BatchExchange,
        requests: StateRequests,
        validation_lock: AbstractContextManager[Any],
    ) -> None:
        super().__init__(data, totals, inline=inline)
        self._plan = plan
        self._folder = folder
        self._exchange = exchange
        self._requests = requests
        self._validation_lock = validation_lock

    def _overdue(self) -> bool:
        return self._requests.pending()

    def _can_take_final(self) -> bool:
        return not self._requests.covers(self._exchange.served())

    def _take(self, *, final: bool) -> None:
        pass_on_losses(self._exchange, self._data.feed)
        with self._validation_lock:
            super()._take(final=final)

    def _extend(self, data: DataSnapshot, *, final: bool) -> DatasetSnapshot:
        served, unread = self._exchange.unread()
        contract = self._data.ingest.in_flight.contract().to_stored()
        return DatasetSnapshot(**vars(data), contract=contract, served=served, unread=unread)

    def _write(self, snapshot: DatasetSnapshot) -> None:
        token = secrets.token_hex(8)
        try:
            arrays = snapshot.arrays(ItemFetcher(self._executor)) | _own_arrays(snapshot)
            plain = {**snapshot.plain, "served": snapshot.served, "order": [*arrays]}
            path = write_checkpoint(
                self._folder / FOLDER,
                step=snapshot.step,
                state={},
                moments=snapshot.moments,
                facts={
                    "token": token,
                    "kept": resume.fixed_settings(self._plan),
                    **snapshot.contract,
                },
                keep=len(list_checkpoints(self._folder)) + 1,  # the user may hold any of the states
                rest=ResumeState(arrays=arrays, plain=plain),
                run_tasks=self._shard_io.run,
            )
        except BillowError as e:
            self._refuse(e)
            self._requests.refuse(str(e))
            return
        self.error = ""
        self._journal.write("checkpoint/written", value=path.name, step=snapshot.step)
        self._requests.fulfil(DatasetCheckpoint(path, token, snapshot.served))


def _own_arrays(snapshot: DatasetSnapshot) -> dict[str, Array]:
    """Return the unread batches and their statistics."""
    groups: dict[str, Mapping[str, Array]] = {}
    for step, batches in snapshot.unread.items():
        for rank, (batch, moments) in enumerate(batches):
            groups[f"unread/{step}/{rank}"] = batch_to_arrays(batch)
            groups[f"unread_moments/{step}"] = moments
    return with_prefixes(groups)


def read_state(plan: Plan, state: Mapping[str, Any]) -> resume.LoadedCheckpoint:
    """Load the checkpoint that a `state_dict` names.

    Raises:
        CheckpointError: It is missing or damaged, or belongs to another run.
        ConfigError: The config differs in a setting that the replay buffers depend on.
    """
    saved = resume.read(Path(state["checkpoint"]))
    if saved.facts.get("token") != state["token"]:
        raise CheckpointError(
            f"{saved.path} was replaced after this state was saved. Load a state of the run that "
            "is now in that folder."
        )
    resume.check_continuable(plan, saved)
    if resume.has_unfit_samples(plan, saved):
        raise ConfigError(
            f"{saved.path} has samples of another NextStep.unroll. Start a new dataset for it."
        )
    # Files are sorted by name, but a batch lists its arrays in the order of the transforms.
    arrays = {name: saved.rest.arrays[name] for name in saved.rest.plain["order"]}
    arrays |= saved.rest.arrays  # adds those of an upgrade
    return replace(saved, rest=replace(saved.rest, arrays=arrays))


def unread_steps(saved: resume.LoadedCheckpoint, *, first: int, ranks: int) -> list[list[Any]]:
    """Return each rank's (batch, moments) for the served steps from `first` on."""
    return [
        [
            (
                resume.batch_from_arrays(resume.arrays_with_prefix(saved, f"unread/{step}/{rank}")),
                resume.arrays_with_prefix(saved, f"unread_moments/{step}"),
            )
            for rank in range(ranks)
        ]
        for step in range(first, saved.rest.plain["served"])
    ]
