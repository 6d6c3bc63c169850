"""Version 1 of a summary's `cost`, and version 3 of its `rollout` and of `NAME.steps`."""

import json
from pathlib import Path

from workflow.scoring.cost import StepCost
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.streams.sst.step_range import StepRange

RELEASED = Path(__file__).parent


def test_a_stored_cost_opens_whole():
    stored = json.loads((RELEASED / "cost-1/cost.json").read_text())
    cost = StepCost.from_stored(stored)
    assert (cost.grid, cost.outputs, cost.from_files) == ((256, 256), 4, False)
    assert cost.model == (0.068, "CPU, 1 thread", True, None)
    assert cost.simulation == (0.0256, "node1, 1 process", False, None)
    assert "4 outputs, the simulation took 25.6 ms (node1, 1 process)" in cost.sentences()[1]


def test_a_stored_verdict_keeps_its_spread():
    stored = json.loads((RELEASED / "rollouts-3/verdict.json").read_text())
    verdict = RolloutVerdict.from_stored(stored)
    assert verdict.to_stored() == stored
    assert "from 0.012 to 0.071 in 16 regions" in " ".join(verdict.sentences())


def test_the_steps_have_a_pace_from_their_third_format():
    assert StepRange(RELEASED / "steps-3/live.sst").stored_pace() == (0.25, "node1", None, 0.0)
    assert StepRange(RELEASED / "steps-2/live.sst").stored_pace() is None
