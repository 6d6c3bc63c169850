"""A small but complete workflow, and helpers that run it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from workflow.config.loader import Config, read_config
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.state.events import EVENTS
from workflow.state.journal import read_journal
from workflow.training import stragglers

SMALL = """
name: small
seed: 5
source:
  name: khi
  producer:
    use: producers.khi:KelvinHelmholtz
    grid: [16, 32]
    particles_per_cell: 4
    start: random
    shape: cic
    ranks: 2
    first_step: 10
    last_step: 68
    period: 2
    momentum_prev: true
transforms:
  count: 2
  chain:
    - {use: "transforms.subsample:Subsample", species: e, particles: 64}
    - {use: "transforms.phase_space:PhaseSpace", species: e, change: always}
  normaliser:
    use: transforms.normalise:RunningNormaliser
    groups: {particles: [[0, 1, 2], [3, 4, 5]]}
validation: {every: 5, evaluate_every: 10}
replay: {recent: 4, reservoir: 20, batch_size: 4, batches_per_sample: 2}
learners:
  count: 2
  model:
    use: learners.autoencoder:PointCloudVAE
    points: 64
    features: 6
    encoder: [16, 32]
    decoder: [32]
    latent: 8
  optimizer: {use: "learners.optimizers:Adam", lr: 2.0e-3}
reducer: {rule: mean, quorum: 0.5, timeout_s: 60}
"""


def with_numpy_learner(text: str) -> str:
    """Replace the network in a config by a learner that computes next to nothing."""
    config = yaml.safe_load(text)
    learners = config["learners"]
    columns = learners["model"]["features"]
    learners |= {
        "use": "benchmarks.faults.mean_learner:Learner",
        "model": {
            "use": "benchmarks.faults.mean_learner:Mean",
            "of": "particles",
            "columns": columns,
        },
        # With a small rate the final weights still depend on the earliest updates.
        "optimizer": {"use": "benchmarks.faults.mean_learner:Step", "rate": 0.01},
    }
    return yaml.safe_dump(config)


class Finished:
    """A run that is over."""

    def __init__(self, folder: Path, summary: Mapping[str, Any], run: Run) -> None:
        self.folder, self.summary, self.run = folder, summary, run

    def events(self, name: str) -> list[dict[str, Any]]:
        """Events of one kind from the whole journal."""
        return [e for e in read_journal(self.folder) if e["event"] == name]

    def explain(self) -> str:
        """What a failed assertion should show."""
        logs = sorted((self.folder / "logs").glob("*.log"))
        words = [log.read_text()[-2000:] for log in logs]
        return json.dumps(self.summary, indent=1)[:4000] + "\n".join(words)


def small_config(tmp_path: Path, *overrides: str, text: str = SMALL) -> Config:
    path = tmp_path / "small.yaml"
    path.write_text(text)
    yaml.safe_load(text)
    return read_config(path, list(overrides))


def use_single_steps(monkeypatch):
    """Make each step of an inline run a block, for a test that acts at a certain step."""
    monkeypatch.setattr("workflow.training.planners.data_parallel.INLINE_STEPS", 1)


def run_in(
    place: Path,
    *overrides: str,
    inline: bool,
    text: str = SMALL,
    name: str = "run",
    on_turn: Callable[[Run], None] | None = None,
) -> Finished:
    """Run the small workflow to its end, in a folder of that name.

    Inline, `on_turn` sees every step, because each is then a block of its own.
    """
    built = plan(small_config(place, *overrides, text=text))
    folder = make_run_folder(place / name, "small")
    describe_run(folder, built, inline=inline, command=["test"])
    run = Run(built, folder, inline=inline, on_turn=lambda: on_turn and on_turn(run))
    with pytest.MonkeyPatch.context() as patch:
        if inline:  # an inline reducer cannot freeze, but on a busy machine it can appear late
            patch.setattr(stragglers, "LEAST_S", stragglers.FIRST_S)
        if on_turn:
            use_single_steps(patch)
        summary = run.go()
    assert not (names := unlisted_events(folder)), f"Add {names} to workflow/state/events.py."
    return Finished(folder, summary, run)


def unlisted_events(folder: Path) -> set[str]:
    """Return the events in a run's journals that the table of events lacks."""
    files = (file for file in folder.glob("journal/*.jsonl") if file.is_file())
    text = "".join(file.read_text(errors="replace") for file in files)
    return set(re.findall(r'"event": ?"([^"]+)"', text)) - EVENTS.keys()
