"""The commands, as `billow --help` lists them. Only the chosen one's module is imported."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

# Makes a command's parser from its name, its function and its examples.
AddCommand = Callable[[str, Callable[[argparse.Namespace], int], str], argparse.ArgumentParser]


class Command(NamedTuple):
    module: str  # in `workflow.cli`, with a function `add_commands`
    summary: str


GROUPS = {
    "start here": {
        "init": Command("commands.init", "print a commented config"),
        "check": Command("commands.run", "validate a config without running it"),
        "run": Command("commands.run", "run a workflow and show it live"),
        "watch": Command("watch", "show a run, live or finished, or compare several"),
        "evaluate": Command("evaluate", "evaluate a trained model on unseen data"),
    },
    "use the results": {
        "report": Command("report", "write a single-file HTML report of a run, even a killed one"),
        "export": Command("export", "export the trained model as one file"),
        "infer": Command("infer", "stream a trained model's predictions and anomaly scores"),
        "metrics": Command("report", "print a run's metrics in the Prometheus text format"),
    },
    "simulations and their data": {
        "inspect": Command("commands.init", "list the contents of simulation output"),
        "simulate": Command(
            "commands.sources", "run only the producer and report energies, growth rate and plots"
        ),
        "record": Command("commands.sources", "record a stream as a zarr archive"),
        "replay": Command("commands.sources", "stream a recording"),
        "join": Command("commands.join", "compute some ranks of a remote producer"),
    },
    "clusters": {
        "submit": Command("submit", "run a workflow under Slurm or on a Ray cluster"),
        "status": Command("jobs", "show the state of a run and its job"),
        "logs": Command("jobs", "print a job's output"),
        "scale": Command("jobs", "add or remove learners of a live run"),
        "cancel": Command("jobs", "stop a job with a checkpoint"),
    },
    "troubleshooting": {
        "doctor": Command(
            "doctor", "check that this machine, or every node of a cluster, can run Billow"
        ),
        "diagnose": Command(
            "diagnose", "name the actor, host or link that is at fault in a live or finished run"
        ),
        "replay-step": Command(
            "replay_step", "recompute a logged training step and compare the weights bit for bit"
        ),
        "drill": Command(
            "diagnose", "inject seeded faults into a run, and score what was detected and lost"
        ),
    },
    "other commands": {
        "schema": Command("commands.init", "print the JSON schema of the config, for editors"),
        "bench": Command("app", "run a benchmark side by side with other tools"),
    },
}
COMMANDS = {name: command for group in GROUPS.values() for name, command in group.items()}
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
        "\n".join([f"{title}:", *(f"  {name:{width}}  {c.summary}" for name, c in group.items())])
        for title, group in GROUPS.items()
    )


def add_config(command: argparse.ArgumentParser) -> None:
    """Add a config and its overrides to a command's arguments."""
    command.add_argument("config", type=Path)
    command.add_argument("overrides", nargs="*", metavar="key=value", help=OVERRIDES)
