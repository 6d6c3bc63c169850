"""Slow tests are skipped only while git shows that what they cover is unchanged."""

import subprocess

import pytest

from tests.support.durations import Suite
from tests.support.unchanged import ROOT, SETTINGS, commit_number, is_unchanged, is_within, why_due

GROUPS = SETTINGS["groups"]
PACKAGES = ("billow", "learners", "producers", "transforms", "workflow")


@pytest.fixture
def git(tmp_path):
    def run(*arguments):
        author = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        return subprocess.check_output(["git", *author, *arguments], cwd=tmp_path, text=True)

    (tmp_path / "solver").mkdir()
    (tmp_path / "solver/push.py").write_text("old")
    run("init", "--quiet")
    run("add", ".")
    run("commit", "--quiet", "--message=first")
    return run


@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize(
    ("file", "unchanged"), [("page.py", True), ("solver/push.py", False), ("solver/new.py", False)]
)
def test_any_change_of_a_covered_path_counts(git, tmp_path, file, unchanged, committed):
    passed = git("rev-parse", "HEAD").strip()
    (tmp_path / file).write_text("new")
    if committed:
        git("add", ".")
        git("commit", "--quiet", "--message=second")
    assert is_unchanged(tmp_path, passed, ["solver"]) == unchanged


def test_a_file_that_moves_out_of_a_covered_path_counts(git, tmp_path):
    git("mv", "solver/push.py", "push.py")
    assert not is_unchanged(tmp_path, "HEAD", ["solver"])


@pytest.mark.parametrize(
    ("changed", "own", "reasons"),
    [
        ("solver_notes.txt", {}, ["", "", ""]),
        ("solver/push.py", {}, ["changed group physics", "", ""]),
        ("solver/push.py", {"passed": "HEAD"}, ["", "", ""]),
        ("physics/test_waves.py", {}, ["changed test files", "", ""]),
        ("physics/test_waves.py", {"passed": "HEAD"}, ["", "", ""]),
        ("test_page.py", {}, ["", "changed test files", ""]),
        ("solver/page.py", {"passed": "HEAD"}, ["", "changed modules of the same name", ""]),
        ("guide.md", {}, ["", "", "changed paths with tests of their own"]),
    ],
)
def test_changes_make_their_tests_due(git, tmp_path, changed, own, reasons):
    (tmp_path / "physics").mkdir()
    (tmp_path / changed).write_text("new")
    git("add", ".")
    git("commit", "--quiet", "--message=second")
    group = {"tests": ["physics"], "covers": ["solver"], **own}
    settings = {"passed": "HEAD~", "groups": {"physics": group}}
    suites = [
        Suite("physics/test_waves.py", "slow"),
        Suite("test_page.py", "slow"),
        Suite("test_page.py", "slow", covers="guide.md"),
    ]
    assert [why_due(suite, tmp_path, settings) for suite in suites] == reasons
    assert commit_number(tmp_path) == 2


def test_an_unknown_commit_skips_nothing(git, tmp_path):
    assert not is_unchanged(tmp_path, "0123abcd", ["solver"])


@pytest.mark.parametrize("group", GROUPS.values(), ids=GROUPS)
def test_every_listed_path_exists(group):
    assert [p for p in (*group["tests"], *group["covers"]) if not (ROOT / p).exists()] == []


def test_every_source_file_is_covered_by_a_group():
    covered = [path for group in GROUPS.values() for path in group["covers"]]
    files = [file.relative_to(ROOT) for name in PACKAGES for file in (ROOT / name).rglob("*.py")]
    left_out = [str(file) for file in files if not is_within(str(file), covered)]
    assert files
    assert left_out == [], "Add these to the `covers` of a group in tests/groups.toml."
