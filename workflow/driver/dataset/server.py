"""Entry point of the batch server: the run in the main thread, and one thread per connection.

    python -m workflow.driver.dataset.server RUNFOLDER SOCKET_FD [--ray] < KEY

The first message of a connection names its rank and its purpose:

    attach     stays open while the rank uses the dataset; the run stops when it ends
    iterate    each further message requests one batch
    report     each further message has the losses of one batch
    state      returns the statistics, the summary and optionally the validation samples
    save       returns the rank's `state_dict`
    load       makes the run continue from a `state_dict`

The run starts with the first request that needs it, so that a state can be loaded before that.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from multiprocessing import AuthenticationError
from pathlib import Path
from typing import Any

from workflow.config.loader import read_run_config
from workflow.data.types import Key
from workflow.driver.checkpoints.resume import LoadedCheckpoint, copy_run
from workflow.driver.dataset.exchange import LossReport
from workflow.driver.dataset.run import DatasetRun
from workflow.driver.dataset.shared_reply import SharedReply
from workflow.driver.dataset.state import read_state
from workflow.driver.launch import load_plan
from workflow.driver.planning.plan import Plan
from workflow.errors import CheckpointError, ConfigError, DataError
from workflow.monitor.run_warnings import journaling_warnings
from workflow.state.liveness import read_summary
from workflow.system.messages import Arrays, Channel

log = logging.getLogger(__name__)

ATTACH_S = 120.0  # for all ranks to connect
INTERRUPT_S = 2.0  # after a stop request, before opening the stream is interrupted
STOP_S = 90.0  # for the run to stop; then a plug-in is assumed to hang
START = {"checkpoint": "", "token": "", "position": 0}  # the state before the first batch


class BatchServer:
    """Answers the requests of `learners.dataset.StreamDataset`."""

    def __init__(self, plan: Plan, folder: Path, key: bytes, *, ray: bool) -> None:
        self._plan, self._folder, self._key, self._ray = plan, folder, key, ray
        self._loaded: tuple[LoadedCheckpoint, Mapping[str, Any]] | None = None
        self._needed = threading.Event()
        self._made: Future[DatasetRun] = Future()
        self._attached: set[int] = set()
        self._detached = [threading.Event() for _ in range(plan.config.parts)]
        self._newest: dict[int, tuple[int, Arrays]] = {}  # rank -> step and moments last sent
        self._finished: set[int] = set()  # ranks whose loop has reached the end
        self._held_out: SharedReply[Arrays] = SharedReply(plan.config.parts)
        self._saved: SharedReply[dict[str, Any]] = SharedReply(plan.config.parts)
        self._lock = threading.Lock()
        self._over = threading.Event()

    def serve(self, listening: socket.socket) -> None:
        """Execute the run, then keep answering until every rank has detached."""
        threading.Thread(target=self._accept, args=(listening,), daemon=True).start()
        threading.Thread(target=self._await_ranks, daemon=True).start()
        self._needed.wait()
        self._made.set_result(self._make_run())
        try:
            with journaling_warnings(self._folder):
                self._run.go()
        except Exception as e:  # a plug-in may raise anything; the ranks receive the reason
            log.exception("the dataset failed")
            self._run.status, self._run.reason = "failed", repr(e)
        self._over.set()
        self._run.exchange.end()
        for detached in self._detached:
            detached.wait()

    @property
    def _run(self) -> DatasetRun:
        """The run, which the first access starts."""
        with self._lock:
            self._needed.set()
        return self._made.result()

    def _make_run(self) -> DatasetRun:
        if self._loaded is None:
            return DatasetRun(self._plan, self._folder, ray=self._ray)
        (saved, state), self._loaded = self._loaded, None
        copy_run(saved, self._folder)
        first = state["position"]
        return DatasetRun(self._plan, self._folder, ray=self._ray, saved=saved, first=first)

    def _await_ranks(self) -> None:
        time.sleep(ATTACH_S)
        for rank in set(range(len(self._detached))) - self._attached:
            self._stop(f"rank {rank} did not connect")
            self._detached[rank].set()

    def _accept(self, listening: socket.socket) -> None:
        while True:
            with suppress(ConnectionError):
                connected, _ = listening.accept()
                threading.Thread(target=self._handle, args=(connected,), daemon=True).start()

    def _handle(self, connected: socket.socket) -> None:
        with (
            suppress(OSError, EOFError, AuthenticationError),
            closing(Channel(connected, self._key, server=True)) as channel,
        ):
            request = channel.receive()
            handlers = {
                "attach": self._attach,
                "iterate": self._iterate,
                "report": self._report,
                "state": self._state,
                "save": self._save,
                "load": self._load,
            }
            try:
                handlers[request["purpose"]](channel, request)
            except (CheckpointError, ConfigError, DataError) as e:
                channel.send(_refusal(e))

    def _attach(self, channel: Channel, request: Mapping[str, Any]) -> None:
        rank = request["rank"]
        self._attached.add(rank)
        try:
            channel.send({})
            last = channel.receive()
            self._stop(f"rank {rank} closed the dataset", by_signal=last["signalled"])
            self._state(channel, {**request, **last})
        finally:
            self._stop(f"rank {rank} exited", by_signal=True)
            self._detached[rank].set()

    def _stop(self, why: str, *, by_signal: bool = False) -> None:
        self._run.close(why, by_signal=by_signal)
        if not self._over.wait(INTERRUPT_S) and self._run.connecting():
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        if not self._over.wait(STOP_S):
            log.error("The dataset did not stop within %g s after %s.", STOP_S, why)
            os._exit(3)

    def _iterate(self, channel: Channel, request: Mapping[str, Any]) -> None:
        exchange = self._run.exchange
        rank, worker, workers = request["rank"], request["worker"], request["workers"]
        loop = exchange.join(rank, worker=worker, workers=workers, loader=request["loader"])
        try:
            channel.send({})
            for index in itertools.count(worker, workers):
                channel.receive()
                if (found := exchange.get(loop, index)) is None:
                    break
                batch, moments = found
                with self._lock:
                    if batch.step > self._newest.get(rank, (-1, {}))[0]:
                        self._newest[rank] = batch.step, moments
                about = {"sample_keys": batch.sample_keys, "step": exchange.step_of(loop, index)}
                channel.send(about, arrays=batch.arrays, moments=moments)
        finally:
            exchange.leave(loop)
        self._finished.add(rank)
        if self._run.status == "failed":
            channel.send({"failed": self._run.reason})
        elif loop.number and not index:
            raise DataError(
                "The dataset has no batches left: a stream is read once. To train longer, raise "
                "replay.batches_per_sample or limits.steps_after_end, or create a new dataset."
            )
        else:
            channel.send({})

    def _report(self, channel: Channel, request: Mapping[str, Any]) -> None:
        while True:
            channel.send({})
            given = channel.receive()
            samples = [Key(*key) for key in given["sample_keys"]]
            losses = given["arrays"]["losses"].tolist()
            self._run.exchange.report(LossReport(given["step"], request["rank"], samples, losses))

    def _state(self, channel: Channel, request: Mapping[str, Any]) -> None:
        run, rank = self._run, request["rank"]
        last = request["purpose"] == "attach"  # after this reply, the server is gone
        step, moments = self._newest.get(rank, (-1, {}))
        summary = read_summary(run.folder) if self._over.is_set() else None
        arrays: Arrays = {}
        if request["held_out"]:
            position = step, last, rank in self._finished
            arrays = self._held_out.get(rank, position, lambda: run.held_out(moments))
        reply: dict[str, Any] = {"summary": summary or {}}
        if last:
            try:
                reply["saved"] = self._state_dict(rank)
            except (CheckpointError, DataError) as e:
                reply["saved"] = _refusal(e)
        channel.send(reply, arrays=arrays, moments=moments)

    def _save(self, channel: Channel, request: Mapping[str, Any]) -> None:
        _, moments = self._newest.get(request["rank"], (-1, {}))
        saved = self._state_dict(request["rank"], request["position"])
        channel.send({"saved": saved}, moments=moments)

    def _state_dict(self, rank: int, wanted: int | None = None) -> dict[str, Any]:
        with self._lock:
            if not self._needed.is_set():
                return dict(START if self._loaded is None else self._loaded[1])
        if (position := self._run.exchange.position(rank)) is None:
            raise DataError(
                "The dataset does not know which batch your loop has reached, because DataLoader "
                "workers read ahead. Use num_workers=0; a background process already prepares "
                "the batches."
            )
        if wanted is not None and wanted != position:
            if wanted != position - 1 or not self._run.exchange.is_last_read(rank, wanted):
                raise DataError("state_dict: 'after' must be one of the last two batches.")
            position = wanted
        return self._saved.get(rank, position, partial(self._state_at, position))

    def _state_at(self, position: int) -> dict[str, Any]:
        if (checkpoint := self._run.checkpoint()) is None or not position:
            return dict(START)
        return {"checkpoint": str(checkpoint.path), "token": checkpoint.token, "position": position}

    def _load(self, channel: Channel, request: Mapping[str, Any]) -> None:
        state, moments = request["state"], request["moments"]
        with self._lock:
            if self._needed.is_set():
                raise DataError(
                    "The dataset has already started to read. Call load_state_dict directly "
                    "after billow.dataset."
                )
            self._loaded = (read_state(self._plan, state), state) if state["checkpoint"] else None
            self._newest = dict.fromkeys(range(self._plan.config.parts), (-1, moments))
        channel.send({})


def _refusal(error: Exception) -> dict[str, str]:
    return {"error": str(error), "kind": type(error).__name__}


def main() -> None:
    """Serve the dataset of a run folder."""
    parser = argparse.ArgumentParser(prog="workflow.driver.dataset.server", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("socket", type=int)
    parser.add_argument("--ray", action="store_true")
    options = parser.parse_args()
    logging.basicConfig(level=logging.WARNING, format="billow.dataset: %(message)s")
    listening = socket.socket(fileno=options.socket)
    listening.set_inheritable(False)
    plan = load_plan(read_run_config(options.folder))
    BatchServer(plan, options.folder, sys.stdin.buffer.read(), ray=options.ray).serve(listening)


if __name__ == "__main__":
    main()
