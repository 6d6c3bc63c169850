"""CI chooses its tests by their markers, their paths and the number of commits."""

import subprocess
import sys
import time

import pytest

from tests.support.checkout import ROOT, commit_number, git
from tests.support.schedule import CORE, DEADLINE, FIRST, TURNS, place_in_ci, runs_in_ci
from workflow.system.processes import python_environment

NEW_FILE = """
import pytest
def test_fast(): pass
@pytest.mark.medium
def test_medium(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.slow
@pytest.mark.release
def test_release(): pass
"""


def test_the_paths_of_the_core_exist():
    assert [path for path in (*CORE, *FIRST) if not (ROOT / path).exists()] == []


def test_slow_files_run_always_in_the_core_and_otherwise_once_in_a_round():
    for path in ROOT.glob("tests/**/test_*.py"):
        file = str(path.relative_to(ROOT))
        runs = sum(runs_in_ci(file, "slow", commits) for commits in range(100, 100 + TURNS))
        assert runs == (TURNS if file.startswith(CORE) else 1), file


def test_the_promises_come_first_and_no_other_file_is_always_late():
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")]
    promises = {file for file in files if file.startswith(FIRST)}
    early = set()
    for commits in range(100, 120):
        order = sorted(files, key=lambda file: place_in_ci(file, commits))
        assert set(order[: len(promises)]) == promises
        early.update(order[: len(files) // 2])
    assert early == set(files)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("left_s", "options", "outcome"),
    [(600, ["--ci"], "1 passed"), (-1, ["--ci"], "1 skipped"), (-1, [], "1 passed")],
)
def test_ci_starts_no_test_after_its_deadline(tmp_path, left_s, options, outcome):
    (tmp_path / "test_new.py").write_text("def test_one(): pass")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.schedule", *options]
    environment = python_environment() | {DEADLINE: str(time.time() + left_s)}
    assert outcome in subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)


@pytest.mark.medium
def test_a_new_file_is_chosen_without_any_other_change(tmp_path):
    def commit():
        author = ("-c", "user.name=Test", "-c", "user.email=test@example.org")
        assert git(tmp_path, *author, "commit", "--allow-empty", "-m", "Test") is not None

    def chosen():
        options = ["-p", "tests.support.schedule", "--ci", "--collect-only", "-q"]
        command = [sys.executable, "-m", "pytest", *options]
        listed = subprocess.check_output(command, cwd=tmp_path, env=python_environment(), text=True)
        return [line.partition("::")[2] for line in listed.splitlines() if "::" in line]

    (tmp_path / "test_new.py").write_text(NEW_FILE)
    git(tmp_path, "init")
    while not runs_in_ci("test_new.py", "slow", commit_number(tmp_path)):
        commit()
    assert chosen() == ["test_fast", "test_medium", "test_slow"]
    commit()
    assert chosen() == ["test_fast", "test_medium"]
