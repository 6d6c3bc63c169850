"""Check that the manual refers to things that exist, and covers the public interfaces."""

import argparse
import ast
import inspect
import re
import shlex
import tomllib
from pkgutil import resolve_name

import pytest

import billow
from docs import command_reference
from docs.plugin_reference import public_paths, render
from tests.docs.pages import DOCS, PAGES, ROOT, blocks, name, prose
from workflow.commands.cli.app import _benchmarks, _parse, _parser
from workflow.config.yaml import join
from workflow.migrations.names import KEYS

PACKAGES = "billow|workflow|producers|transforms|learners|benchmarks"
CONTENTS = DOCS / "contents.md"
each_page = pytest.mark.parametrize("page", PAGES, ids=name)


def links(page):
    """Yield the (file, anchor) of each local link."""
    for link in re.findall(r"\]\((?!https?:)([^)]+)\)", prose(page)):
        path, _, anchor = link.partition("#")
        yield (page.parent / path).resolve() if path else page, anchor


def anchors(page):
    headings = re.findall(r"^#+ (.*)", prose(page), re.M)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@each_page
def test_links_resolve(page):
    for file, anchor in links(page):
        assert file.exists()
        assert not anchor or anchor in anchors(file)


def test_the_contents_link_to_every_page():
    assert CONTENTS in {file for file, _ in links(ROOT / "README.md")}
    assert set(DOCS.rglob("*.md")) - {CONTENTS} <= {file for file, _ in links(CONTENTS)}


def test_the_contents_link_to_every_example():
    examples = {path for path in (ROOT / "examples").iterdir() if path.name != "__pycache__"}
    linked = {file for file, _ in links(CONTENTS)}
    assert examples <= linked | {file.parent for file in linked}


@pytest.mark.medium
def test_messages_cite_no_page_because_the_wheel_has_none():
    citing = []
    for package in PACKAGES.split("|"):
        for file in (ROOT / package).rglob("*.py"):
            nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = (n for n in nodes if isinstance(n, ast.Constant) and n not in docstrings)
            if any(re.search(r"(?<!> )docs/\S+\.md", str(text.value)) for text in texts):
                citing.append(name(file))
    assert not citing


@each_page
def test_paths_modules_and_plugins_exist(page):
    text = page.read_text(encoding="utf-8")
    for path in re.findall(rf"[` ]((?:{PACKAGES}|tests|configs|docs)/[\w./-]*)", text):
        assert (ROOT / path.rstrip(".")).exists()
    for module in re.findall(rf"python -m ((?:{PACKAGES})\.[\w.]+)", text):
        assert (ROOT / f"{module.replace('.', '/')}.py").is_file()
    for plugin in re.findall(rf"\b(?:{PACKAGES})\.[\w.]+:\w+", text):
        resolve_name(plugin)
    for benchmark in re.findall(r"billow bench ([a-z0-9_]+)", text):
        assert benchmark in _benchmarks()


@each_page
def test_commands_parse(page):
    for language, code in blocks(page):
        assert language in ("sh", "python", "yaml", "json", "text")
        if language == "sh":
            for arguments in re.findall(r"^billow ([^>&|\n]*)", code.replace("\\\n", " "), re.M):
                _parse(shlex.split(arguments, comments=True))


def test_api_page_lists_exactly_the_public_names():
    rows = re.findall(r"^\| `(\w+)(\(.*?\))?`", prose(DOCS / "api.md"), re.M)
    assert sorted(public for public, _ in rows) == sorted(billow.__all__)
    for public, signature in rows:
        if signature:
            parameters = inspect.signature(getattr(billow, public)).parameters
            assert re.findall(r"[(* ](\w+)", signature) == list(parameters)


def test_plug_in_reference_is_current():
    page = (DOCS / "plugins.md").read_text(encoding="utf-8")
    assert page == render(), "Run: python docs/plugin_reference.py > docs/plugins.md"
    assert "- `momentum_prev: false`. " in page  # an inherited setting
    assert "`liars`" not in page  # an alias of an old release


def test_public_plug_ins_exist():
    paths = public_paths()
    assert "transforms.fields:NextStep" in paths
    for path in paths:
        assert resolve_name(path).__doc__


def test_the_manual_and_the_examples_use_only_public_names():
    shipped = [*ROOT.glob("configs/**/*.yaml"), *ROOT.glob("examples/**/*.[py][ya]*")]
    for_users = [page for page in PAGES if page.name not in ("architecture.md", "CONTRIBUTING.md")]
    used = set()
    for file in [*for_users, *(file for file in shipped if file.suffix != ".pyc")]:
        text = file.read_text(encoding="utf-8")
        used |= set(re.findall(rf"\b(?:{PACKAGES})\.[\w.]+:\w+", text))
        for module, names in re.findall(rf"from ((?:{PACKAGES})\.[\w.]+) import ([\w, ]+)", text):
            used |= {f"{module}:{one}" for one in re.findall(r"\w+", names)}
    assert "learners.supervised:Supervised" in used
    assert {path for path in used if not path.startswith("benchmarks.")} <= public_paths()


def commands():
    (action,) = (a for a in _parser()._actions if isinstance(a, argparse._SubParsersAction))
    return action.choices


def test_command_reference_is_current():
    page = (DOCS / "commands.md").read_text(encoding="utf-8")
    assert page == command_reference.render(), "Run the command in its first line"
    for parser in commands().values():
        flags = (a.option_strings for a in parser._actions if a.help != argparse.SUPPRESS)
        assert all(flag in page for spellings in flags for flag in spellings)


@pytest.mark.parametrize("command", ["evaluate", "export", "infer", "replay-step"])
def test_help_says_that_a_run_folder_runs_code(command):
    assert "imports and runs the code" in commands()[command].format_help()


def test_installation_page_lists_exactly_the_extras():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    section = prose(DOCS / "installation.md").partition("## Troubleshooting")[0]
    cells = " ".join(re.findall(r"^\| (`.+?`) \|", section, re.M))
    assert sorted(re.findall(r"\w+", cells)) == sorted(project["optional-dependencies"])


def test_help_describes_every_flag():
    for command, parser in commands().items():
        assert not [a.dest for a in parser._actions if a.option_strings and not a.help], command


def test_upgrading_page_lists_exactly_the_old_keys():
    rows = re.findall(r"^\| `([\w.]+)` \| `(\w+)` \|$", prose(DOCS / "upgrading.md"), re.M)
    assert dict(rows) == {
        join(section, new): old for section, renamed in KEYS.items() for old, new in renamed.items()
    }


def test_contents_and_tutorial_give_the_same_short_reading_order():
    (row,) = re.findall(r"^\| Read in this order .*", prose(CONTENTS), re.M)
    order = re.findall(r"\]\((.+?)\)", row)
    later = re.findall(r"^\d+\. \[.+?\]\((.+?)\)", prose(DOCS / "tutorial.md"), re.M)
    assert order == ["tutorial.md", *later]
    assert len(order) <= 10
    assert sum(len((DOCS / page).read_text(encoding="utf-8").split()) for page in order) <= 11_500
