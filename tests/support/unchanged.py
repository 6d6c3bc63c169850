"""A pytest plug-in: `--skip-unchanged` skips the groups of `tests/passed.toml` that still hold."""

import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GROUPS = tomllib.loads((ROOT / "tests" / "passed.toml").read_text())


def is_unchanged(root, commit, paths):
    """Return whether these paths are as in the commit. Without git or that commit, they are not."""

    def lists_nothing(*arguments):
        done = subprocess.run(["git", *arguments, "--", *paths], cwd=root, capture_output=True)
        return done.returncode == 0 and not done.stdout

    try:
        edited = ("diff", "--name-only", commit)
        added = ("ls-files", "--others", "--exclude-standard")
        return lists_nothing(*edited) and lists_nothing(*added)
    except FileNotFoundError:
        return False


def pytest_addoption(parser):
    parser.addoption("--skip-unchanged", action="store_true", help="see tests/passed.toml")


def pytest_collection_modifyitems(config, items):
    if not config.getoption("--skip-unchanged"):
        return
    for name, group in GROUPS.items():
        if not is_unchanged(ROOT, group["commit"], [group["tests"], *group["covers"]]):
            continue
        skip = pytest.mark.skip(reason=f"{name}: unchanged since they passed at {group['commit']}")
        for item in items:
            if item.path.is_relative_to(ROOT / group["tests"]) and item.get_closest_marker("slow"):
                item.add_marker(skip)
