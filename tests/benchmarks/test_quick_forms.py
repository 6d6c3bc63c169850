"""Run `billow bench NAME --quick`. Nothing is asserted about the figures."""

import json

import pytest

from tests.support.command_line import started
from workflow.commands.cli.app import _benchmarks

pytestmark = [pytest.mark.release, pytest.mark.no_forks]

NEED_A_SPECIAL_MACHINE = {  # network namespaces, much idle memory or a solver
    "apebench",
    "collective",
    "diagnosis_live",
    "large_fields",
    "openfoam",
    "rollouts",
    "two_hosts",
}
TAKE_MINUTES = {
    "attack",
    "box_turns",
    "diagnosis",
    "large_simulation",
    "parts",
    "peers",
    "stages",
    "whole_job",
}
UNMEASURED = {  # probably a minute or more
    "all_reduce",
    "density",
    "deploy",
    "driver_load",
    "ensemble",
    "feed",
    "first_run",
    "gpu_model",
    "hosts",
    "inversion",
    "khi_3d",
    "ks",
    "long_journal",
    "long_rollouts",
    "many_learners",
    "pic",
    "posterior",
    "pressure",
    "recovery",
    "robust_cost",
    "scale",
    "steering",
    "step",
    "stream",
    "workflow",
}
LEFT_OUT = NEED_A_SPECIAL_MACHINE | TAKE_MINUTES | UNMEASURED
CASES = [name for name in _benchmarks() if name not in LEFT_OUT]


@pytest.mark.parametrize("name", CASES)
def test_the_quick_form_gives_its_rows(name, tmp_path):
    results = tmp_path / "results.json"
    with started(tmp_path, "bench", name, "--quick", "--json", results, cwd=tmp_path) as process:
        assert process.wait(timeout=380) == 0, process.output()
    assert json.loads(results.read_text())["rows"]
