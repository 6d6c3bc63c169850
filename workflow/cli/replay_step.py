"""`billow replay-step`: a training step of a run is taken again, and must give the same weights.

From the newest checkpoint before it, or from the beginning, the run goes on in one thread and in a
folder of its own. The journal says which offers each update was made of, so that it does not matter
who had been killed, or was late.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Mapping
from pathlib import Path

from workflow.config.loader import read_config
from workflow.config.schema import SecondaryStreamConfig
from workflow.driver import resume
from workflow.driver.plan import plan
from workflow.driver.recorder_main import archive_path
from workflow.errors import CheckpointError, ConfigError
from workflow.state.checkpoint import list_checkpoints
from workflow.state.step_log import StepLog, read_step_log
from workflow.votes.manifest import audit
from workflow.votes.placements import Redrawn

WHAT = "take a logged training step again, and compare the weights bit for bit"
EXAMPLES = """A stream that somebody else wrote can be had again if the run kept it
(source.record: true).

examples:
  billow replay-step runs/khi-laptop-20260101-120000 120
"""
SAME, OTHER = 0, 3  # exit codes


def add_options(command: argparse.ArgumentParser) -> None:
    """What the command line takes."""
    command.add_argument("folder", type=Path, metavar="RUNFOLDER")
    command.add_argument("step", type=int, metavar="STEP", help="a training step, from 0")


def run(options: argparse.Namespace) -> int:
    """Exit code 3 if the weights are others than the journal has."""
    folder, step = options.folder.resolve(), options.step
    past = read_step_log(folder)
    if step not in past.digests:
        last = max(past.digests, default=None)
        known = "none" if last is None else f"{min(past.digests)} to {last}"
        raise ConfigError(f"STEP: wanted a training step of {folder} ({known}), got {step}.")
    config = read_config(folder / "config.yaml")
    saved = None if config.learners.attacks else checkpoint_before(folder, step)  # liars remember
    again = replay(folder, step, past, saved)
    first = 0 if saved is None else saved.facts["step"]
    steps = range(first, step + 1)
    wrong = next((s for s in steps if again.digests.get(s) != past.digests.get(s)), None)
    placement = plan(config).placement
    for deal in [past.deals[s] for s in steps if s in past.deals]:
        drawn = Redrawn() if deal["placement"] == str(Redrawn()) else placement
        if not audit(deal, seed=config.seed, placement=drawn):
            print(f"step {deal['step']}: who computed what is not what the seed gives")
            return OTHER
    print(f"steps {first} to {step}, from {'the beginning' if saved is None else saved.path.name}")
    print(f"weights after step {step}: {again.digests.get(step, 'none')}")
    if wrong is None:
        print("the same as in the journal")
        return SAME
    print(
        f"the journal has {past.digests[step]}; the first step that differs is {wrong}. Another "
        "machine, version or number of threads does that, and frames that the run had lost."
    )
    return OTHER


def checkpoint_before(folder: Path, step: int) -> resume.LoadedCheckpoint | None:
    """The newest whole checkpoint that does not have the step yet."""
    for path in list_checkpoints(folder):
        try:
            saved = resume.read(path)
        except CheckpointError:
            continue
        if saved.facts["step"] <= step:
            return saved
    return None


def replay(
    folder: Path, step: int, past: StepLog, saved: resume.LoadedCheckpoint | None
) -> StepLog:
    """Take all steps up to this one again; what the new journal says of them."""
    from workflow.driver.folder import describe_run, make_run_folder
    from workflow.driver.run import Run

    overrides = [f"limits.max_steps={step + 1}", "faults=[]", "source.record=false"]
    config = read_config(folder / "config.yaml")
    if config.source.contact is not None and config.source.stream.engine == "sst":
        overrides += recording_overrides(folder, config.source.partners)
    built = plan(read_config(folder / "config.yaml", overrides))
    with tempfile.TemporaryDirectory(prefix="billow-") as place:
        out = Path(place) / "run"
        new = make_run_folder(out, "") if saved is None else resume.prepare_folder(saved, out)
        describe_run(new, built, inline=True, command=["replay-step", str(folder), str(step)])
        Run(built, new, inline=True, saved=saved, past=past).go()
        return read_step_log(new)


def recording_overrides(folder: Path, partners: Mapping[str, SecondaryStreamConfig]) -> list[str]:
    """Overrides that put a run's recordings in the place of its live streams."""
    archive = archive_path(folder, 1, "")
    if not archive.exists() or archive_path(folder, 2, "").exists():
        raise ConfigError(
            f"{folder}: its stream was live: wanted one recording of it, as runs with "
            f"'source.record: true' keep, got {'several' if archive.exists() else 'none'}."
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
