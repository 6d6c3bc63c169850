"""`billow init`, `billow inspect` and `billow schema`."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand
from workflow.commands.cli.exit_codes import DONE
from workflow.config import template
from workflow.config.examples import example_names, example_text
from workflow.errors import ConfigError, sanitise_text


def add_commands(add: AddCommand) -> None:
    """Add this module's commands to the parser."""
    init = add("init", _init, "example: billow init > my.yaml")
    origin = init.add_mutually_exclusive_group()
    origin.add_argument(
        "--from",
        dest="sources",
        action="append",
        type=Path,
        metavar="SOURCE",
        help="write a config for this simulation output, or a parameter study for the generator "
        "module:function; give two outputs for particles and radiation",
    )
    origin.add_argument("--example", metavar="NAME", help=f"one of {', '.join(example_names())}")
    init.add_argument(
        "--species", metavar="NAME", help="with --from (default: the radiating or most numerous)"
    )
    init.add_argument(
        "--stride",
        type=int,
        default=1,
        metavar="OUTPUTS",
        help="with --from: let one model step advance so many outputs, for cheaper rollouts",
    )
    init.add_argument(
        "--prescribed",
        type=_names,
        action="extend",
        default=[],
        metavar="NAMES",
        help="with --from: the numbers and fields that are known in advance, such as coefficients "
        "or a forcing, as in nu,heater; `position` for the motion of a mesh",
    )
    listing = add(
        "inspect",
        _inspect,
        "example: billow inspect diags/openpmd_%T.bp5",
    )
    listing.add_argument("source", type=Path, metavar="SOURCE", help="a file, pattern or folder")
    for command in (init, listing):
        command.add_argument(
            "--axes",
            type=_names,
            metavar="AXES",
            help="the axes of the largest array of a SOURCE that is not openPMD, as in time,y,x; "
            "for VTK files, whether each is a time or a trajectory (a design of its own); "
            "for the vectors of a generator, x or component",
        )
    add("schema", _schema, "")


def _names(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _init(options: argparse.Namespace) -> int:
    if options.stride < 1 or (options.stride > 1 and len(options.sources or ()) != 1):
        raise ConfigError("--stride needs a number of 1 or more, and one --from SOURCE.")
    if options.prescribed and len(options.sources or ()) != 1:
        raise ConfigError("--prescribed needs one --from SOURCE.")
    if options.sources:
        text = _suggest(options)
    elif options.species or options.axes:
        raise ConfigError(f"--{'species' if options.species else 'axes'} needs --from SOURCE.")
    else:
        text = example_text(options.example) if options.example else template.TEMPLATE
    print(text, end="")
    return DONE


def _suggest(options: argparse.Namespace) -> str:
    from workflow.commands.suggestion.generator_study import names_function, sampled
    from workflow.commands.suggestion.inventory import take_inventory
    from workflow.commands.suggestion.suggest import TRIED, suggest_config
    from workflow.commands.suggestion.suggest_inversion import suggest_inversion_config

    paths, axes, species, stride = options.sources, options.axes, options.species, options.stride
    if len(paths) > 2:
        raise ConfigError(
            f"--from was given {len(paths)} times. Give one source, or particles and radiation."
        )
    if len(paths) == 2:
        first, second = (take_inventory(path, axes) for path in paths)
        return suggest_inversion_config(first, second, species)
    if not names_function(paths[0]):
        text = suggest_config(take_inventory(paths[0], axes, options.prescribed), species, stride)
    elif axes not in (None, ["x"], ["component"]):
        raise ConfigError(
            "The fields of a generator are (x,), (y, x) or (z, y, x). Remove --axes, or let it say "
            "whether a vector is along x or lists components."
        )
    else:
        has_grid = None if axes is None else axes == ["x"]
        with sampled(str(paths[0]), options.prescribed, has_grid) as source:
            text = suggest_config(source, species, stride)
    for line in text.splitlines():
        if line.startswith(TRIED) and not sys.stdout.isatty():  # else the user sees the comment
            print(line.removeprefix(TRIED), file=sys.stderr)
    return text


def _inspect(options: argparse.Namespace) -> int:
    from workflow.commands.cli.inventory import inventory_lines
    from workflow.commands.suggestion.inventory import take_inventory

    for line in inventory_lines(take_inventory(options.source, options.axes)):
        print(sanitise_text(line))
    return DONE


def _schema(options: argparse.Namespace) -> int:
    from workflow.config.loader import Config

    print(json.dumps(Config.model_json_schema(), indent=2))
    return DONE
