"""Argument parsing and dispatch for the `billow` command; see `exit_codes` for its results."""

from __future__ import annotations

import argparse
import importlib
import inspect
import json
import logging
import os
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import workflow
from workflow.commands.cli.command_groups import COMMANDS, EXAMPLES, AddCommand, list_commands
from workflow.commands.cli.display.log_lines import configure_logging
from workflow.commands.cli.exit_codes import BAD_INPUT, DONE, FAILED, INTERRUPTED, UNREAD
from workflow.commands.cli.parser import Parser, ShowVersion, override_hint
from workflow.errors import BillowError, CheckpointError, ConfigError, DataError, sanitise_text
from workflow.system.garbage import collection_paused
from workflow.system.limits import raise_soft_limits, with_advice

CHECKOUT = Path(workflow.__file__).resolve().parents[1]  # unless Billow is installed
NO_BENCHMARKS = "The benchmarks are not installed with Billow. Run them from a checkout."
RUNS_CODE = """

This imports and runs the code that a run folder or checkpoint names.
Use only those that you trust."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command in `argv` (default: `sys.argv[1:]`) and return its exit code."""
    raise_soft_limits()
    with collection_paused():  # it imports the command
        options = _parse(argv)
    configure_logging(verbose=options.verbose)
    try:
        code = int(options.command(options))
        sys.stdout.flush()
        return code
    except BrokenPipeError:  # as in `billow schema | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return UNREAD
    except Exception as e:
        return _report(e)
    except KeyboardInterrupt:
        print("billow: interrupted", file=sys.stderr)
        return INTERRUPTED


