"""Write commands that a user can paste into a shell, or into Python if Billow was called there."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

FROM_PYTHON = ContextVar("from_python", default=False)
SWITCHES = {"--inline": "inline=True", "--allow-failing": "allow_failing=True"}
FLAG = re.compile(
    r"`billow (?P<call>run --resume|check)`"
    r"|billow [a-z]+ [^`\n]*"  # a command without a function keeps its flags
    r"|(?<![^\s(])--(?P<name>out|on|resume|inline|plot|rollout|draws|trained-on|format|method"
    r"|quantize|tensor-train|skip-blocks|modules|calibration-steps|trust|allow-changed-code"
    r"|allow-failing)(?![\w-])"
    r"(?: (?P<value>safetensors|onnx|pt2|torchscript|(?<=trust )\w+))?"
)


def billow_command(*words: str | Path) -> str:
    """Return a quoted `billow` command, which also works if its environment is not activated."""
    program = ["billow"] if shutil.which("billow") else [sys.executable, "-m", "billow"]
    arguments = [short_path(word) if isinstance(word, Path) else word for word in words]
    if FROM_PYTHON.get() and words[0] in ("run", "evaluate", "export"):
        return _python_call(*arguments)
    return shlex.join([*program, *arguments])


def _python_call(name: str, *words: str) -> str:
    keywords = [keyword for flag, keyword in SWITCHES.items() if flag in words]
    values = [word for word in words if word not in (*SWITCHES, "--resume", "--continue")]
    if "--out" in values:
        at = values.index("--out")
        if "--continue" not in words:  # Python starts a run again in a new folder
            keywords.append(f"out={values[at + 1]!r}")
        del values[at : at + 2]
    arguments = ", ".join([*map(repr, values), *keywords])
    return f"billow.{'resume' if '--resume' in words else name}({arguments})"


def spelled(text: str) -> str:
    """Return a message with keyword arguments in place of flags, if the caller is Python."""

    def keyword(flag: re.Match[str]) -> str:
        if flag["call"] or flag["name"] == "resume":
            return "billow.check" if flag["call"] == "check" else "billow.resume"
        if not flag["name"]:
            return flag[0]
        name = flag["name"].replace("-", "_")
        value = flag["value"] or name in ("inline", "plot") or name.startswith("allow_")
        return f"{name}={value!r}" if value else f"`{name}`"

    return FLAG.sub(keyword, text) if FROM_PYTHON.get() else text


def short_path(path: Path) -> str:
    """Return a path relative to the current folder if it lies in there, and otherwise whole."""
    with suppress(ValueError, OSError):
        relative = str(path.absolute().relative_to(os.getcwd()))
        return str(path.absolute()) if relative.startswith(("-", "~")) else relative
    return str(path)
