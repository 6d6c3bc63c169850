"""Find the mistakes in a user's command without running it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from workflow.system.process.host import on_host

# Prints why the program $1 cannot start. A shell does it, as a host may have no Python.
EXAMINE = """
case $1 in */*) file=$1 ;; *) file=$(type -P -- "$1") ;; esac
if [ ! -f "$file" ] || [ ! -x "$file" ]; then
  echo "was not found or is not executable"
elif read -r -n 256 line <"$file" && [[ $line = '#!'* ]]; then
  read -r interpreter _ <<<"${line:2}"
  if [[ $line = *$'\\r' ]]; then
    echo "has Windows line endings"
  elif [ ! -x "$interpreter" ]; then
    echo "needs the interpreter $interpreter, which was not found"
  fi
fi
"""
INTERPRETER = re.compile(r"python[\d.]*|(ba|z)?sh|julia")
SCRIPTS = (".py", ".sh", ".jl")
OPERATOR = re.compile(r"\|\|?|&&?|;|<|[\d&]?>>?(&\d)?")
NO_SHELL = "No shell runs this command. Put it into a script, or write bash -c '...'."


def why_unstartable(words: list[str]) -> str:
    """Return a sentence on why a command cannot start on this host, or ""."""
    program = words[0]
    if problem := _shell(EXAMINE, program):
        is_shell_code = program in ("cd", "source", ".") or re.search(r"[\s=$~]", program)
        return f"'{program}' {problem}." + (f" {NO_SHELL}" if is_shell_code else "")
    script = words[1] if len(words) > 1 else ""
    runs_script = INTERPRETER.fullmatch(Path(program).name) and script.endswith(SCRIPTS)
    if runs_script and not _shell('[ -f "$1" ] && echo "$1" || type -P -- "$1"', script):
        return f"The script '{script}' was not found."
    return ""


def shell_operator(line: str) -> str:
    """Return the first pipe, redirection or separator outside of quotes, or ""."""
    found = OPERATOR.search(_unquoted(line))
    return found[0] if found else ""


def shell_expansion(line: str) -> str:
    """Return the first word that a shell would expand, or ""."""
    if re.search(r"sh -\w*c ", line):
        return ""
    variable = re.search(r"[$`][^\s\"]+", re.sub(r"\\.|'[^']*'", "_", line))
    found = variable or re.search(r"(?<!\S)(~|[^\s=]*\*)\S*", _unquoted(line))
    return found[0] if found else ""


def _unquoted(line: str) -> str:
    return re.sub(r"""\\.|'[^']*'|"(\\.|[^"\\])*\"""", "_", line)


def _shell(code: str, argument: str) -> str:
    words = on_host(["/bin/bash", "-c", code, "bash", argument])
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True)
    return done.stdout.decode(errors="replace").strip()
