"""Find the pages of the manual and their code blocks."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("*/data/README.md")])
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.S | re.M)
NOT_RUN = re.compile(r"^<!-- Not run by the docs tests: [^\n]+ -->\n" + FENCE.pattern, FENCE.flags)


def name(page):
    return str(page.relative_to(ROOT))


def blocks(page):
    """Return the (language, code) of each fenced block."""
    return FENCE.findall(page.read_text(encoding="utf-8"))


def followed_blocks(page):
    """Return the blocks without those that a comment excludes from being run."""
    return FENCE.findall(NOT_RUN.sub("", page.read_text(encoding="utf-8")))


def prose(page):
    return FENCE.sub("", page.read_text(encoding="utf-8"))


def file_name(code):
    """Return the file name in a block's first line, or None."""
    match = re.match(r"# (\w+\.(?:py|yaml))\n", code)
    return match and match[1]
