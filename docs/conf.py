"""Sphinx settings for `make docs`.

The source folder is the repository's root, so that relative links work both there and on the site.
"""

import posixpath
import re
from pathlib import Path

from sphinx.application import Sphinx

project = html_title = "Billow"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "docs/development/*.md", "*/data/README.md"]
exclude_patterns = [".*", "build", "runs"]
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # they would turn the two hyphens of a flag into a dash
html_theme = "furo"
html_extra_path = ["index.html"]
html_copy_source = False
html_show_copyright = False


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Make one section of the sidebar from each row of the table in contents.md."""
    if page != root_doc:
        return
    table = Path(__file__).with_name("contents.md").read_text().partition("\n## ")[0]
    source[0] += "\n```{toctree}\n:hidden:\n\ndocs/contents.md\n```\n"
    for caption, cell in re.findall(r"^\| (.+?) \| (\[.+) \|$", table, re.M):
        links = re.findall(r"\[(.+?)\]\((.+?)\)", cell)
        entries = "\n".join(
            f"{title} <{posixpath.normpath('docs/' + path)}>" for title, path in links
        )
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: '{caption}'\n\n{entries}\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
