"""Keeper: takes the checkpoints of a run while it goes on.

A checkpoint is one cut through the run, between two training steps:

    driver   counts, ledger, position in the stream, held-out samples: copied at once
    nodes    shards, reducer and a learner are asked for their state; they carry out calls in order,
             so it is that of the same moment, though the run goes on meanwhile
    disk     written by a thread

When a checkpoint is due, nothing new is asked of the shards until they have answered all that they
were asked: some ms, in which the simulation and its readers go on.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.digests import digest_of_weights
from workflow.driver import summary
from workflow.driver.context import RunContext
from workflow.errors import BillowError, CheckpointError
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList
from workflow.state.checkpoint import ResumeState, encode_json, write_checkpoint
from workflow.state.ledger import LedgerTable
from workflow.types import Array, Batch

log = logging.getLogger(__name__)

ANSWER_S = 60.0  # for the nodes' states, at the end of a run


@dataclass(eq=False, kw_only=True)
class RunSnapshot:
    """All of a run at one moment; payloads are on their way."""

    step: int
    weights: Any  # payload: of a learner
    nodes: Mapping[str, Any]  # payloads: the states of shards and reducers
    batches: Mapping[str, Any]  # payloads: made ahead, by "step/part"
    moments: Mapping[str, Array]
    ledger: Mapping[str, Array]
    held_out: Mapping[str, Array]
    plain: Mapping[str, Any]
    wait_s: float = 0.0  # for which nothing new was begun
    source: str = ""  # the learner
    digest: str = ""  # of the weights that most learners had; "" if none told it
    waiting: set[ActorFuture | str] = field(default_factory=set)


class Checkpointer:
    """Looks after the checkpoints of one run."""

    def __init__(self, run: RunContext) -> None:
        self._run = run
        self._every = run.config.learners.checkpoint_every
        self._taken = run.training.steps // self._every
        self._ledger = LedgerTable()
        self._due_at: float | None = None  # time.monotonic()
        self._cut: RunSnapshot | None = None  # its nodes have yet to answer
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._writing: Future[None] | None = None
        self._refused = False  # the last one
        self.error = ""  # why the last checkpoint was not written

    def due(self) -> bool:
        """Whether nothing new may be begun: a checkpoint is due, and the last one is written."""
        busy = self._cut is not None or self._writing is not None
        return not busy and self._run.training.steps // self._every > self._taken

    def turn(self) -> None:
        """Take a checkpoint that is due, once no step is under way and all shards have answered."""
        run = self._run
        if self._writing is not None and self._writing.done():
            self.wait()
        if not self.due() or not run.training.between_steps() or not run.team.able():
            return
        self._due_at = self._due_at or time.monotonic()
        if not run.inbox.waits_for(run.feed.shards):
            self._take()

    def finish(self) -> None:
        """The last checkpoint, of a run that has stopped."""
        self._until_answered()  # the one before
        self.wait()
        self.error = "no learner or replay shard delivered its state"
        for _ in range(3):  # again, if a learner's weights are wrong, or a node died unnoticed
            if not self._run.team.able():
                break
            self._refused = False
            self._take()
            self._until_answered()
            self.wait()
            if not self._refused:
                break
        self.close()

    def wait(self) -> None:
        """Until nothing is being written."""
        if self._writing is not None:
            self._writing.result()
            self._writing = None

    def close(self) -> None:
        """Wait for what is being written; nothing more is."""
        self.wait()
        self._thread.shutdown()

    # ------------------------------------------------------------ inside

    def _until_answered(self) -> None:
        until = time.monotonic() + ANSWER_S
        while self._cut is not None and time.monotonic() < until:
            self._run.inbox.turn(0.2)

    def _take(self) -> None:
        run, now = self._run, time.monotonic()
        self._taken = run.training.steps // self._every
        run.exam.windows.collect(run.host, run.feed.held_out)
        source = run.team.source() or run.team.able()[0]
        shards = {
            f"replay/{part}": run.host.call(shard, "state").receipt
            for part, shard in enumerate(run.feed.shards)
        }
        shares = run.training.reducers.shares()
        told = (RefList(shares),) if shares else ()
        cut = self._cut = RunSnapshot(
            step=run.training.steps,
            weights=run.host.call(source.node, "state", *told).receipt,
            nodes=shards | run.training.reducers.state(),
            batches=run.feed.batches(),
            moments=run.feed.moments,
            ledger=self._ledger.of(run.ledger),
            held_out=run.exam.state(),
            plain={
                "training": run.training.state(),
                "feed": run.feed.state(),
                "position": run.intake.under_way.position(),
                "unnumbered": [
                    (stream, fate.value, why, boxes)
                    for (stream, fate, why), boxes in run.ledger.unnumbered.items()
                ],
                "wall_s": time.time() - run.began,
                "restarts": run.replaced(),
                "journal": run.journal.size(),
            },
        )
        cut.wait_s, self._due_at = time.monotonic() - (self._due_at or now), None
        cut.source = source.name
        cut.waiting.add("digest")
        run.team.agreed(partial(self._answered, cut, "digest"))
        self._expect(cut, run.host.about(source.node))
        for node in [*run.feed.shards, *run.training.reducers.nodes]:
            self._expect(cut, run.host.about(node))  # answered once its state is there

    def _expect(self, cut: RunSnapshot, call: ActorFuture) -> None:
        cut.waiting.add(call)
        self._run.inbox.expect(
            call, partial(self._answered, cut, call), partial(self._failed, cut, call.node)
        )

    def _answered(self, cut: RunSnapshot, call: ActorFuture | str, answer: Any) -> None:
        cut.waiting.discard(call)
        cut.digest = answer if call == "digest" else cut.digest
        if cut is not self._cut or cut.waiting:
            return
        self._cut = None
        self._writing = self._thread.submit(self._write, cut)

    def _failed(self, cut: RunSnapshot, node: ActorHandle, error: BillowError) -> None:
        """A node died meanwhile: this checkpoint is given up, and the next one due at once."""
        run = self._run
        if cut is self._cut:
            self._cut, self._taken, self._refused = None, self._taken - 1, True
            run.journal.write("checkpoint/refused", step=cut.step, why=str(error))
        run.team.lose(node, error)
        run.training.reducers.lose(node, error)
        if node in run.feed.shards:
            run.feed.lose(run.feed.shards.index(node), node, error)

    def _write(self, cut: RunSnapshot) -> None:
        """In the thread."""
        run, began = self._run, time.monotonic()
        self._refused = True
        try:
            state = run.host.fetch(cut.weights)
            digest = digest_of_weights(state)
            if digest != (cut.digest or digest):
                run.team.doubt(cut.source)
                raise CheckpointError(f"{cut.source} gave weights that most learners do not have")
            run.team.keep(cut.step, run.host.keep(state))
            path = write_checkpoint(
                run.folder / "checkpoints",
                step=cut.step,
                state=state,
                moments=cut.moments,
                facts=summary.checkpoint_metadata(run.plan, digest),
                keep=run.config.learners.keep_checkpoints,
                rest=self._rest(cut),
            )
        except BillowError as e:
            run.journal.write("checkpoint/refused", why=str(e))
            log.error("%s", e)
            self.error = str(e)
            return
        self._refused, self.error = False, ""
        run.journal.write(
            "checkpoint/written",
            value=path.name,
            step=cut.step,
            wait_s=cut.wait_s,
            busy_s=time.monotonic() - began,
        )

    def _rest(self, cut: RunSnapshot) -> ResumeState:
        fetch = self._run.host.fetch
        parts = {
            **{name: fetch(state) for name, state in cut.nodes.items()},
            **{
                f"batches/{name}": batch_to_arrays(fetch(batch))
                for name, batch in cut.batches.items()
            },
            "held_out": cut.held_out,
            "ledger": cut.ledger,
        }
        arrays = {f"{part}/{name}": a for part, held in parts.items() for name, a in held.items()}
        return ResumeState(arrays=arrays, plain=cut.plain)


def batch_to_arrays(batch: Batch) -> dict[str, Array]:
    """A batch as arrays; workflow/driver/resume.py has the way back."""
    names = ("step", "part", "rows", "from_now", "seed")
    about = {name: getattr(batch, name) for name in names}
    return {**{f"data/{name}": a for name, a in batch.arrays.items()}, "of": encode_json(about)}
