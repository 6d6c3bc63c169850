"""Entry point of the producer process.

    python -m workflow.driver.source.producer_main RUNFOLDER --epoch N --stream PATH --readers COUNT

Publishes each iteration on the stream, then logs it in the journal. After a failure the process
exits without closing the stream, so that readers see a broken stream rather than a normal end.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import resource
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from types import FrameType

from workflow import streams
from workflow.config.loader import Config, read_run_config
from workflow.data.abilities.source_abilities import HasRanks, close_iterations
from workflow.data.abilities.transform_abilities import supports
from workflow.data.protocols import StreamWriter
from workflow.data.types import Hosting
from workflow.ingest.ensemble.history import write_published
from workflow.ingest.ensemble.members import single_producer
from workflow.ingest.ensemble.multiplexer import PAUSE_S, Multiplexer
from workflow.runtime.executor import describe_process
from workflow.state.journal import Journal
from workflow.system.output_timer import OutputTimer, pace_fields
from workflow.system.process.parent_death import exit_with_parent
from workflow.system.process.signals import WARNINGS
from workflow.system.tracebacks import print_fatal_error
from workflow.system.warning_spool import send_warnings


def main(argv: Sequence[str] | None = None) -> None:
    """Run the producer and exit the process."""
    parser = argparse.ArgumentParser(
        prog="workflow.driver.source.producer_main", description=__doc__
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--epoch", type=int, required=True)
    parser.add_argument("--stream", type=Path, required=True)
    parser.add_argument("--readers", type=int, required=True)
    options = parser.parse_args(argv)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    send_warnings("producer", options.folder)
    exit_with_parent()
    for number in WARNINGS:  # these are for the driver
        signal.signal(number, signal.SIG_IGN)
    code = 3
    try:
        with Journal(
            options.folder / "journal" / f"producer-{options.epoch}.jsonl", source="producer"
        ) as journal:
            code = _produce(options, journal)
    except Exception as e:  # a plug-in may raise anything
        print_fatal_error(e)
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # skip destructors, which would close the stream normally


def _produce(options: argparse.Namespace, journal: Journal) -> int:
    config = read_run_config(options.folder)
    if config.source.ensemble is not None:
        return _merge(config, options, journal)
    producer = single_producer(config)
    iterations = producer.iterations(config.seed, hosting=Hosting.PROCESSES)
    journal.write("producer/load", epoch=options.epoch)  # may compile for a minute, once
    timer = OutputTimer()
    frames = timer.next(iterations)  # ranks start before the stream has threads of its own
    computes_ahead = bool(multiprocessing.active_children())  # also while this process waits
    ranks = list(iterations.pids) if supports(iterations, HasRanks) else []
    journal.write("producer/start", pid=os.getpid(), ranks=ranks, epoch=options.epoch)
    stream = config.source.stream
    rendezvous = {"RendezvousReaderCount": str(options.readers)} if stream.engine == "sst" else {}
    writer = streams.open_writer(
        stream.engine,
        options.stream,
        producer.series(),
        parameters={**stream.parameters, **rendezvous},
        encoding=stream.encoding,
        pressure=stream.pressure(options.folder / "stream" / f"spool-{options.epoch}"),
    )
    stop = _StopRequest(writer)
    began = time.monotonic()
    try:
        while frames is not None and not stop.asked:
            writer.put(frames)
            journal.write(
                "producer/iteration",
                step=frames[0].iteration,
                value=len(frames),
                boxes=[frame.box.index for frame in frames],
                time_s=frames[0].time_s,
                wall_s=time.monotonic() - began,
                **_counters(writer),
                **pace_fields(None if computes_ahead else timer.pace()),
            )
            write_missed(journal, writer)
            frames = timer.next(iterations)
        writer.close()
    except BaseException:
        writer.abandon()
        raise
    finally:
        write_missed(journal, writer)
    close_iterations(iterations)  # notifies ranks on other hosts
    journal.write(
        "producer/end",
        value="stopped" if stop.asked else "ended",
        wall_s=time.monotonic() - began,
        peak_bytes=describe_process().peak_bytes,
        peak_bytes_rank=resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024,
        **_counters(writer),
    )
    return 0


def _merge(config: Config, options: argparse.Namespace, journal: Journal) -> int:
    """Publish the outputs of an ensemble's members as one stream, which can be recorded."""
    from workflow.streams.writers.adios import AdiosWriter  # loads ADIOS2

    journal.write("producer/start", pid=os.getpid(), ranks=[], epoch=options.epoch)
    stream = config.source.stream
    parameters = {"QueueLimit": str(stream.queue), **stream.parameters}
    writer = AdiosWriter(
        "SST",
        options.stream,
        None,
        parameters={**parameters, "RendezvousReaderCount": str(options.readers)},
        encoding="variable_based",
        waits_for_reader=True,
    )
    stop = _StopRequest(writer)
    with closing(Multiplexer(config, options.folder, inline=False)) as members:
        while not (members.done or stop.asked):
            published = members.poll()
            if published is None:
                time.sleep(PAUSE_S)
                continue
            layout = published.layout()
            writer.put_layout(layout)
            write_published(journal, published.number, layout.boxes, **writer.stats())
            write_missed(journal, writer)
    writer.close()
    journal.write(
        "producer/end",
        value="stopped" if stop.asked else "ended",
        peak_bytes=describe_process().peak_bytes,
        peak_bytes_rank=0,
        **writer.stats(),
    )
    return 0


def write_missed(journal: Journal, writer: StreamWriter) -> None:
    """Log the iterations that no reader will receive."""
    for missed in writer.missed():
        event = "producer/dropped" if missed.fate == "dropped" else "producer/unread"
        journal.write(
            event,
            step=missed.iteration,
            value=len(missed.boxes),
            boxes=list(missed.boxes),
            why=missed.why,
        )


def _counters(writer: StreamWriter) -> dict[str, float]:
    return {name: value for name, value in writer.stats().items() if name != "wall_s"}


class _StopRequest:
    """Turns SIGTERM and SIGINT into a clean stop after the current iteration."""

    def __init__(self, writer: StreamWriter) -> None:
        self.asked = False
        self._writer = writer
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._ask)

    def _ask(self, number: int, frame: FrameType | None) -> None:
        self.asked = True
        self._writer.stop_waiting()


if __name__ == "__main__":
    main()
