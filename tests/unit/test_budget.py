"""The recorded durations fit the budgets, and no test is left out for good."""

import subprocess
import sys
from dataclasses import replace
from itertools import chain

import pytest

from tests.support.budget import ALWAYS_S, CI_S, MAKE_TEST_S, PART_S, Budget
from tests.support.durations import ROOT, Suite, recorded, save
from tests.support.schedule import describe, selection
from tests.support.unchanged import SETTINGS, is_within, why_due
from workflow.utils.processes import python_environment

BUDGET = Budget(*recorded())
TURNS = 20  # successive commits in which every test runs
TIMED = """
import time, pytest
def test_fast(): time.sleep(0.2)
@pytest.mark.slow
def test_skipped(): pytest.skip()
@pytest.mark.medium
def test_chosen(): pass
@pytest.mark.medium
def test_other(): pass
@pytest.mark.slow
@pytest.mark.covers("guide.md")
def test_guide(): pass
"""


def nothing_is_due(suite):
    return ""


@pytest.fixture
def plan(monkeypatch):
    """Return what CI chooses at a turn if certain files have changed."""

    def choose(changed, turn=0):
        monkeypatch.setattr("tests.support.unchanged.changed_files", lambda root, commit: changed)
        return BUDGET.choose(why_due, turn)

    return choose


def test_make_test_fits_its_budget():
    assert BUDGET.make_test_s() <= MAKE_TEST_S, "Mark the slowest fast tests as medium."


def test_what_always_runs_fits_its_budget():
    always = BUDGET.of_kind("always", "medium")
    assert BUDGET.ci_s(always) <= ALWAYS_S, "Mark the slowest medium tests as slow."


def test_every_file_has_a_duration():
    files = {str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/test_*.py")}
    assert files == {suite.file for suite in BUDGET.suites}, "Run new files with pytest --record."


def test_the_estimate_divides_whole_files_among_two_processes():
    suites = {Suite("a", "slow"): 30, Suite("a", "medium"): 20, Suite("b", "serial"): 7}
    suites |= {Suite("c", "slow"): 40, Suite("d", "slow"): 40}
    budget = Budget({}, suites)
    assert (budget.tests_s([*suites][:4]), budget.tests_s(suites)) == (50 + 7, 65 + 7)


def test_successive_commits_run_every_test_within_the_budget():
    waiting = set(BUDGET.of_kind("slow", "serial"))
    for turn in range(1000, 1000 + TURNS):
        chosen = BUDGET.choose(nothing_is_due, turn)
        assert chosen.keys() >= set(BUDGET.of_kind("always", "medium"))
        assert BUDGET.ci_s(chosen) <= CI_S
        waiting -= chosen.keys()
    assert waiting == set()


def test_the_choice_does_not_depend_on_the_order_of_the_files():
    backwards = replace(BUDGET, suites=dict(reversed(BUDGET.suites.items())))
    assert backwards.choose(nothing_is_due, 7) == BUDGET.choose(nothing_is_due, 7)


@pytest.mark.parametrize("name", SETTINGS["groups"])
def test_a_changed_group_runs_whole_and_within_the_budget(name):
    paths = SETTINGS["groups"][name]["tests"]
    chosen = BUDGET.choose(lambda suite: name * is_within(suite.file, paths), 0)
    left_out = BUDGET.suites.keys() - chosen.keys() - set(BUDGET.of_kind("fast"))
    assert name in chosen.values()
    assert not any(is_within(suite.file, paths) for suite in left_out)
    assert BUDGET.ci_s(chosen) <= CI_S
    named = [line.split(maxsplit=1)[1] for line in describe(BUDGET, chosen) if ".py (" in line]
    assert set(named) == {f"{suite.file} ({suite.label})" for suite in left_out}


@pytest.mark.parametrize(
    "module",
    [
        "learners/learner.py",
        "learners/peers/collective.py",
        "learners/replay.py",
        "workflow/driver/checkpoints/resume.py",
        "workflow/ingest/scheduling/coordinator.py",
        "workflow/runtime/ray_executor.py",
        "workflow/state/checkpoint.py",
        "workflow/training/engine.py",
    ],
)
def test_a_change_to_the_core_runs_its_fault_tests_within_the_budget(plan, module):
    chosen = plan([module, "docs/fault-tolerance.md"])
    names = ("test_kills.py", "test_resume.py", "test_schedules.py")
    faults = [suite for suite in BUDGET.of_kind("slow", "serial") if suite.file.endswith(names)]
    assert (ROOT / module).exists()
    assert len(faults) >= len(names)
    assert all(chosen[suite].startswith("changed") for suite in faults)
    assert BUDGET.ci_s(chosen) <= CI_S


def test_a_changed_page_makes_only_its_own_guide_due(plan):
    chosen = plan(["docs/fault-tolerance.md"])
    due = [suite for suite, reason in chosen.items() if reason.startswith("changed")]
    assert due == [Suite("tests/docs/test_examples.py", "slow", "docs/fault-tolerance.md")]


def test_changes_never_displace_medium_tests():
    chosen = BUDGET.choose(lambda suite: "changed" * (suite.kind in ("slow", "serial")), 0)
    assert chosen.keys() >= set(BUDGET.of_kind("medium"))


def test_changes_beyond_the_budget_run_with_advice():
    chosen = BUDGET.choose(lambda suite: "changed", 0)
    assert {*chosen, *BUDGET.of_kind("fast")} == BUDGET.suites.keys()
    assert "Renew `passed`" in " ".join(describe(BUDGET, chosen))


def test_the_parts_have_every_test_once_and_unrecorded_tests_run():
    new = Suite("tests/test_new.py", "slow")
    found = {*BUDGET.suites, new}
    parts = BUDGET.parts()
    selected = [
        selection(BUDGET, found, within_budget=False, part=i + 1) for i in range(len(parts))
    ]
    assert sorted(chain(*selected)) == sorted(found)
    assert max(map(BUDGET.tests_s, parts)) <= PART_S
    assert new in selection(BUDGET, found, within_budget=True, part=None)


@pytest.mark.medium
def test_only_a_complete_suite_is_recorded_as_shorter(tmp_path):
    file = "tests/test_timed.py"
    (tmp_path / "tests").mkdir()
    (tmp_path / file).write_text(TIMED)
    save(tmp_path, {}, {Suite(file, kind): 99 for kind in ("fast", "medium", "slow", "serial")})
    options = ["-p", "tests.support.durations", "--record", "-n1", "-k", "not other"]
    command = [sys.executable, "-m", "pytest", *options]
    subprocess.run(command, cwd=tmp_path, env=python_environment(), check=True)
    seconds = {suite.label: value for suite, value in recorded(tmp_path)[1].items()}
    assert 0.2 <= seconds.pop("fast") < 99
    assert seconds.pop("slow guide.md") < 99
    assert seconds == {"medium": 99, "slow": 99}
