"""Fault trials that kill or stop a real producer process at seeded times.

    python -m benchmarks.faults.kill_producers --trials 100

In each trial a producer streams over SST to three transform actors. The signal arrives before or
during the first step, between steps, during a put, at the last step or while the stream closes. The
ledger, journal and summary must then show:

    stop      the stream is `producer_lost` and the run `failed`, never `ended`, unless the producer
              had closed the stream: then every box was read and the reason mentions the kill
    restart   the producer is restarted and the run finishes
    wait      an external producer returns at the same contact path, readers reconnect within 2 s
              and the run finishes; only readers that hung in a call to the lost producer are
              replaced
    file      as `stop`, but reading a growing BP5 file
    freeze    the stream is `stalled`, the producer resumes before the timeout and the run finishes

In every case the ledger must balance and no sample may be ingested twice.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import yaml

from benchmarks.common.processes import ROOT
from benchmarks.faults.ticker import Ticker
from benchmarks.faults.trials import CONFIG, LAST, SILENCE_S, Outcome, Trial, main
from workflow import streams
from workflow.data.types import Hosting, StreamState
from workflow.driver.run import Run
from workflow.state.journal import read_journal
from workflow.streams.sst.contact import writer_note_path
from workflow.streams.sst.presence import WriterState, WriterStatusFile

HOW = ("stop", "restart", "wait", "freeze", "file")
PICK_UP_S = 2.0
STEP_S = 0.04  # about as long as a step takes
AWAY_S = 1.0  # at most, before somebody else's producer is back


class Blow:
    """A signal to the producer, once it has put an iteration, and a little later."""

    def __init__(self, rng: random.Random, *, until: int) -> None:
        self.after = rng.choice([-1, 0, rng.randrange(1, until), rng.randrange(1, until), until])
        start = self.after < 0  # no iteration is put yet
        self.delay_s = rng.uniform(0.0, 1.5 if start else 0.15 if self.after == LAST else STEP_S)

    def __str__(self) -> str:
        where = "its start" if self.after < 0 else f"iteration {self.after}"
        return f"{1e3 * self.delay_s:.0f} ms after {where}"

    def fall(self, put: Callable[[], int], pid: Callable[[], int | None], number: int) -> None:
        """Wait for the moment, then send the signal."""
        while pid() is None or put() < self.after:
            time.sleep(0.002)
        time.sleep(self.delay_s)
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid() or 0, number)


def last_put(file: Path) -> int:
    """The newest iteration that a producer's journal tells of; -1 without one."""
    if not file.exists():
        return -1
    put = [int(e["step"]) for e in read_journal(file) if e["event"] == "producer/iteration"]
    return max(put, default=-1)


def trial(folder: Path, rng: random.Random, how: str) -> Outcome:
    """One run from its start to its end, with the blow in between."""
    return _elsewhere(folder, rng) if how == "wait" else _ours(folder, rng, how)


def _ours(folder: Path, rng: random.Random, how: str) -> Outcome:
    """A producer that the run has started."""
    blow = Blow(rng, until=LAST - 10 if how == "freeze" else LAST)
    on_lost = "restart" if how == "restart" else "stop"
    engine = "bp5" if how == "file" else "sst"
    choices = [f"source.on_lost={on_lost}", f"source.stream.engine={engine}"]
    made = Trial(folder, choices, lambda run: None, CONFIG)
    journal = made.folder / "journal" / "producer-1.jsonl"

    def pid() -> int | None:
        return made.run.source.pid("producer") if hasattr(made.run, "source") else None

    def strike() -> None:
        number = signal.SIGSTOP if how == "freeze" else signal.SIGKILL
        blow.fall(lambda: last_put(journal), pid, number)
        if how == "freeze":
            _wait_for_stall(made.run)
            os.kill(pid() or 0, signal.SIGCONT)

    hand = threading.Thread(target=strike, daemon=True)
    hand.start()
    made.go()
    hand.join()
    wrong = made.unbalanced()
    said_goodbye = _has_said_goodbye(made)
    lost = how in ("stop", "file") and not said_goodbye
    wrong += _judged(made, "failed" if lost else "ended", "producer_lost" if lost else "ended")
    states = [event["value"] for event in made.of("stream/state")]
    if how == "freeze" and "producer_lost" in states:
        wrong.append("a stopped producer was reported as lost")
    if how == "freeze" and blow.after >= 0 and "stalled" not in states:
        wrong.append("a stopped producer was not reported as stalled")
    if how == "restart" and not said_goodbye and made.summary["restarts"] != 1:
        wrong.append(f"{made.summary['restarts']} restarts")
    facts = made.comebacks() if how == "restart" else {}
    return Outcome(f"{'frozen' if how == 'freeze' else 'killed'} {blow}", wrong, facts=facts)


