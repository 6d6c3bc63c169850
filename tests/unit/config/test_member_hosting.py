"""A summary names the transport that the run has really used."""

import pytest

from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.config.member_hosting import actors_compute
from workflow.driver.monitoring.pipeline import Pipeline


@pytest.mark.parametrize("override", ["seed=1", "source.producer.grid=[8,8]", "source.record=true"])
def test_built_in_members_stream_however_brief_they_are(override):
    config = read_config(EXAMPLES_FOLDER / "first-run.yaml", [override])
    assert not actors_compute(config.source, inline=False)


@pytest.mark.parametrize(
    ("example", "inline", "transport", "place"),
    [
        ("first-run", False, "ADIOS2 SST", "on Ray"),
        ("first-run", True, "memory", "all in one thread"),
        ("khi-median", False, "ADIOS2 SST", "on Ray"),
        ("khi-median", True, "memory", "all in one thread"),
    ],
)
def test_the_pipeline_names_the_transport(example, inline, transport, place):
    config = read_config(EXAMPLES_FOLDER / f"{example}.yaml")
    text = Pipeline.of(config, transform_actors=2, learners=3, inline=inline).describe()
    assert f"KelvinHelmholtz -> {transport} -> 2 transform actors -> 3 learners -> rule " in text
    assert text.endswith(place)
