"""`billow run` and `billow check`."""

from __future__ import annotations

import argparse
import json
import signal
from functools import partial
from pathlib import Path
from typing import Any

from workflow.commands.cli import watch
from workflow.commands.cli.command_groups import EXAMPLES, OVERRIDES, AddCommand, add_config
from workflow.commands.cli.exit_codes import DONE, FAILED, INTERRUPTED
from workflow.errors import ConfigError
from workflow.system.commands import billow_command
from workflow.system.process.signals import handling

CHECK_EXAMPLES = "example: billow check my.yaml learners.count=4"


def add_commands(add: AddCommand) -> None:
    """Add this module's commands to the parser."""
    run = add("run", _run, EXAMPLES)
    run.add_argument("config", nargs="?", help="a YAML file; omit with --resume")
    run.add_argument("overrides", nargs="*", metavar="key=value", help=OVERRIDES)
    run.add_argument(
        "--resume",
        type=Path,
        metavar="RUNFOLDER",
        help="resume from the folder's latest complete checkpoint with its config; also accepts "
        "one of its checkpoints/step-... folders",
    )
    run.add_argument(
        "--out",
        type=Path,
        help="run folder (default: runs/<name>-<time>; with --resume the original folder)",
    )
    run.add_argument(
        "--continue",
        dest="continued",
        action="store_true",
        help="start the run in --out, or resume it if it has begun",
    )
    run.add_argument("--inline", action="store_true", help="run in one thread, without Ray")
    run.add_argument("--address", help="Ray cluster address (default: start Ray locally)")
    run.add_argument("--plain", action="store_true", help="print lines, not a live view")
    watch.add_page_option(run)
    check = add("check", _check, CHECK_EXAMPLES)
    add_config(check)


def _run(options: argparse.Namespace) -> int:
    with handling(signal.default_int_handler):  # until the run has state worth saving
        summary = _launch(options)
    if summary["status"] == "failed":
        return FAILED
    return INTERRUPTED if summary["signal"] else DONE


def _launch(options: argparse.Namespace) -> dict[str, Any]:
    from workflow.commands.cli import console
    from workflow.commands.cli.display.final_block import print_summary
    from workflow.driver.checkpoints import resume
    from workflow.driver.launch import continue_run, launch

    config, overrides, saved = options.config, list(options.overrides), None
    if options.continued and (options.out is None or options.resume is not None):
        raise ConfigError("Use --continue as in `billow run CONFIG --out DIR --continue`.")
    if options.resume is not None:
        if config is not None and "=" not in config:
            command = billow_command("run", "--resume", options.resume, *overrides)
            raise ConfigError(
                f"--resume uses the config in the run folder. Leave out {config}, and give any "
                f"changes as key=value: {command}"
            )
        saved = resume.find(options.resume.expanduser().resolve())
        overrides = overrides if config is None else [config, *overrides]
        config = saved.home / "config.yaml"
    elif config is None:
        raise ConfigError("No config was given. Pass a YAML file or --resume RUNFOLDER.")
    if options.address:
        overrides.append(f"cluster.address={json.dumps(options.address)}")
    observer = partial(
        console.showing, plain=options.plain, inline=options.inline, page=options.page, saved=saved
    )
    how = {"out": options.out, "inline": options.inline, "observer": observer}
    if options.continued:
        folder, summary = continue_run(config, *overrides, announce=print, **how)
    else:
        folder, summary = launch(config, *overrides, saved=saved, announce=print, **how)
    print_summary(summary, folder)
    return summary


def _check(options: argparse.Namespace) -> int:
    from workflow.commands.cli.estimate import check_config

    check_config(options.config, *options.overrides)
    return DONE
