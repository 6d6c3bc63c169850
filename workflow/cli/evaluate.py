"""The options of `billow evaluate`; what it does is in workflow/driver/evaluate.py."""

from __future__ import annotations

import argparse
from pathlib import Path

WHAT = "what a run has learnt, on data that it has not seen"
EXAMPLES = """DATA is an archive of `billow record`, an openPMD series, or the folder of a
run that kept its stream. It takes the way of the run's own transforms. Radiation that is a series
of its own comes after the first: --on simData.bp5 radiation.bp5.

examples:
  billow simulate configs/khi-inversion.yaml --out unseen.bp5 seed=1001
  billow evaluate runs/khi-inversion-20260101-120000 --on unseen.bp5 --plot
  billow evaluate runs/a/checkpoints/step-000400 --on unseen.bp5 --trained-on seen.bp5 --draws 100
"""


def add_options(command: argparse.ArgumentParser) -> None:
    """What the command line takes."""
    command.add_argument("source", type=Path, metavar="RUNFOLDER|CHECKPOINT")
    command.add_argument("--on", type=Path, nargs="+", required=True, metavar="DATA")
    command.add_argument(
        "--trained-on",
        type=Path,
        nargs="+",
        default=[],
        metavar="DATA",
        help="what the run learnt from, for the baselines (default: its own recording)",
    )
    command.add_argument("--out", type=Path, help="a new folder (default: in the run folder)")
    command.add_argument("--draws", type=int, default=20, help="of the posterior, per box (20)")
    command.add_argument("--plot", action="store_true", help="draw PNGs; needs matplotlib")
    command.add_argument("--plain", action="store_true", help="lines instead of a live one")


def run(options: argparse.Namespace) -> int:
    """Exit code 0; errors are raised."""
    from workflow.driver.evaluate import evaluate  # only now: it opens streams

    evaluate(
        options.source,
        options.on,
        trained_on=options.trained_on,
        out=options.out,
        draws=options.draws,
        plot=options.plot,
        plain=options.plain,
    )
    return 0
