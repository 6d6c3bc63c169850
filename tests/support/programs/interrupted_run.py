"""A run that is struck by a signal in the middle of its training.

    python -m tests.support.programs.interrupted_run CONFIG FOLDER SIGNAL STEP --inline | --ray

SIGKILL strikes all processes of the session; other signals only the driver, as Ctrl-C or a batch
system do. A folder in which there is a run already has it go on.
"""

import os
import signal
import sys
from pathlib import Path
from unittest import mock

from workflow.config.loader import read_config
from workflow.driver.checkpoints import resume
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.planning.plan import plan
from workflow.driver.run import make_run
from workflow.state.checkpoint import list_checkpoints
from workflow.training.planners import data_parallel


def strike(config, folder, number, *, step, inline):
    """Run it up to this training step; returns the run, unless the signal kills the caller."""
    built = plan(read_config(config, ["learners.checkpoint_every=10"]))
    saved = resume.find(folder) if list_checkpoints(folder) else None
    make_run_folder(folder, "struck") if saved is None else resume.prepare_folder(saved, None)
    describe_run(folder, built, inline=inline, command=["test"])

    def turn():
        run.checkpointer.wait()
        if run.training.steps < step or run.stop_asked:
            return
        if number == signal.SIGKILL:
            os.killpg(0, number)
        os.kill(os.getpid(), number)

    before = {n: signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM)}
    run = make_run(built, folder, inline=inline, on_turn=turn, saved=saved)
    try:
        # A longer block could pass `step`.
        with mock.patch.multiple(data_parallel, MAX_STEPS=1, INLINE_STEPS=1):
            run.go()
    finally:
        for name, handler in before.items():
            signal.signal(name, handler)
    return run


if __name__ == "__main__":
    config, folder, number, step, host = sys.argv[1:]
    strike(Path(config), Path(folder), int(number), step=int(step), inline=host == "--inline")
