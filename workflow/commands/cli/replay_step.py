"""`billow replay-step`: recompute a training step and check that the weights match.

The run is repeated inline in a temporary folder, from the latest earlier checkpoint or from the
beginning. The journal lists the gradients used in each update, so the result is reproducible even
if learners were killed or late.
"""

from __future__ import annotations

import argparse
import logging
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand
from workflow.config.loader import read_run_config
from workflow.config.source import SecondaryStreamConfig
from workflow.driver.checkpoints import resume
from workflow.driver.planning.plan import plan
from workflow.driver.source.recorder_main import archive_path
from workflow.errors import CheckpointError, ConfigError
from workflow.state.checkpoint import list_checkpoints, read_metadata
from workflow.state.step_log import StepLog, read_step_log
from workflow.votes.manifest import audit
from workflow.votes.placements import Redrawn

EXAMPLES = """A run on an external live stream can be replayed only if it recorded the stream
(source.record: true).

examples:
  billow replay-step runs/khi-laptop-20260101-120000 120
"""
SAME, OTHER = 0, 3  # exit codes


def add_commands(add: AddCommand) -> None:
    add_options(add("replay-step", run, EXAMPLES))


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments to its parser."""
    command.add_argument("folder", type=Path, metavar="RUNFOLDER")
    command.add_argument("step", type=int, metavar="STEP", help="a training step, from 0")


def run(options: argparse.Namespace) -> int:
    """Return 0 if the weights and assignments match the journal, otherwise 3."""
    folder, step = options.folder.resolve(), options.step
    past = read_step_log(folder)
    if past.updates and read_run_config(folder).learners.stages:
        raise ConfigError("A run with learners.stages logs no weight digests to compare with.")
    last = max(past.digests, default=None)
    if last is None or step > last or step not in past.updates:
        known = "none" if last is None else f"{min(past.updates, default=last)} to {last}"
        raise ConfigError(f"Step {step} is not in the journal of {folder} (logged steps: {known}).")
    config = read_run_config(folder)
    saved = None if config.learners.attacks else checkpoint_before(folder, step)  # stateful attacks
    until = min(s for s in past.digests if s >= step)  # a block's digest covers all its steps
    again = replay(folder, until, past, saved)
    built = plan(config)
    first = 0 if saved is None else saved.facts["step"]
    steps = range(first, until + 1)
    logged = [s for s in steps if s in past.digests]
    wrong = next((s for s in logged if again.digests.get(s) != past.digests[s]), None)
    placement = built.placement
    for deal in [past.deals[s] for s in steps if s in past.deals]:
        drawn = Redrawn() if deal["placement"] == str(Redrawn()) else placement
        if not audit(deal, seed=config.seed, placement=drawn):
            print(f"step {deal['step']}: the micro-batch assignment does not match the seed")
            return OTHER
    print(f"steps {first} to {until}, from {'the beginning' if saved is None else saved.path.name}")
    print(f"weights after step {step}: {again.digests.get(step, 'none')}")
    if wrong is None:
        print("the weights match the journal")
        return SAME
    causes = "a different machine, version or thread count, or frames lost in the original run"
    if past.updates[until].get("plan") == "collective":
        causes = f"the collective mean, whose rounding one process cannot repeat, {causes}"
    if config.reducer.momentum:
        causes = f"the momentum that a replaced learner lost, {causes}"
    print(
        f"the journal has {past.digests[until]}; the first step that differs is {wrong}. Possible "
        f"causes: {causes}."
    )
    return OTHER


def checkpoint_before(folder: Path, step: int) -> resume.LoadedCheckpoint | None:
    """Return the latest complete checkpoint that does not include `step`, if any."""
    for path in list_checkpoints(folder):
        try:
            saved = resume.read(path)
        except CheckpointError as e:
            logging.getLogger(__name__).warning("Skipping a checkpoint: %s", e)
            continue
        if saved.facts["step"] <= step:
            return saved
    return None


def replay(
    folder: Path, step: int, past: StepLog, saved: resume.LoadedCheckpoint | None
) -> StepLog:
    """Recompute all steps up to and including `step`, and return their new log."""
    from workflow.driver.folder import describe_run, make_run_folder
    from workflow.driver.run import Run

    overrides = [f"limits.max_steps={step + 1}", "faults=[]", "source.record=false"]
    config = read_run_config(folder)
    if config.source.contact is not None and config.source.stream.engine == "sst":
        overrides += recording_overrides(folder, config.source.secondary_streams)
    built = plan(read_run_config(folder, overrides))
    for path in list_checkpoints(folder)[:1] if saved is None else ():
        with suppress(CheckpointError):
            built = replace(resume.as_begun(built, read_metadata(path)), contract=None)
    with tempfile.TemporaryDirectory(prefix="billow-") as place:
        out = Path(place) / "run"
        new = make_run_folder(out, "") if saved is None else resume.prepare_folder(saved, out)
        describe_run(new, built, inline=True, command=["replay-step", str(folder), str(step)])
        Run(built, new, inline=True, saved=saved, past=past).go()
        return read_step_log(new)


def recording_overrides(folder: Path, partners: Mapping[str, SecondaryStreamConfig]) -> list[str]:
    """Return overrides that replace a run's live streams with its recordings."""
    archive = archive_path(folder, 1, "")
    if not archive.exists() or archive_path(folder, 2, "").exists():
        raise ConfigError(
            f"{folder} used a live stream. Replaying a step needs exactly one recording of it, but "
            f"the run has {'several' if archive.exists() else 'none'}. Runs record their stream "
            "with 'source.record: true'."
        )
    return [
        f"source.contact={archive}",
        "source.stream={engine: zarr}",
        "source.on_lost=stop",
        *(
            f"source.partners.{name}.contact={path}"
            for name in partners
            if (path := archive_path(folder, 1, name)).exists()
        ),
    ]
