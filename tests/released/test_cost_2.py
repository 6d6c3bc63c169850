"""Version 2 of a summary's `cost`, and version 4 of `NAME.steps`."""

import json
from pathlib import Path

from workflow.scoring.cost import StepCost
from workflow.streams.sst.step_range import StepRange

RELEASED = Path(__file__).parent


def test_a_stored_cost_opens_whole():
    stored = json.loads((RELEASED / "cost-2/cost.json").read_text())
    cost = StepCost.from_stored(stored)
    assert cost.to_stored() == stored
    assert "that of the simulation was measured on a busy machine" in cost.sentences()[1]


def test_the_steps_have_the_whole_pace():
    assert StepRange(RELEASED / "steps-4/live.sst").stored_pace() == (0.25, "node1", 0.01, 0.5)