def _has_said_goodbye(made: Trial) -> bool:
    """Its note says so; or it was killed in its goodbye, readers had heard it and miss nothing."""
    file = WriterStatusFile(file=made.folder / "stream" / "epoch-1.bp5" / "billow.writer")
    if WriterState.CLOSED in (
        writer_note_path(made.folder / "stream" / "epoch-1.sst").life(),
        file.life(),
    ):
        return True
    return _is_whole(made) and "after closing the stream" in made.summary["reason"]


def _is_whole(made: Trial) -> bool:
    """Whether readers had all of a stream, though its writer was killed before it was closed."""
    return made.summary["iterations"] == LAST + 1 and not made.summary["frames_lost"]


def _wait_for_stall(run: Run) -> None:
    """Until the run says so, or long enough that it had to."""
    until = time.monotonic() + 10 * SILENCE_S
    while time.monotonic() < until:
        if hasattr(run, "intake") and run.ingest.status.state is StreamState.STALLED:
            return
        time.sleep(0.05)


def _elsewhere(folder: Path, rng: random.Random) -> Outcome:
    """Somebody else's producer, which is back a moment later under the same contact path."""
    blow = Blow(rng, until=LAST)
    blow.after = max(blow.after, 0)  # before that, nobody has known it
    folder.parent.mkdir(exist_ok=True)
    path, put = folder.parent / "theirs", folder.parent / "put"
    config = yaml.safe_load(CONFIG)
    del config["source"]["producer"]
    config["source"] |= {"contact": str(path), "on_lost": "wait"}
    made = Trial(folder, [], lambda run: None, yaml.safe_dump(config))
    writers = [_start(path, put)]

    def strike() -> None:
        blow.fall(lambda: _number(put), lambda: writers[0].pid, signal.SIGKILL)
        writers[0].wait()
        if writer_note_path(path).life() is not WriterState.CLOSED:
            time.sleep(rng.uniform(0.0, AWAY_S))
            writers.append(_start(path, put))

    hand = threading.Thread(target=strike, daemon=True)
    hand.start()
    made.go()
    hand.join()
    for writer in writers:
        writer.kill()
        writer.wait()
    wrong = made.unbalanced() + _judged(made, "ended", "ended")
    picked_up = [event["age_s"] for event in made.of("stream/reach")[1:]]
    came = len(writers) - 1
    if len(picked_up) != came and not _is_whole(made):
        wrong.append(f"{came} producers returned, {len(picked_up)} were reconnected")
    lost = [event["why"] for event in made.of("transform/lost")]
    wrong += [f"a transform actor was lost: {why}" for why in lost if "hung in" not in why]
    late = [f"reconnected after {age_s:.2f} s" for age_s in picked_up if age_s > PICK_UP_S]
    return Outcome(f"killed {blow}, {came} returned", wrong, late, made.comebacks())


def _judged(made: Trial, status: str, state: str) -> list[str]:
    summary = made.summary
    got = (summary["status"], summary["stream_state"])
    if got == (status, state):
        return []
    return [f"expected {status}, {state}; got {got[0]}, {got[1]}: {summary['reason']}"]


def _number(file: Path) -> int:
    """What the newest writer has put; -1 before its first iteration."""
    text = file.read_text() if file.exists() else ""
    return int(text or -1)


def _start(path: Path, put: Path) -> subprocess.Popen[bytes]:
    command = [
        sys.executable,
        "-m",
        "benchmarks.faults.kill_producers",
        "--write",
        str(path),
        str(put),
    ]
    return subprocess.Popen(command, cwd=ROOT, stderr=subprocess.DEVNULL)


def write(path: str, put: str) -> None:
    """Somebody else's producer: all iterations, and a goodbye."""
    producer = Ticker(last=LAST)
    writer = streams.open_writer("sst", path, producer.series())
    for frames in producer.iterations(1, hosting=Hosting.INLINE):
        writer.put(frames)
        Path(put).write_text(str(frames[0].iteration))
    writer.close()
    os._exit(0)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--write"]:
        write(*sys.argv[2:])
    sys.exit(main("kill_producers", __doc__, HOW, trial, None))
