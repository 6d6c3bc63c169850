"""Slow tests are skipped only while git shows that what they cover is unchanged."""

import subprocess

import pytest

from tests.support.unchanged import GROUPS, ROOT, is_unchanged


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


def test_an_unknown_commit_skips_nothing(git, tmp_path):
    assert not is_unchanged(tmp_path, "0123abcd", ["solver"])


@pytest.mark.parametrize("group", GROUPS.values(), ids=GROUPS)
def test_every_listed_path_exists(group):
    assert [p for p in (group["tests"], *group["covers"]) if not (ROOT / p).exists()] == []
