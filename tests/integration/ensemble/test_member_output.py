"""A member's own defaults and irregular outputs do not distort the samples."""

import sys

import pytest

from tests.integration.ensemble.test_ensemble import config, merged

SCRIPT = """
import billow, numpy as np
with billow.Writer(parameters=dict(a=0.1)) as writer:
    for step in (0, 100, 200, 400, 500, 530):
        writer.write(step, dict(u=np.full(4, float(writer.parameters["a"]))))
"""


@pytest.mark.medium
def test_the_design_overrides_defaults_and_members_keep_their_iterations(tmp_path):
    settings = config(command=[sys.executable, "-c", SCRIPT], parameters={"a": [7, 8]})
    frames = [(f.member, f.parameters["a"], f.arrays["u"][0]) for f in merged(settings, tmp_path)]
    assert {(member.index, a, u) for member, a, u in frames} == {(0, 7, 7), (1, 8, 8)}
    own = [member.iteration for member, *_ in frames if member.index == 0]
    assert own == [0, 100, 200, 400, 500, 530]
