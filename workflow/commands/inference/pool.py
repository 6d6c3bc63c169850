"""Route each box to the actor that owns it, and replace actors that die."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from workflow.commands.inference.actor import BoxResult, FrameChanges, InferenceActor
from workflow.commands.inference.changes import ChangeCodec
from workflow.data.types import Dropped, Frame
from workflow.errors import NodeLost
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor

log = logging.getLogger(__name__)


class ActorPool:
    """Starts `count` actors with the arguments `model`. A box stays with its first owner.

    Attributes:
        actors: The handles, by index.
        counts: "frame_bytes" of all frames, "sent_bytes" of their changes, and "restarts".
    """

    def __init__(self, executor: Executor, count: int, **model: Any) -> None:
        self._executor, self._model = executor, model
        self._owners: dict[int, int] = {}
        self._codecs: dict[int, defaultdict[int, ChangeCodec]] = {}  # by actor and box
        self.actors: dict[int, ActorHandle] = {}
        self.counts = Counter[str]()
        for started in [self._start(index) for index in range(count)]:
            self._result(started)

    def load(self, path: Path) -> None:
        """Switch all actors to other weights."""
        self._model["path"] = path
        self._call_all("load", lambda index: (path,))

    def process(self, frames: Sequence[Frame | Dropped], skip_every: int | None) -> list[BoxResult]:
        """Return one result per frame; see `InferenceActor.process`."""
        shares: dict[int, list[Frame]] = {index: [] for index in self.actors}
        for frame in frames:
            if isinstance(frame, Frame):
                owner = self._owners.setdefault(frame.box.index, len(self._owners) % len(shares))
                shares[owner].append(frame)
        results = self._call_all(
            "process", lambda index: ([self._encode(index, f) for f in shares[index]], skip_every)
        )
        return [
            results[self._owners[f.box.index]].pop(0)
            if isinstance(f, Frame)
            else BoxResult(reason=f.reason)
            for f in frames
        ]

    def _encode(self, index: int, frame: Frame) -> FrameChanges:
        changes = self._codecs[index][frame.box.index].encode(frame.arrays)
        self.counts["frame_bytes"] += sum(array.nbytes for array in frame.arrays.values())
        self.counts["sent_bytes"] += sum(change.nbytes for change in changes.values())
        return FrameChanges(replace(frame, arrays={}), changes)

    def _call_all(self, method: str, arguments: Callable[[int], tuple[Any, ...]]) -> list[Any]:
        def call(index: int) -> ActorFuture:
            return self._executor.call(self.actors[index], method, *arguments(index))

        results = []
        for index, future in enumerate([call(index) for index in self.actors]):
            try:
                results.append(self._result(future))
            except NodeLost as e:
                log.warning("Restarting an actor, whose boxes lose their history: %s", e)
                self.counts["restarts"] += 1
                self._result(self._start(index))
                results.append(self._result(call(index)))
        return results

    def _start(self, index: int) -> ActorFuture:
        self._codecs[index] = defaultdict(ChangeCodec)
        self.actors[index], started = self._executor.start(
            f"inference-{index}", "inference", InferenceActor, self._model
        )
        return started

    def _result(self, future: ActorFuture) -> Any:
        while not self._executor.wait([future], 1.0):
            pass
        return self._executor.result(future)
