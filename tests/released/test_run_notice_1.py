"""Version 1 of a run's notice beside a stream, and of a summary's `simulation_outlook`."""

import json
from pathlib import Path

from workflow.driver.source.simulation_outlook import describe_outlook
from workflow.streams.sst.run_status import RunNotice, RunStatusFile

FOLDER = Path(__file__).with_name("run-notice-1")


def test_a_stored_notice_says_that_the_run_does_not_return():
    expected = RunNotice(returns=False, why="the run in runs/first has finished")
    assert RunStatusFile(FOLDER / "live.sst").read() == expected


def test_a_stored_outlook_keeps_its_meaning():
    stored = json.loads((FOLDER / "simulation_outlook.json").read_text())
    assert describe_outlook(stored).startswith("the job lets it finish")
