"""Argument parsing and dispatch for the `billow` command.

Exit codes: 0 success, 2 invalid config or input (nothing was started), 3 failure, 130 interrupted
(a run saves a checkpoint first), 141 broken output pipe.
"""

from __future__ import annotations

import argparse
import importlib.util
import inspect
import json
import logging
import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from workflow.cli import diagnose, doctor, evaluate, export, infer, jobs, replay_step, submit, watch
from workflow.cli.command_groups import list_commands
from workflow.cli.display.log_lines import configure_logging
from workflow.cli.parser import Parser, override_hint
from workflow.cli.report import add_report_commands
from workflow.config import template
from workflow.config.examples import example_names, example_text
from workflow.config.loader import Config, read_config
from workflow.errors import BillowError, CheckpointError, ConfigError, DataError, sanitise_text
from workflow.process.signals import handling
from workflow.types import StreamState
from workflow.utils.commands import billow_command
from workflow.utils.install import version
from workflow.utils.limits import raise_soft_limits, with_advice

DONE, BAD_INPUT, FAILED, INTERRUPTED, UNREAD = 0, 2, 3, 130, 141
END_OF_STREAM = {
    StreamState.ENDED: DONE, StreamState.PRODUCER_LOST: FAILED, None: INTERRUPTED,
}  # fmt: skip

EXAMPLES = """examples:
  billow init > my.yaml                     # write a starter config
  billow check my.yaml                      # validate it without running it
  billow run my.yaml --out runs/first       # start its simulation and train on it
  billow run my.yaml learners.count=4       # override any key
  billow watch runs/first                   # show a running or finished run
  billow run --resume runs/first            # resume a stopped or killed run
  billow evaluate runs/first                # compare the model with baselines
"""
CHECK_EXAMPLES = "example: billow check my.yaml learners.count=4"
OVERRIDES = "override a config key, for example learners.count=4"
SIMULATE_EXAMPLES = """examples:
  billow init > my.yaml
  billow simulate my.yaml                     # simulate and write energies.csv
  billow simulate my.yaml --plot --movie      # also plot the vortices
  billow simulate my.yaml --out khi.bp5 source.producer.first_step=0
  billow simulate my.yaml --stream khi.sst    # stream to an external reader
two streams, like PIConGPU:
  billow init --example khi-radiation > radiation.yaml
  billow simulate radiation.yaml --stream simData.sst --radiation radiation.sst
"""
RECORD_EXAMPLES = """STREAM is the contact file of a running simulation (SST), which `billow record`
joins as an additional reader, or a file series (BP, HDF5, JSON). ARCHIVE is readable while it grows
by `billow replay`, by zarr, or by a config with `contact: ARCHIVE` and `stream: {engine: zarr}`.

examples:
  billow record /scratch/run7/openPMD/simData.sst --out khi.zarr     # from a running PIConGPU
  billow record simData_%06T.bp5 --out khi.zarr --records e/momentum,e/weighting
  billow run my.yaml source.record=true           # record a run's stream in its run folder
"""
REPLAY_EXAMPLES = """examples:
  billow replay khi.zarr --stream khi.sst                            # at the recorded pace
  billow replay khi.zarr --stream khi.sst --every 0 --readers 2      # as fast as two readers allow
  billow replay simData_%06T.bp5 --stream khi.sst --every 0.5        # two outputs a second
"""
JOIN_EXAMPLES = """A producer with `hosts: 2` or more computes some of its ranks and waits for
other hosts to compute the rest. It prints the join command (under `billow run`, to
RUNFOLDER/logs/producer-1.log). By default it listens on 127.0.0.1 only;
`listen: 0.0.0.0:7001` accepts any host on the network that has the token.
The token is never transmitted, but the traffic is not encrypted.

examples:
  billow simulate my.yaml source.producer.hosts=2   # prints the join command, waits
  billow join 127.0.0.1:40123 --token 5b0c2f...                     # in another terminal
on a cluster, with the same BILLOW_TOKEN set on both nodes:
  billow run my.yaml source.producer.hosts=2 source.producer.listen=0.0.0.0:7001
  billow join node1:7001 --wait 300
"""
RUNS_CODE = """

This imports and runs the code that a run folder or checkpoint names.
Use only those that you trust."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command in `argv` (default: `sys.argv[1:]`) and return its exit code."""
    raise_soft_limits()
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
    parser = _parser()
    options, rest = parser.parse_known_args(argv)
    if rest and (any(r.startswith("-") for r in rest) or not hasattr(options, "overrides")):
        hint = override_hint(rest) if hasattr(options, "overrides") else ""
        if options.command is submit.run:
            hint += "\nPass an option of sbatch with --option, as in --option qos=debug."
        parser.error(f"unrecognized arguments: {' '.join(rest)}{hint}")
    if rest:
        options.overrides = [*options.overrides, *rest]
    return options


