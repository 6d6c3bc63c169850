"""Version 1 of a summary's `pipeline`."""

import json
from pathlib import Path

from workflow.driver.monitoring.pipeline import Pipeline

STORED = json.loads((Path(__file__).with_name("pipeline-1") / "pipeline.json").read_text())


def test_a_stored_pipeline_opens_whole():
    pipeline = Pipeline.from_stored(STORED)
    assert (pipeline.transport, pipeline.learners) == ("ADIOS2 SST", 3)
    assert pipeline.to_stored() == STORED


def test_a_summary_without_one_has_none():
    assert Pipeline.from_stored(None) is None
