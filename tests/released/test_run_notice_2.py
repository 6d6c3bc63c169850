"""Version 2 of a run's notice beside a stream, and version 1 of a simulation's steps."""

from pathlib import Path

from workflow.streams.sst.run_status import RunStatusFile
from workflow.streams.sst.step_range import StepRange

STREAM = Path(__file__).with_name("run-notice-2") / "live.sst"


def test_a_stored_notice_names_a_stopped_run_and_one_on_another_machine():
    notice = RunStatusFile(STREAM).read()
    assert notice.returns
    running = {folder: run.is_running() for folder, run in notice.runs.items()}
    assert running == {"/runs/first": False, "/runs/second": True}


def test_stored_steps_tell_a_restart_from_a_new_simulation():
    assert [StepRange(STREAM).begin(step) for step in (100, 800)] == [False, True]
