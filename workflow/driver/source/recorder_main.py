"""Entry point of the process that records a run's stream.

    python -m workflow.driver.source.recorder_main RUNFOLDER --epoch N --stream PATH
        [--secondary NAME] [--wanted OUTPUT]

The recorder is an ordinary additional reader, and the run continues if it fails. It logs each
iteration in its journal after writing it to the archive.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from workflow import streams
from workflow.config.loader import read_run_config
from workflow.errors import BillowError
from workflow.state.journal import Journal
from workflow.streams.sst.contact import read_contact
from workflow.streams.sst.presence import RECORDER
from workflow.system.backoff import Backoff
from workflow.system.process.parent_death import exit_with_parent
from workflow.system.process.signals import exit_on_signal, stop_requests
from workflow.system.warning_spool import UNLISTED, send_warnings

log = logging.getLogger(__name__)


def main(argv: Sequence[str] | None = None) -> None:
    """Record one restart generation of a stream and exit the process."""
    parser = argparse.ArgumentParser(
        prog="workflow.driver.source.recorder_main", description=__doc__
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--epoch", type=int, required=True)
    parser.add_argument("--stream", type=Path, required=True)
    parser.add_argument("--secondary", default="", help="name of the secondary stream to record")
    parser.add_argument("--wanted", type=int, help="number of the output to go on with")
    options = parser.parse_args(argv)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    send_warnings("recorder", options.folder)
    exit_with_parent()
    code = 3
    try:
        file = journal_path(options.folder, options.epoch, options.secondary)
        with Journal(file, source="recorder") as journal:
            _record(options, journal)
            code = 0
    except BillowError as e:
        log.error("%s: %s", type(e).__name__, e, extra=UNLISTED)
    except Exception:  # log the traceback, which os._exit would not print
        log.exception("the recorder failed", extra=UNLISTED)
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _record(options: argparse.Namespace, journal: Journal) -> None:
    source = read_run_config(options.folder).source
    stream = source.stream
    secondary = source.secondary_streams.get(options.secondary)
    parameters = stream.parameters
    if secondary is not None and secondary.parameters is not None:
        parameters = secondary.parameters
    contact = None
    if options.wanted is not None and (found := read_contact(options.stream)[0]):
        contact = replace(found, wanted=options.wanted)
    with exit_on_signal():
        reader = streams.open_reader(
            "sst",
            options.stream,
            name=RECORDER,
            contact=contact,
            silence_s=stream.idle_timeout_s,
            parameters=parameters,
            deadline_s=stream.open_timeout_s,
            apart=True,
            admission="unlimited",
            layout=None if secondary else source.layout,
        )
    journal.write("recorder/join", pid=os.getpid(), epoch=options.epoch)
    # Import after connecting, so that the producer does not wait for the archive code to load.
    from workflow.driver.source.recorder import Recorder
    from workflow.streams.readers.copier import POLL_S

    archive = archive_path(options.folder, options.epoch, options.secondary)
    recorder = Recorder(reader, archive, live=True)
    backoff = Backoff(POLL_S)
    with stop_requests() as stop:
        try:
            while not (stop.asked or recorder.copies.over):
                if recorder.turn():
                    backoff.reset()
                    stats = recorder.stats()
                    journal.write("recorder/iteration", step=stats["last_iteration"], **stats)
                else:
                    time.sleep(backoff.next_s())
        except BaseException:
            recorder.abandon()
            raise
        recorder.close()
    ended = recorder.copies.state.value if recorder.copies.over else "stopped"
    journal.write("recorder/end", value=ended, **recorder.stats())


def archive_path(folder: Path, epoch: int, secondary: str) -> Path:
    """Return the archive of a restart generation; `secondary` is "" for the main stream."""
    return folder / "recording" / f"epoch-{_label(epoch, secondary)}.zarr"


def journal_path(folder: Path, epoch: int, secondary: str) -> Path:
    """Return the journal of the recorder that writes `archive_path`."""
    return folder / "journal" / f"recorder-{_label(epoch, secondary)}.jsonl"


def _label(epoch: int, secondary: str) -> str:
    return f"{epoch}-{secondary}" if secondary else str(epoch)


if __name__ == "__main__":
    main()
