"""Options of `billow evaluate`, which is implemented in `workflow.commands.evaluation.evaluate`."""

from __future__ import annotations

import argparse
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand, add_allow_changed_code, add_trust
from workflow.streams.sst.tuning import keep_freed_memory

EXAMPLES = """DATA is an archive of `billow record`, an openPMD series, plain arrays, the folder of
a run that recorded its stream, or a config whose source is then read or run. It passes through the
run's transforms. Several are scored together. A series that only adds records, such as radiation,
follows its simulation: --on simData.bp5 radiation.bp5.

examples:
  billow evaluate runs/khi-fields-20260101-120000
  billow simulate my.yaml --out unseen.bp5 seed=1001
  billow evaluate runs/khi-inversion-20260101-120000 --on unseen.bp5 --plot
  billow evaluate runs/a/checkpoints/step-000400 --on unseen.bp5 --trained-on seen.bp5 --draws 100
  billow evaluate runs/a --on unseen.bp5 --coarse half-resolution.bp5
  billow evaluate model.onnx --on unseen.h5
"""


def add_commands(add: AddCommand) -> None:
    add_options(add("evaluate", run, EXAMPLES))


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments to its parser."""
    command.add_argument("source", type=Path, metavar="RUNFOLDER|CHECKPOINT|EXPORT")
    command.add_argument(
        "--on",
        type=Path,
        nargs="+",
        action="extend",
        default=[],
        metavar="DATA",
        help="test data (default: the run's validation samples)",
    )
    command.add_argument(
        "--rollout",
        type=int,
        metavar="N",
        help="steps per rollout of a field surrogate, also beyond the data (default: compare all "
        "validation samples, or 30 steps with --on, and try ten times as many)",
    )
    command.add_argument(
        "--coarse",
        type=Path,
        nargs="+",
        action="extend",
        default=[],
        metavar="DATA",
        help="a cheaper solver's output to score beside the model, for each simulation of --on: "
        "from the same start and at the same times, on a coarser grid",
    )
    command.add_argument(
        "--quantity",
        action="append",
        default=[],
        metavar="MODULE:FUNCTION",
        help="a function that gives a number for a simulation, to compare between the model and "
        "the solver",
    )
    command.add_argument(
        "--trained-on",
        type=Path,
        nargs="+",
        action="extend",
        default=[],
        metavar="DATA",
        help="training data, for the baselines (default: the run's recording or replay buffer)",
    )
    command.add_argument("--out", type=Path, help="a new folder (default: in the run folder)")
    command.add_argument(
        "--draws", type=int, default=20, help="draws of a stochastic model per sample (default: 20)"
    )
    add_trust(command)
    add_allow_changed_code(command)
    command.add_argument("--plot", action="store_true", help="draw PNGs; needs matplotlib")
    command.add_argument("--plain", action="store_true", help="print lines, not live progress")


def run(options: argparse.Namespace) -> int:
    """Run the evaluation and return exit code 0. Errors propagate to `main`."""
    from workflow.commands.evaluation.evaluate import evaluate  # only now: it opens streams

    keep_freed_memory()  # page faults would take a third of the time for large fields
    evaluate(
        options.source,
        options.on,
        trained_on=options.trained_on,
        out=options.out,
        draws=options.draws,
        plot=options.plot,
        plain=options.plain,
        rollout=options.rollout,
        coarse=options.coarse,
        quantities=options.quantity,
        trust=options.trust or (),
        allow_changed_code=options.allow_changed_code,
    )
    return 0
