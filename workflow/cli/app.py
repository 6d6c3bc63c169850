"""The command `billow`. Exit codes: 0 done, 2 bad config or input (nothing was started),
3 the run could not go on, 130 interrupted (with a checkpoint), 141 nobody reads the output."""

from __future__ import annotations

import argparse
import importlib.util
import inspect
import json
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from workflow import plugins
from workflow.cli import doctor, evaluate, replay_step, watch
from workflow.cli.report import add_report_commands
from workflow.config import template
from workflow.config.examples import example_names, example_text
from workflow.config.loader import Config, read_config
from workflow.errors import BillowError, CheckpointError, ConfigError, DataError, sanitise_text
from workflow.types import StreamState
from workflow.utils.install import version
from workflow.utils.signals import handling

DONE, BAD_INPUT, FAILED, INTERRUPTED, UNREAD = 0, 2, 3, 130, 141
END_OF_STREAM = {
    StreamState.ENDED: DONE, StreamState.PRODUCER_LOST: FAILED, None: INTERRUPTED,
}  # fmt: skip

EXAMPLES = """examples:
  billow run configs/khi-laptop.yaml                 learn from a plasma that runs meanwhile
  billow run configs/khi-laptop.yaml learners.count=4 reducer.rule=median
  billow run my.yaml source.producer=null source.contact=/scratch/run7/simData.sst
                                                     learn from a simulation of yours, as it runs
  billow run --resume runs/khi-laptop-20260101-120000 limits.steps_after_end=500
                                                     go on where a run stopped, or was killed
  billow check my.yaml                               name every problem, start nothing
  billow watch runs/khi-laptop-20260101-120000       view of a run, running or finished
  billow simulate configs/khi-laptop.yaml --plot     the plasma alone: energies, growth, picture
  billow record khi.sst --out khi.zarr               keep a stream that runs now
  billow init > my.yaml                              a commented config to start from
"""
CHECK_EXAMPLES = "example: billow check my.yaml learners.count=4"
OVERRIDES = "any key of the config, in place of what the file says: learners.count=4"
SIMULATE_EXAMPLES = """examples:
  billow simulate configs/khi-laptop.yaml                    compute, measure; keep energies.csv
  billow simulate configs/khi-laptop.yaml --plot --movie     and draw the vortices
  billow simulate configs/khi-laptop.yaml --out khi.bp5 source.producer.first_step=0
  billow simulate configs/khi-laptop.yaml --stream khi.sst   for a reader that comes on its own
  billow simulate configs/khi-radiation.yaml --stream simData.sst --radiation radiation.sst
                                                             two streams, as PIConGPU
"""
RECORD_EXAMPLES = """STREAM is the contact file of a running simulation (SST), which `billow record`
joins as one more reader, or a series of files (BP, HDF5, JSON). ARCHIVE can be read while it grows:
by `billow replay`, by plain zarr, by a config with `contact: ARCHIVE` and `stream: {engine: zarr}`.

examples:
  billow record /scratch/run7/openPMD/simData.sst --out khi.zarr       a PIConGPU that runs now
  billow record simData_%06T.bp5 --out khi.zarr --records e/momentum,e/weighting
  billow run my.yaml source.record=true             a run keeps its own stream, in its run folder
"""
EXPORT = "learners.surrogate:export"
EXPORT_EXAMPLES = """The file has weights, normalisation, a few samples to try it on, and a header
that says what they are. Use it anywhere, without the run folder:

  from learners.surrogate import load
  surrogate = load("khi.safetensors")

examples:
  billow export runs/khi-inversion-20260101-120000 --out khi.safetensors
  billow export runs/khi-inversion-20260101-120000/checkpoints/step-000400 --out khi-400.safetensors
"""
REPLAY_EXAMPLES = """examples:
  billow replay khi.zarr --stream khi.sst                              at the pace it was recorded
  billow replay khi.zarr --stream khi.sst --every 0 --readers 2        as fast as two readers take
  billow replay simData_%06T.bp5 --stream khi.sst --every 0.5          two iterations a second
"""
JOIN = "producers.join:join"  # looked up by name, as a config's plug-ins are
JOIN_EXAMPLES = """A producer with `hosts: 2` or more computes a part of its ranks and waits for
other hosts to compute the rest. It prints the command with which they join; under `billow run`
into RUNFOLDER/logs/producer-1.log. By itself it listens on
127.0.0.1 only; `listen: 0.0.0.0:7001` opens it to the network, to those who know the token. The
token is never sent, but nothing is encrypted.

examples:
  billow simulate configs/khi-laptop.yaml source.producer.hosts=2     prints what to run, waits
  billow join 127.0.0.1:40123 --token 5b0c2f...                       in another terminal
on a cluster, with the same BILLOW_TOKEN set on both nodes:
  billow run my.yaml source.producer.hosts=2 source.producer.listen=0.0.0.0:7001
  billow join node1:7001 --wait 300
"""


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns the exit code."""
    options = _parse(argv)
    lines = logging.StreamHandler()
    lines.setFormatter(SanitisingFormatter("%(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(
        level=logging.INFO if options.verbose else logging.WARNING, handlers=[lines]
    )
    try:
        code = int(options.command(options))
        sys.stdout.flush()
        return code
    except (ConfigError, DataError, CheckpointError) as e:  # before anything was started
        print(f"billow: {sanitise_text(e)}", file=sys.stderr)
        return BAD_INPUT
    except BillowError as e:
        print(f"billow: {type(e).__name__}: {sanitise_text(e)}", file=sys.stderr)
        return FAILED
    except BrokenPipeError:  # nobody reads on: `billow schema | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return UNREAD
    except Exception:  # of a plug-in, or of ours: shown whole, and never a success
        logging.getLogger(__name__).exception("the command failed")
        return FAILED
    except KeyboardInterrupt:
        print("billow: interrupted", file=sys.stderr)
        return INTERRUPTED


class SanitisingFormatter(logging.Formatter):
    """What a log quotes of a stream has no power over the terminal."""

    def format(self, record: logging.LogRecord) -> str:
        return sanitise_text(super().format(record))


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Options, with key=value overrides wherever they stand among the flags."""
    parser = _parser()
    options, rest = parser.parse_known_args(argv)
    if rest and (any(r.startswith("-") for r in rest) or not hasattr(options, "overrides")):
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    if rest:
        options.overrides = [*options.overrides, *rest]
    return options


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="billow",
        description="Learn from a plasma simulation while it runs.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--verbose", action="store_true", help="say more on standard error")
    parser.add_argument("--version", action="version", version=f"billow {version()}")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def add(
        name: str, function: Any, text: str, examples: str = EXAMPLES
    ) -> argparse.ArgumentParser:
        command = commands.add_parser(
            name,
            help=text,
            description=text,
            epilog=examples,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        command.set_defaults(command=function)
        return command

    run = add("run", _run, "run a workflow and show it live")
    run.add_argument("config", nargs="?", help="a YAML file; with --resume none")
    run.add_argument("overrides", nargs="*", metavar="key=value", help=OVERRIDES)
    run.add_argument(
        "--resume",
        type=Path,
        metavar="RUNFOLDER",
        help="go on from its newest whole checkpoint, with its config; or from one of its "
        "checkpoints/step-...",
    )
    run.add_argument(
        "--out",
        type=Path,
        help="run folder (default: runs/<name>-<time>; with --resume the same one again)",
    )
    run.add_argument("--inline", action="store_true", help="the same graph in one thread, no Ray")
    run.add_argument("--address", help="of a Ray cluster (default: start Ray on this machine)")
    run.add_argument("--plain", action="store_true", help="lines instead of a live view")
    watch.add_page_option(run)
    simulate = add(
        "simulate",
        _simulate,
        "run the producer alone: energies, growth rate, pictures",
        SIMULATE_EXAMPLES,
    )
    _add_config(simulate)
    simulate.add_argument("--out", type=Path, help="write a BP5 series here (default: none)")
    simulate.add_argument("--stream", type=Path, help="publish on the config's stream, here")
    simulate.add_argument(
        "--radiation", type=Path, metavar="PATH", help="on a stream of its own, as PIConGPU's"
    )
    simulate.add_argument("--plot", action="store_true", help="draw a PNG; needs matplotlib")
    simulate.add_argument("--movie", action="store_true", help="draw a GIF; needs matplotlib")
    simulate.add_argument("--plain", action="store_true", help="lines instead of a progress bar")
    record = add("record", _record, "keep a stream as a zarr archive", RECORD_EXAMPLES)
    record.add_argument("source", type=Path, metavar="STREAM")
    record.add_argument("--out", type=Path, required=True, metavar="ARCHIVE", help="a new folder")
    record.add_argument(
        "--wait", type=float, default=60.0, metavar="S", help="for the stream, so long (60)"
    )
    replay = add("replay", _replay, "put a recording back on a stream", REPLAY_EXAMPLES)
    replay.add_argument("source", type=Path, metavar="RECORDING", help="an archive or a series")
    replay.add_argument("--stream", type=Path, required=True, help="path of the contact file")
    replay.add_argument(
        "--every",
        type=float,
        metavar="S",
        help="seconds between iterations, 0: as fast as readers take them (default: as recorded)",
    )
    replay.add_argument("--readers", type=int, default=1, help="to wait for at the start (1)")
    replay.add_argument(
        "--interface", metavar="eth0", help="of the network with readers on other machines"
    )
    for command in (record, replay):
        command.add_argument("--records", type=_names, help="only these: e/momentum,E,...")
        command.add_argument("--plain", action="store_true", help="lines instead of a live one")
    evaluate.add_options(add("evaluate", evaluate.run, evaluate.WHAT, evaluate.EXAMPLES))
    replay_step.add_options(
        add("replay-step", replay_step.run, replay_step.WHAT, replay_step.EXAMPLES)
    )
    join = add("join", _join, "compute a part of a producer that runs elsewhere", JOIN_EXAMPLES)
    join.add_argument("address", metavar="HOST:PORT", help="where the producer listens")
    join.add_argument("--token", help="the run's (default: $BILLOW_TOKEN, which others cannot see)")
    join.add_argument(
        "--wait", type=float, default=60.0, metavar="S", help="for a producer, so long (60)"
    )
    export = add("export", _export, "the trained model as one file", EXPORT_EXAMPLES)
    export.add_argument("place", type=Path, metavar="RUNFOLDER", help="or one of its checkpoints")
    export.add_argument("--out", type=Path, required=True, metavar="FILE", help="a new file")
    add_report_commands(add)
    check = add("check", _check, "validate a config; starts nothing", CHECK_EXAMPLES)
    _add_config(check)
    watch.add_options(add("watch", watch.run, watch.WHAT, watch.EXAMPLES))
    add("doctor", lambda _: doctor.report(), "what this machine can do, in words", "")
    init = add("init", _init, "print a commented config", "example: billow init > my.yaml")
    init.add_argument("--example", metavar="NAME", help=f"one of {', '.join(example_names())}")
    add("schema", _schema, "print the JSON schema of the config, for editors", "")
    bench = add("bench", _bench, "measure against peers, in one run", "example: billow bench pic")
    bench.add_argument("name", help=f"one of {', '.join(_benchmarks())}")
    bench.add_argument("--json", type=Path, help="write the rows to this file, too")
    bench.add_argument("--quick", action="store_true", help="about a minute in all")
    bench.add_argument("--data", type=Path, metavar="FOLDER", help="real data, where it takes some")
    bench.add_argument("--peer-python", help="interpreter with the peers ($BILLOW_PEER_PYTHON)")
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
    from workflow.driver import resume
    from workflow.driver.launch import launch

    config, overrides, saved = options.config, list(options.overrides), None
    if options.resume is not None:
        saved = resume.find(options.resume.expanduser().resolve())
        overrides = overrides if config is None else [config, *overrides]
        config = saved.home / "config.yaml"
    elif config is None:
        raise ConfigError("run: wanted CONFIG, or --resume RUNFOLDER, got neither.")
    if options.address:
        overrides.append(f"cluster.address={json.dumps(options.address)}")

    @contextmanager
    def observer(folder: Path) -> Iterator[Callable[[], None]]:
        if saved is not None:
            print(f"goes on from {saved.path.name} of {saved.home}", flush=True)
        view = console.RunDisplay(folder, plain=options.plain)
        watch.start_page(folder, options)
        with view:
            yield view.turn

    folder, summary = launch(
        config, *overrides, out=options.out, inline=options.inline, saved=saved, observer=observer
    )
    console.print_summary(summary, folder)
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
    from workflow.driver.recorder import record

    ended = record(
        options.source,
        options.out,
        records=options.records,
        wait_s=options.wait,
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
            "--token: wanted the token that the producer printed, or BILLOW_TOKEN, got neither."
        )
    plugins.load(JOIN, "join")(
        options.address,
        token=token,
        wait_s=options.wait,
        say=lambda text: print(f"billow join: {text}", flush=True),
    )
    return DONE


def _export(options: argparse.Namespace) -> int:
    about = plugins.load(EXPORT, "export")(options.place, options.out)
    print(
        f"{options.out}: {about['model']['use']}, {about['parameters']:,} parameters, "
        f"after {about['step']} training steps"
    )
    return DONE


def _check(options: argparse.Namespace) -> int:
    from workflow.cli import console
    from workflow.driver.launch import load_plan

    built = load_plan(options.config, *options.overrides)
    console.print_estimate(built.config, built)
    return DONE


def _init(options: argparse.Namespace) -> int:
    print(example_text(options.example) if options.example else template.TEMPLATE, end="")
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
        raise ConfigError(f"bench '{options.name}': wanted one of {', '.join(known)}.")
    module = importlib.import_module(known[name])
    if options.json and not options.json.absolute().parent.is_dir():
        raise ConfigError(f"--json {options.json}: wanted a folder that is there.")
    if options.peer_python:
        os.environ["BILLOW_PEER_PYTHON"] = options.peer_python
    more = {} if options.data is None else {"data": options.data}
    if more and "data" not in inspect.signature(module.run).parameters:
        raise ConfigError(f"--data: wanted a benchmark that takes data, got '{options.name}'.")
    rows = module.run(quick=options.quick, **more)
    report = {"bench": options.name, "host": doctor.host_facts(), "rows": rows}
    if options.json:
        options.json.write_text(json.dumps(report, indent=2) + "\n")
    return DONE


if __name__ == "__main__":
    sys.exit(main())
