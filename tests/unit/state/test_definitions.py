"""Which edits of a user's files change a transform, and which leave it as it was."""

import importlib

import pytest

from workflow.errors import ChangedCode
from workflow.state.plugin_code import KEY, TRANSFORMS, describe_code, verify_definitions

FILES = {
    "edited_main.py": """
import edited_tools.scales
from numpy import sin as wave
from edited_star import *
from edited_tools import offsets
from edited_tools.scales import shift as move

TABLE = {}
TABLE["gain"] = 2

def transform(arrays):
    from edited_tools.offsets import LATE
    u = move(wave(arrays["u"])) * TABLE["gain"] * edited_tools.scales.FACTOR
    return {"u": u + offsets.FIRST + STARRED + LATE}  # a comment

def simulate():
    return 100

if __name__ == "__main__":
    u = 101
""",
    "edited_star.py": "STARRED = 3\nUNUSED = 102",
    "edited_tools/__init__.py": "",
    "edited_tools/offsets.py": "FIRST = 4\nLATE = 5\nDEEP = 6\nOTHER = 103",
    "edited_tools/scales.py": """
from .offsets import DEEP

FACTOR = 7

def shift(u):
    return u + DEEP + 8
""",
}


@pytest.fixture
def verify_after(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def write(old="", new=""):
        for name, text in FILES.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(text.replace(old, new))
        importlib.invalidate_caches()

    def verify(old, new):
        assert "".join(FILES.values()).count(old) == 1
        write()
        facts = {KEY: describe_code({}, [{"use": "edited_main:transform"}])}
        write(old, new)
        verify_definitions(facts, TRANSFORMS)

    return verify


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("sin as", "cos as"),
        ('"] = 2', '"] = 9'),
        ("STARRED = 3", "STARRED = 9"),
        ("FIRST = 4", "FIRST = 9"),
        ("LATE = 5", "LATE = 9"),
        ("DEEP = 6", "DEEP = 9"),
        ("FACTOR = 7", "FACTOR = 9"),
        ("+ 8", "+ 9"),
    ],
)
def test_a_change_in_anything_that_it_uses_is_found(verify_after, old, new):
    with pytest.raises(ChangedCode, match="may get other inputs"):
        verify_after(old, new)


@pytest.mark.parametrize("old", ["100", "101", "102", "103", "a comment"])
def test_other_edits_pass(verify_after, old):
    verify_after(old, "999")


def test_a_users_package_may_have_the_name_of_billows_benchmarks(tmp_path, monkeypatch):
    (tmp_path / "edited_task.py").write_text("def transform(arrays): return arrays")
    monkeypatch.setattr(importlib.import_module("benchmarks"), "__path__", [str(tmp_path)])
    code = describe_code({}, [{"use": "benchmarks.edited_task:transform"}])
    assert [*code[TRANSFORMS]] == ["benchmarks.edited_task:transform"]
