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


def why_due(file, root=ROOT, settings=SETTINGS):
    """Return why all tests of a file have to run, or ""."""
    passed = settings["passed"]
    if not is_unchanged(root, passed, [file]):
        return "changed test files"
    for name, group in settings["groups"].items():
        if not is_within(file, group["tests"]):
            continue
        commits = {passed, group.get("passed", passed)}
        if not any(is_unchanged(root, commit, group["covers"]) for commit in commits):
            return f"changed group {name}"
    return ""


def commit_number(root=ROOT):
    """Return the number of commits up to the current one, or 0 without git."""
    lines = git(root, "rev-list", "--count", "HEAD")
    return int(lines[0]) if lines else 0
