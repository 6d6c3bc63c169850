"""`billow run` that signals itself in a given phase: `SIGNAL PHASE ARGUMENT...`.

Just before, it writes its step and the last one that is due so far to struck.json.
"""

import json
import os
import signal
import sys
from pathlib import Path

from workflow.commands.cli.app import main
from workflow.driver.conclusion import Conclusion
from workflow.driver.run import Run
from workflow.state.checkpoint import list_checkpoints, read_metadata

NOTE = Path("struck.json")


def strike(number, training):
    if not NOTE.exists():
        NOTE.write_text(json.dumps({"step": training.steps, "due": training.feed.pacing.owed}))
        os.kill(os.getpid(), number)


def is_reached(run, phase):
    """A kill can be resumed only once a checkpoint of its phase is on disk."""
    run.checkpointer.wait()  # or a short phase could pass during the write
    saved = [read_metadata(path)["step"] for path in list_checkpoints(run.folder)[:1]]
    pacing = run.feed.pacing
    if phase == "during the stream":
        has_more_data = bool(run.ingest.ready) or not run.ingest.over()
        return bool(saved) and has_more_data
    end = pacing.owed - pacing.after_end
    return phase == "after the end" and pacing.has_ended and bool(saved) and saved[0] > end


def install(number, phase):
    report, validate = Run._report, Conclusion._validate

    def report_and_strike(run):
        report(run)
        if is_reached(run, phase):
            strike(number, run.training)

    def strike_and_validate(conclusion):
        if phase == "in the final validation":
            strike(number, conclusion._training)
        return validate(conclusion)

    Run._report = report_and_strike
    Conclusion._validate = strike_and_validate


if __name__ == "__main__":
    install(signal.Signals[sys.argv[1]], sys.argv[2])
    sys.exit(main(["run", *sys.argv[3:]]))
