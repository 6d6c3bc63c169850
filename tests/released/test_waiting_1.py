"""Version 1 of a summary's `simulation_wait`, and version 2 of a writer's status."""

import json
from pathlib import Path

from workflow.state.simulation_wait import describe_wait
from workflow.streams.sst.presence import WriterState, WriterStatusFile

FOLDER = Path(__file__).with_name("waiting-1")


def test_a_stored_wait_keeps_its_figure_and_remedy():
    text = describe_wait(json.loads((FOLDER / "simulation_wait.json").read_text()))
    assert text.startswith("held up for up to 82 % of the time; to train less")


def test_a_stored_status_holds_only_for_its_own_stream():
    file = FOLDER / "live.writer"
    assert WriterStatusFile(file=file, contact="first").life() is WriterState.CLOSED
    assert WriterStatusFile(file=file, contact="second").life() is WriterState.UNKNOWN