def _report(error: Exception) -> int:
    """Print an error that ends a command, and return the exit code."""
    named = f"{type(error).__name__}: {error}"
    text, code = with_advice(named), FAILED
    if text == named and isinstance(error, ConfigError | DataError | CheckpointError):
        text, code = str(error), BAD_INPUT  # before anything was started
    elif text == named and not isinstance(error, BillowError):  # a bug in Billow or a plug-in
        logging.getLogger(__name__).error("the command failed", exc_info=error)
        return FAILED
    print(f"billow: {sanitise_text(text)}", file=sys.stderr)
    return code


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments, allowing key=value overrides anywhere among the flags."""
    words = sys.argv[1:] if argv is None else argv
    chosen = [word for word in words if not word.startswith("-")][:1]
    parser = _parser(chosen)
    options, rest = parser.parse_known_args(argv)
    if rest and (any(r.startswith("-") for r in rest) or not hasattr(options, "overrides")):
        unknown = words[words.index(rest[0]) :]  # with a flag's value, which `rest` lacks
        hint = override_hint(unknown) if hasattr(options, "overrides") else ""
        if chosen == ["submit"]:
            hint += "\nPass an option of sbatch with --option, as in --option qos=debug."
        parser.error(f"unrecognized arguments: {' '.join(rest)}{hint}")
    if rest:
        options.overrides = [*options.overrides, *rest]
    return options


def _parser(chosen: Collection[str] = COMMANDS) -> argparse.ArgumentParser:
    """Return a parser that knows all commands, and the arguments of the chosen ones."""
    parser = Parser(
        prog="billow",
        usage="%(prog)s [-h] [--verbose] [--version] COMMAND ...",
        description=f"Train a model on a simulation while it runs.\n\n{list_commands()}",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--verbose", action="store_true", help="log details to standard error")
    parser.add_argument("--version", action=ShowVersion, nargs=0, help="show the version and exit")
    commands = parser.add_subparsers(
        required=True, metavar="COMMAND", prog="billow", help=argparse.SUPPRESS
    )

    def add(
        name: str, function: Callable[[argparse.Namespace], int], examples: str
    ) -> argparse.ArgumentParser:
        runs_code = name in ("evaluate", "export", "infer", "replay-step")
        command = commands.add_parser(
            name,
            description=COMMANDS[name] + (RUNS_CODE if runs_code else ""),
            epilog=examples,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        command.set_defaults(command=function)
        return command

    for add_commands in {_import_command(name) for name in chosen if name in COMMANDS}:
        add_commands(add)
    for name in [name for name in COMMANDS if name not in commands.choices]:
        commands.add_parser(name)
    return parser


def _import_command(name: str) -> Callable[[AddCommand], None]:
    """Return the function that adds a command to the parser, with the others of its module."""
    match name:
        case "init" | "inspect" | "schema":
            from workflow.commands.cli.commands.init import add_commands
        case "check" | "run":
            from workflow.commands.cli.commands.run import add_commands
        case "watch":
            from workflow.commands.cli.watch import add_commands
        case "evaluate":
            from workflow.commands.cli.evaluate import add_commands
        case "report" | "metrics":
            from workflow.commands.cli.report import add_commands
        case "export":
            from workflow.commands.cli.export import add_commands
        case "infer":
            from workflow.commands.cli.infer import add_commands
        case "simulate" | "record" | "replay":
            from workflow.commands.cli.commands.sources import add_commands
        case "join":
            from workflow.commands.cli.commands.join import add_commands
        case "submit":
            from workflow.commands.cli.submit import add_commands
        case "status" | "logs" | "scale" | "cancel":
            from workflow.commands.cli.jobs import add_commands
        case "doctor":
            from workflow.commands.cli.doctor import add_commands
        case "diagnose" | "drill":
            from workflow.commands.cli.diagnose import add_commands
        case "replay-step":
            from workflow.commands.cli.replay_step import add_commands
        case _:
            return _add_bench
    return add_commands


def _add_bench(add: AddCommand) -> None:
    bench = add(
        "bench",
        _bench,
        "example: billow bench pic",
    )
    known = _benchmarks()
    bench.add_argument("name", help=f"one of {', '.join(known)}" if known else NO_BENCHMARKS)
    bench.add_argument("--json", type=Path, help="also write the results to this file")
    bench.add_argument("--quick", action="store_true", help="short version, about a minute")
    bench.add_argument(
        "--data", type=Path, metavar="FOLDER", help="input data, if the benchmark accepts any"
    )
    bench.add_argument(
        "--peer-python", help="Python with the tools to compare (default: $BILLOW_PEER_PYTHON)"
    )


def _benchmarks() -> dict[str, str]:
    """Map the name of each benchmark that defines `run` to its module path."""
    if not (CHECKOUT / "pyproject.toml").is_file():
        return {}
    files = CHECKOUT.glob("benchmarks/*/[a-z]*.py")
    return {
        file.stem: f"benchmarks.{file.parent.name}.{file.stem}"
        for file in sorted(files, key=lambda file: file.stem)
        if file.parent.name != "peers" and "\ndef run(" in file.read_text(errors="replace")
    }


def _bench(options: argparse.Namespace) -> int:
    from workflow.commands.cli import doctor

    name, known = options.name.replace("-", "_"), _benchmarks()
    if not known:
        raise ConfigError(NO_BENCHMARKS)
    if name not in known:
        raise ConfigError(f"Unknown benchmark '{options.name}'. Choose from {', '.join(known)}.")
    sys.path.insert(0, str(CHECKOUT))
    module = importlib.import_module(known[name])
    if options.json and not options.json.absolute().parent.is_dir():
        raise ConfigError(f"--json {options.json}: the parent folder does not exist.")
    if options.peer_python:
        os.environ["BILLOW_PEER_PYTHON"] = options.peer_python
    more = {} if options.data is None else {"data": options.data}
    if more and "data" not in inspect.signature(module.run).parameters:
        raise ConfigError(f"Benchmark '{options.name}' takes no input data. Remove --data.")
    rows = module.run(quick=options.quick, **more)
    report = {"bench": options.name, "host": doctor.host_facts(), "rows": rows}
    if options.json:
        options.json.write_text(json.dumps(report, indent=2) + "\n")
    return DONE


if __name__ == "__main__":
    sys.exit(main())
