"""Version 2 of a summary's `rollout`."""

import json
from pathlib import Path

from workflow.scoring.rollout_verdict import RolloutVerdict

STORED = json.loads((Path(__file__).with_name("rollouts-2") / "verdict.json").read_text())


def test_a_stored_verdict_opens_whole():
    verdict = RolloutVerdict.from_stored(STORED)
    assert (verdict.accurate_steps, verdict.tried, verdict.steps_in_range) == (20, 32, 200)
    assert verdict.to_stored() == STORED
