"""`billow simulate`, `record` and `replay`: the commands that make or copy a stream."""

from __future__ import annotations

import argparse
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand, add_config
from workflow.commands.cli.exit_codes import DONE, FAILED, INTERRUPTED
from workflow.config.loader import read_config
from workflow.data.types import StreamState

END_OF_STREAM = {
    StreamState.ENDED: DONE, StreamState.PRODUCER_LOST: FAILED, None: INTERRUPTED,
}  # fmt: skip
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


def add_commands(add: AddCommand) -> None:
    """Add this module's commands to the parser."""
    simulate = add(
        "simulate",
        _simulate,
        SIMULATE_EXAMPLES,
    )
    add_config(simulate)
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
    record = add("record", _record, RECORD_EXAMPLES)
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
    replay = add("replay", _replay, REPLAY_EXAMPLES)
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


def _simulate(options: argparse.Namespace) -> int:
    from workflow.commands.cli import simulate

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
    from workflow.commands.cli.replay import replay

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
