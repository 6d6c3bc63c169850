"""An argument parser whose errors name the right form."""

from __future__ import annotations

import argparse
import re
import shlex
import sys
from collections.abc import Sequence
from typing import NoReturn

INVALID_COMMAND = re.compile(r"argument COMMAND: invalid choice: '(.*)' \(choose from (.*)\)")
OTHER_NAMES = {
    "resume": "run --resume RUNFOLDER",
    "continue": "run --resume RUNFOLDER",
    "train": "run CONFIG",
    "fit": "run CONFIG",
    "test": "evaluate RUNFOLDER",
    "predict": "infer MODEL --on SOURCE --out STREAM",
    "help": "--help",
}


class Parser(argparse.ArgumentParser):
    """Shows the help if no command is given, and suggests one for an unknown command."""

    def error(self, message: str) -> NoReturn:
        if message.endswith("required: COMMAND"):
            self.print_help(sys.stderr)
            self.exit(2)
        if invalid := INVALID_COMMAND.fullmatch(message):
            from workflow.data.plugins import suggest_name

            name = invalid[1]
            hint = suggest_name(name, re.findall(r"[\w-]+", invalid[2]))
            if name in OTHER_NAMES:
                hint = f" The form is: billow {OTHER_NAMES[name]}"
            elif name.endswith((".yaml", ".yml")):
                hint = f" The form is: billow run {shlex.quote(name)}"
            message = f"there is no command '{name}'.{hint}"
        super().error(message)


class ShowVersion(argparse.Action):
    """Unlike argparse's own action, this reads the package's metadata only if it is asked to."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from workflow.system.install import version

        print(f"billow {version()}")
        parser.exit()


def override_hint(unknown: Sequence[str]) -> str:
    """Explain how to set a config key that was given as a flag among the unknown arguments."""
    from workflow.config.key_hints import key_hint
    from workflow.config.loader import Config

    at = next(i for i, word in enumerate(unknown) if word.startswith("-"))
    key, _, value = unknown[at].lstrip("-").partition("=")
    key = key.replace("-", "_")
    rule = "\nSet config keys as key=value, without dashes"
    if key.partition(".")[0] not in Config.model_fields:
        return f"{rule}.{key_hint(Config, [key], guess=False)}"
    value = value or next(iter(unknown[at + 1 :]), "VALUE")
    return f"{rule}: {shlex.quote(f'{key}={value}')}"