def _parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="billow",
        usage="%(prog)s [-h] [--verbose] [--version] COMMAND ...",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--verbose", action="store_true", help="log details to standard error")
    parser.add_argument("--version", action="version", version=f"billow {version()}")
    commands = parser.add_subparsers(
        required=True, metavar="COMMAND", prog="billow", help=argparse.SUPPRESS
    )
    summaries: dict[str, str] = {}

    def add(
        name: str, function: Any, text: str, examples: str = EXAMPLES
    ) -> argparse.ArgumentParser:
        summaries[name] = text
        command = commands.add_parser(
            name,
            description=text + RUNS_CODE * (name in ("evaluate", "export", "infer", "replay-step")),
            epilog=examples,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        command.set_defaults(command=function)
        return command

    run = add("run", _run, "run a workflow and show it live")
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
    submission = add("submit", submit.run, submit.WHAT, submit.EXAMPLES)
    _add_config(submission)
    submit.add_options(submission)
    jobs.add_commands(add)
    simulate = add(
        "simulate",
        _simulate,
        "run only the producer and report energies, growth rate and plots",
        SIMULATE_EXAMPLES,
    )
    _add_config(simulate)
    simulate.add_argument("--out", type=Path, help="write a BP5 series here (default: none)")
    simulate.add_argument(
        "--stream", type=Path, help="stream to this path with the config's engine"
    )
    simulate.add_argument(
        "--radiation",
        type=Path,
        metavar="PATH",
        help="write radiation to a separate stream, like PIConGPU",
    )
    simulate.add_argument("--plot", action="store_true", help="draw a PNG; needs matplotlib")
    simulate.add_argument("--movie", action="store_true", help="draw a GIF; needs matplotlib")
    simulate.add_argument("--plain", action="store_true", help="print lines, not a progress bar")
    record = add("record", _record, "record a stream as a zarr archive", RECORD_EXAMPLES)
    record.add_argument("source", type=Path, metavar="STREAM")
    record.add_argument("--out", type=Path, required=True, metavar="ARCHIVE", help="a new folder")
    record.add_argument(
        "--wait",
        type=float,
        default=60.0,
        metavar="S",
        help="seconds to wait for the stream (default: 60)",
    )
    record.add_argument(
        "--follow",
        type=float,
        metavar="S",
        help="follow a growing series until it is idle for S seconds",
    )
    replay = add("replay", _replay, "stream a recording", REPLAY_EXAMPLES)
    replay.add_argument("source", type=Path, metavar="RECORDING", help="an archive or a series")
    replay.add_argument("--stream", type=Path, required=True, help="path of the contact file")
    replay.add_argument(
        "--every",
        type=float,
        metavar="S",
        help="seconds between outputs; 0 is as fast as readers allow (default: as recorded)",
    )
    replay.add_argument(
        "--readers", type=int, default=1, help="readers to wait for at the start (default: 1)"
    )
    replay.add_argument(
        "--interface", metavar="eth0", help="network interface for readers on other machines"
    )
    for command in (record, replay):
        command.add_argument("--records", type=_names, help="records to copy: e/momentum,E,...")
        command.add_argument("--plain", action="store_true", help="print lines, not live progress")
    evaluate.add_options(add("evaluate", evaluate.run, evaluate.WHAT, evaluate.EXAMPLES))
    infer.add_options(add("infer", infer.run, infer.WHAT, infer.EXAMPLES))
    replay_step.add_options(
        add("replay-step", replay_step.run, replay_step.WHAT, replay_step.EXAMPLES)
    )
    join = add("join", _join, "compute some ranks of a remote producer", JOIN_EXAMPLES)
    join.add_argument("address", metavar="HOST:PORT", help="where the producer listens")
    join.add_argument(
        "--token", help="the run's token (default: $BILLOW_TOKEN, which is hidden from other users)"
    )
    join.add_argument(
        "--wait",
        type=float,
        default=60.0,
        metavar="S",
        help="seconds to wait for the producer (default: 60)",
    )
    export.add_options(add("export", export.run, export.WHAT, export.EXAMPLES))
    add_report_commands(add)
    diagnose.add_commands(add)
    check = add("check", _check, "validate a config without running it", CHECK_EXAMPLES)
    _add_config(check)
    watch.add_options(add("watch", watch.run, watch.WHAT, watch.EXAMPLES))
    doctor.add_options(add("doctor", doctor.run, doctor.WHAT, doctor.EXAMPLES))
    init = add("init", _init, "print a commented config", "example: billow init > my.yaml")
    origin = init.add_mutually_exclusive_group()
    origin.add_argument(
        "--from",
        dest="sources",
        action="append",
        type=Path,
        metavar="SOURCE",
        help="write a config for this simulation output; give it twice for particles and radiation",
    )
    origin.add_argument("--example", metavar="NAME", help=f"one of {', '.join(example_names())}")
    init.add_argument(
        "--species", metavar="NAME", help="with --from (default: the radiating or most numerous)"
    )
    listing = add(
        "inspect",
        _inspect,
        "list the contents of simulation output",
        "example: billow inspect diags/openpmd_%T.bp5",
    )
    listing.add_argument("source", type=Path, metavar="SOURCE", help="a file, pattern or folder")
    for command in (init, listing):
        command.add_argument(
            "--axes",
            type=lambda text: text.replace(",", " ").split(),
            metavar="AXES",
            help="the axes of the largest array of a SOURCE that is not openPMD, as in time,y,x; "
            "for VTK files, whether each is a time or a trajectory (a design of its own)",
        )
    add("schema", _schema, "print the JSON schema of the config, for editors", "")
    bench = add(
        "bench",
        _bench,
        "run a benchmark side by side with other tools",
        "example: billow bench pic",
    )
    bench.add_argument("name", help=f"one of {', '.join(_benchmarks())}")
    bench.add_argument("--json", type=Path, help="also write the results to this file")
    bench.add_argument("--quick", action="store_true", help="short version, about a minute")
    bench.add_argument(
        "--data", type=Path, metavar="FOLDER", help="input data, if the benchmark accepts any"
    )
    bench.add_argument(
        "--peer-python", help="Python with the tools to compare (default: $BILLOW_PEER_PYTHON)"
    )
    parser.description = (
        f"Train a model on a simulation while it runs.\n\n{list_commands(summaries)}"
    )
    return parser


def _add_config(command: argparse.ArgumentParser) -> None:
    command.add_argument("config", type=Path)
    command.add_argument("overrides", nargs="*", metavar="key=value", help=OVERRIDES)


def _run(options: argparse.Namespace) -> int:
    with handling(signal.default_int_handler):  # until the run has state worth saving
        summary = _launch(options)
    if summary["status"] == "failed":
        return FAILED
    return INTERRUPTED if summary["signal"] else DONE


def _launch(options: argparse.Namespace) -> dict[str, Any]:
    from workflow.cli import console
    from workflow.cli.display.final_block import print_summary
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


def _simulate(options: argparse.Namespace) -> int:
    from workflow.cli import simulate

    config = read_config(options.config, options.overrides)
    where = simulate.output_paths(
        config,
        out=options.out,
        stream=options.stream,
        plot=options.plot,
        movie=options.movie,
        radiation=options.radiation,
    )
    whole = simulate.simulate(config, where, plain=options.plain)
    return DONE if whole else INTERRUPTED


def _record(options: argparse.Namespace) -> int:
    from workflow.driver.source.recorder import record

    ended = record(
        options.source,
        options.out,
        records=options.records,
        wait_s=options.wait,
        idle_s=options.follow,
        plain=options.plain,
    )
    return END_OF_STREAM[ended]


def _replay(options: argparse.Namespace) -> int:
    from workflow.cli.replay import replay

    ended = replay(
        options.source,
        options.stream,
        every_s=options.every,
        readers=options.readers,
        records=options.records,
        plain=options.plain,
        interface=options.interface,
    )
    return END_OF_STREAM[ended]


def _names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


def _join(options: argparse.Namespace) -> int:
    token = options.token or os.environ.get("BILLOW_TOKEN", "")
    if not token:
        raise ConfigError(
            "No token was given. Pass the one the producer printed with --token, or set "
            "BILLOW_TOKEN."
        )
    from producers.join import join

    join(
        options.address,
        token=token,
        wait_s=options.wait,
        progress=lambda text: print(f"billow join: {text}", flush=True),
    )
    return DONE


def _check(options: argparse.Namespace) -> int:
    from workflow.cli.estimate import check_config

    check_config(options.config, *options.overrides)
    return DONE


def _init(options: argparse.Namespace) -> int:
    if options.sources:
        text = _suggest(options.sources, options.axes, options.species)
    elif options.species or options.axes:
        raise ConfigError(f"--{'species' if options.species else 'axes'} needs --from SOURCE.")
    else:
        text = example_text(options.example) if options.example else template.TEMPLATE
    print(text, end="")
    return DONE


def _suggest(paths: list[Path], axes: list[str] | None, species: str | None) -> str:
    from workflow.suggestion.inventory import take_inventory
    from workflow.suggestion.suggest import TRIED, suggest_config
    from workflow.suggestion.suggest_inversion import suggest_inversion_config

    if len(paths) > 2:
        raise ConfigError(
            f"--from was given {len(paths)} times. Give one source, or particles and radiation."
        )
    sources = [take_inventory(path, axes) for path in paths]
    if len(sources) == 2:
        return suggest_inversion_config(sources[0], sources[1], species)
    text = suggest_config(sources[0], species)
    for line in text.splitlines():
        if line.startswith(TRIED) and not sys.stdout.isatty():  # else the user sees the comment
            print(line.removeprefix(TRIED), file=sys.stderr)
    return text


def _inspect(options: argparse.Namespace) -> int:
    from workflow.cli.inventory import inventory_lines
    from workflow.suggestion.inventory import take_inventory

    for line in inventory_lines(take_inventory(options.source, options.axes)):
        print(sanitise_text(line))
    return DONE


def _schema(options: argparse.Namespace) -> int:
    print(json.dumps(Config.model_json_schema(), indent=2))
    return DONE


def _benchmarks() -> dict[str, str]:
    """Map the name of each installed benchmark that defines `run` to its module path."""
    found = importlib.util.find_spec("benchmarks")
    folders = (found and found.submodule_search_locations) or []
    files = [file for folder in folders for file in Path(folder).glob("*/[a-z]*.py")]
    return {
        file.stem: f"benchmarks.{file.parent.name}.{file.stem}"
        for file in sorted(files, key=lambda file: file.stem)
        if file.parent.name != "peers" and "\ndef run(" in file.read_text(errors="replace")
    }


def _bench(options: argparse.Namespace) -> int:
    name, known = options.name.replace("-", "_"), _benchmarks()
    if name not in known:
        raise ConfigError(f"Unknown benchmark '{options.name}'. Choose from {', '.join(known)}.")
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
