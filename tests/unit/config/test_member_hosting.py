"""Members get processes of their own, unless these would take longer to start than to compute."""

import pytest

from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.config.member_hosting import actors_compute


@pytest.mark.parametrize(
    ("override", "in_actors"),
    [
        ("seed=1", True),
        ("source.producer.grid=[128,128]", False),
        ("source.ensemble={parameters: {last_step: [900, 9000]}}", False),
        ("source.ensemble.launcher=[srun]", False),
        ("source.record=true", False),
    ],
)
def test_actors_compute_only_brief_simulations(override, in_actors):
    config = read_config(EXAMPLES_FOLDER / "first-run.yaml", [override])
    assert actors_compute(config.source, inline=False) == in_actors
