"""What git knows about the checkout."""

import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]


def git(root, *arguments):
    """Return the lines that git prints, or None if it fails or is not installed."""
    try:
        done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    except FileNotFoundError:
        return None
    return None if done.returncode else done.stdout.splitlines()


def commit_number(root=ROOT):
    """Return the number of commits up to the current one, or 0 without git."""
    lines = git(root, "rev-list", "--count", "HEAD")
    return int(lines[0]) if lines else 0
