"""Ask git what has changed since the commits in `tests/groups.toml`."""

import subprocess
import tomllib
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
SETTINGS = tomllib.loads((ROOT / "tests" / "groups.toml").read_text())


def git(root, *arguments):
    """Return the lines that git prints, or None if it fails or is not installed."""
    try:
        done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    except FileNotFoundError:
        return None
    return None if done.returncode else done.stdout.splitlines()


def is_within(file, paths):
    return any(file == path or file.startswith(f"{path}/") for path in paths)


@cache
def changed_files(root, commit):
    """Return the files that differ from a commit, or None if git does not know that commit."""
    edited = git(root, "diff", "--name-only", "--no-renames", commit, "--")
    added = git(root, "ls-files", "--others", "--exclude-standard")
    return None if edited is None or added is None else edited + added


def is_unchanged(root, commit, paths):
    """Return whether these paths are as in the commit. Without git or that commit, they are not."""
    changed = changed_files(root, commit)
    return changed is not None and not any(is_within(file, paths) for file in changed)


def changed_modules_of(test_file, root, commit):
    """Return the changed modules that have the name of a test file, without `test_`."""
    name = Path(test_file).name.removeprefix("test_")
    changed = changed_files(root, commit) or []
    return [file for file in changed if Path(file).name == name and not is_within(file, ["tests"])]


def why_due(suite, root=ROOT, settings=SETTINGS):
    """Return why a suite has to run, or ""."""
    passed = settings["passed"]
    if suite.covers:
        watched = {"changed paths with tests of their own": [suite.covers]}
    else:
        watched = {
            "changed test files": [suite.file],
            "changed modules of the same name": changed_modules_of(suite.file, root, passed),
        }
    commits = {passed}  # at which the suite is known to have passed
    for name, group in settings["groups"].items():
        if is_within(suite.file, group["tests"]):
            watched[f"changed group {name}"] = group["covers"]
            commits.add(group.get("passed", passed))
    for reason, paths in watched.items():
        if not any(is_unchanged(root, commit, paths) for commit in commits):
            return reason
    return ""


def commit_number(root=ROOT):
    """Return the number of commits up to the current one, or 0 without git."""
    lines = git(root, "rev-list", "--count", "HEAD")
    return int(lines[0]) if lines else 0
