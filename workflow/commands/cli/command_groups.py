"""The commands and the summaries that `billow --help` gives of them."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

# Makes a command's parser from its name, its function and its examples.
AddCommand = Callable[[str, Callable[[argparse.Namespace], int], str], argparse.ArgumentParser]


def add_trust(command: argparse.ArgumentParser) -> None:
    """Add `--trust` to the parser of a command that loads a model."""
    command.add_argument(
        "--trust",
        action="append",
        metavar="PACKAGE",
        help="a package that an export or another user's run may import",
    )


def add_allow_changed_code(command: argparse.ArgumentParser) -> None:
    """Add the flag of the commands that load a model."""
    command.add_argument(
        "--allow-changed-code",
        action="store_true",
        help="only warn if the code of the model or its transforms has changed since the training",
    )


GROUPS = {
    "start here": {
        "init": "print a commented config",
        "check": "validate a config without running it",
        "run": "run a workflow and show it live",
        "watch": "show a run, live or finished, or compare several",
        "evaluate": "evaluate a trained model on unseen data",
    },
    "use the results": {
        "report": "save the page of a run, even a killed one, as one HTML file",
        "export": "export the trained model as one file",
        "infer": "stream a trained model's predictions and anomaly scores",
        "metrics": "print a run's metrics in the Prometheus text format",
    },
    "simulations and their data": {
        "inspect": "list the contents of simulation output",
        "simulate": "run only the producer and report energies, growth rate and plots",
        "record": "record a stream as a zarr archive",
        "replay": "stream a recording",
        "join": "compute some ranks of a remote producer",
    },
    "clusters": {
        "submit": "run a workflow under Slurm or on a Ray cluster",
        "status": "show the state of a run and its job",
        "logs": "print a job's output",
        "scale": "add or remove learners of a live run",
        "cancel": "stop a job with a checkpoint",
    },
    "troubleshooting": {
        "doctor": "check that this machine, or every node of a cluster, can run Billow",
        "diagnose": "name the actor, host or link that is at fault in a live or finished run",
        "replay-step": "recompute a logged training step and compare the weights bit for bit",
        "drill": "inject seeded faults into a run, and score what was detected and lost",
    },
    "other commands": {
        "schema": "print the JSON schema of the config, for editors",
        "bench": "run a benchmark side by side with other tools",
    },
}
COMMANDS = {name: summary for group in GROUPS.values() for name, summary in group.items()}
EXAMPLES = """examples:
  billow init > my.yaml                     # write a starter config
  billow check my.yaml                      # validate it without running it
  billow run my.yaml --out runs/first       # start its simulation and train on it
  billow run my.yaml learners.count=4       # override any key
  billow watch runs/first                   # show a running or finished run
  billow run --resume runs/first            # resume a stopped or killed run
  billow evaluate runs/first                # compare the model with baselines
"""
OVERRIDES = "override a config key, for example learners.count=4"


def list_commands() -> str:
    """Format the commands and their one-line summaries by group."""
    width = max(map(len, COMMANDS))
    return "\n\n".join(
        "\n".join([f"{title}:", *(f"  {name:{width}}  {text}" for name, text in group.items())])
        for title, group in GROUPS.items()
    )


def add_config(command: argparse.ArgumentParser) -> None:
    """Add a config and its overrides to a command's arguments."""
    command.add_argument("config", type=Path)
    command.add_argument("overrides", nargs="*", metavar="key=value", help=OVERRIDES)
