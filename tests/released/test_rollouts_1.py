"""Version 1 of a summary's `rollout`, an export's `extremes` and `drift_and_power`."""

import json
from pathlib import Path

from workflow.data.contract import extremes
from workflow.scoring.drift_and_power import table_lines
from workflow.scoring.rollout_verdict import RolloutVerdict

STORED = json.loads((Path(__file__).with_name("rollouts-1") / "entries.json").read_text())


def test_a_stored_verdict_opens_whole():
    verdict = RolloutVerdict.from_stored(STORED["rollout"])
    assert (verdict.useful_steps, verdict.steps_in_range) == (40, 400)
    assert verdict.to_stored() == STORED["rollout"]


def test_stored_extremes_and_powers_keep_their_values():
    assert [round(end) for end in extremes.from_header(STORED)["c"]] == [-1, 1]
    assert table_lines(STORED["drift_and_power"])[1].split()[-2:] == ["0.971", "1.01"]
