"""Options and output of `billow export`; see `workflow.commands.evaluation.export`."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from workflow.commands.cli.command_groups import AddCommand, add_allow_changed_code, add_trust
from workflow.errors import sanitise_text
from workflow.system.commands import spelled

EXAMPLES = """The file contains the weights, the normalisation, a few example samples and a header
with the run's verdict. billow.load_model(FILE) loads it without the run folder. An ONNX file also
runs without Billow, and a .pt2 or TorchScript file runs only in PyTorch or libtorch. Size, latency
and validation error are printed beside the original's.

examples:
  billow export runs/khi-inversion-20260101-120000 --out khi.safetensors
  billow export runs/a/checkpoints/step-000400 --format onnx --out a-400.onnx
  billow export runs/a --out a.pt2
  billow export runs/a --format torchscript --out a.pt
  billow export runs/a --quantize int8 --out a-int8.onnx
  billow export runs/a --tensor-train 32 --skip-blocks 2 --out a-small.onnx
"""


def add_commands(add: AddCommand) -> None:
    add_options(add("export", run, EXAMPLES))


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments to its parser."""
    add = command.add_argument
    add("place", type=Path, metavar="RUNFOLDER", help="run folder or checkpoint")
    add("--out", type=Path, required=True, metavar="FILE", help="a new file")
    add(
        "--format",
        choices=("safetensors", "onnx", "pt2", "torchscript"),
        help="default: the suffix of FILE",
    )
    add(
        "--method",
        choices=("predict", "reconstruct", "encode", "draw"),
        help="what the ONNX graph computes (default: all but draw)",
    )
    add(
        "--part",
        action="store_true",
        help="for one rank's part of a domain: the caller keeps the conserved integrals",
    )
    add("--quantize", choices=("int8", "int4"), help="store weights as calibrated integers")
    add("--tensor-train", type=int, metavar="RANK", help="factorise linear and recurrent layers")
    add("--skip-blocks", type=int, metavar="K", help="remove every K-th residual block")
    add(
        "--modules",
        type=int,
        metavar="N",
        help="modules to calibrate in parallel (default: 4; 1 for a tensor train)",
    )
    add(
        "--calibration-steps",
        type=int,
        metavar="N",
        help="steps per module (default: 200; 600 for a tensor train); 0 is plain rounding",
    )
    add("--inline", action="store_true", help="calibrate in this process, without Ray")
    add(
        "--allow-failing",
        action="store_true",
        help="also export a model that loses to a baseline or diverges",
    )
    add_trust(command)
    add_allow_changed_code(command)


def run(options: argparse.Namespace) -> int:
    """Export, print the comparison and return exit code 0. Errors propagate to `main`."""
    from workflow.commands.evaluation.export import ExportOptions

    given = {f.name: getattr(options, f.name) for f in dataclasses.fields(ExportOptions)}
    export_and_print(options.place, options.out, given)
    return 0


def export_and_print(place: Path, out: Path, options: Mapping[str, Any]) -> None:
    """Export with the fields of `ExportOptions`, and print the comparison."""
    from workflow.commands.evaluation.export import ExportOptions, export
    from workflow.scoring.model_verdict import Verdict

    report = export(place, out, ExportOptions(**options))
    about = report.about
    kind = "ONNX" if about.get("onnx") else "safetensors"
    usage = f"{kind}, for billow.load_model"
    if "torchscript" in about:
        usage = "TorchScript, for torch.jit.load and libtorch"
    if "pt2" in about:
        usage = "a program for torch.export.load and AOTInductor"
    print(
        f"{out}: {about['model']['use']}, {about['parameters']:,} parameters, "
        f"after {about['step']} training steps; {usage}"
    )
    if graph := about.get("onnx") or about.get("pt2") or about.get("torchscript"):
        inputs = (
            f"{name} ({', '.join(str(size or 'any') for size in ['batch', *shape])})"
            for name, shape in graph["inputs"].items()
        )
        print(f"Checked against torch: {', '.join(inputs)} -> {', '.join(graph['outputs'])}")
    for line in describe_arrays(about):
        print(sanitise_text(line))
    if "halo" in about:
        print(f"A part of the domain needs a halo of {about['halo']} cells at each cut.")
    if report.table:
        print(format_table(report.table), *map(spelled, report.notes), sep="\n")
    if "onnx" in about and about["model"].get("tf32") is False:
        print("The model needs full float32. On a GPU, give onnxruntime the option use_tf32=0.")
    print(Verdict.of_header(about))


def describe_arrays(about: Mapping[str, Any]) -> Iterator[str]:
    """Yield the order of the channels and of the axes, which no shape shows."""
    from workflow.data.contract import DataContract, off_grid

    contract = DataContract.from_stored(about)
    for name, array in contract.arrays.items():
        if name in about["arrays"] and array.channels:
            labels = (f"{label} [{unit}]" if unit else label for label, unit in array.channels)
            yield f"Channels of {name}: {', '.join(labels)}"
    grids: dict[str, list[str]] = {}
    for record, dimensions in contract.dimensions.items():
        grid = [one for one in dimensions if one.size]
        if not off_grid.are_indices(grid):
            grid.reverse()  # a contract lists x first
        axes = ", ".join(f"{one.name or one.axis}: {one.size}" for one in grid)
        if grid:
            grids.setdefault(axes, []).append(record)
    for axes, records in grids.items():
        yield f"Axes of {', '.join(records)} in the training data, the fastest last: ({axes})"


def format_table(table: Mapping[str, Mapping[str, float]]) -> str:
    """Lay out {quantity: {version: value}}, with the ratio of the export to the original."""
    lines = [["", *next(iter(table.values())), "ratio"]]
    for label, row in table.items():
        values = (f"{v:,.0f}" if "[bytes]" in label else f"{v:.4g}" for v in row.values())
        ratio = f"{row['exported'] / row['original']:.3f}" if row["original"] else ""
        lines.append([label, *values, ratio])
    first, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
    return "\n".join(
        "   ".join([label.ljust(first), *map(str.rjust, cells, widths)]).rstrip()
        for label, *cells in lines
    )
