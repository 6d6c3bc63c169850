"""`billow watch`, and the page options of `billow run`."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand
from workflow.commands.cli.jobs import watch_job
from workflow.errors import ConfigError

EXAMPLES = """examples:
  billow watch runs/khi-laptop-20260101-120000               # in the terminal
  billow watch runs/khi-laptop-20260101-120000 --page        # in a browser on this machine
  billow watch runs/khi-a runs/khi-b --page                  # compare runs: a table and curves
  billow watch runs                                          # print the table of all runs in runs/
  billow watch runs/khi-laptop-20260101-120000 --page --host 0.0.0.0 --port 8800
                                                             # remote access
"""


def add_commands(add: AddCommand) -> None:
    add_options(add("watch", run, EXAMPLES))


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments to its parser."""
    command.add_argument(
        "folders", type=Path, nargs="+", metavar="FOLDER", help="a run folder, or a folder of runs"
    )
    command.add_argument("--once", action="store_true", help="print the current state and exit")
    where = command.add_mutually_exclusive_group()
    where.add_argument("--text", action="store_true", help="show in the terminal (default)")
    where.add_argument("--page", action="store_true", help="show in a browser, until Ctrl-C")
    command.add_argument(
        "--beside",
        type=Path,
        nargs="+",
        default=[],
        metavar="RUNFOLDER",
        help="the same as further folders with --page",
    )
    command.add_argument("--port", type=int, default=0, help="page port (default: any free port)")
    command.add_argument(
        "--host",
        default="127.0.0.1",
        metavar="ADDRESS",
        help="address to serve the page on (default: 127.0.0.1)",
    )
    command.add_argument(
        "--token",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="require the token in the URL; --no-token opens the page to all users of this machine",
    )


def run(options: argparse.Namespace) -> int:
    """Show the runs and return exit code 0. Errors propagate to `main`."""
    from workflow.monitor.page.run_folders import find_runs, is_run

    folders = find_runs([*options.folders, *options.beside])
    if options.page and options.once:
        raise ConfigError(
            "--once prints the state and exits, but --page serves until Ctrl-C. Remove one of "
            "them, or use `billow report` to save a page as a file."
        )
    if options.page or (options.beside and not (options.text or options.once)):
        _serve(folders, options)
    elif len(folders) == 1 and is_run(options.folders[0]):
        from workflow.monitor.watch import watch

        watch_job(
            folders[0], partial(watch, folders[0], follow=not options.once), once=options.once
        )
    else:
        from workflow.monitor.page.run_table import RunTable, table_lines

        print(*table_lines(RunTable(folders).read()), sep="\n")
    return 0


def _serve(folders: list[Path], options: argparse.Namespace) -> None:
    from workflow.commands.jobs.queue_watch import QueueWatch
    from workflow.monitor.page.run_folders import is_run
    from workflow.monitor.page.server import HERE, PageServer, listen

    if not options.token and options.host != HERE:
        raise ConfigError(f"--no-token is only for --host {HERE}. Remove one of the two options.")
    listening, token, url = listen(options.host, options.port, protected=options.token)
    sweeps = [path for path in (*options.folders, *options.beside) if not is_run(path)]
    with PageServer(
        listening, folders[0], token=token, others=folders[1:], sweeps=sweeps, with_job=QueueWatch()
    ) as server:
        _print_address(f"{url}  (Ctrl-C to stop)")
        try:
            server.serve_forever()
        except KeyboardInterrupt:
            print()


def add_page_option(command: argparse.ArgumentParser) -> None:
    """Add `--page` and `--no-page` to a command's parser."""
    command.add_argument(
        "--page",
        action=argparse.BooleanOptionalAction,
        help="show the run in a browser, too (default: on a terminal, without --plain)",
    )


def start_page(folder: Path, options: argparse.Namespace) -> None:
    """Start the run's page server, if enabled, and print its URL."""
    wanted = options.page
    if wanted is None:
        wanted = sys.stdout.isatty() and not options.plain
    if wanted:
        from workflow.monitor.page.server_main import start_or_none

        url = start_or_none(folder)
        if url is not None:
            _print_address(url)


def _print_address(text: str) -> None:
    from workflow.system.files import make_log_private
    from workflow.system.processes import STDOUT

    make_log_private(STDOUT)
    print(f"page: {text}", flush=True)
