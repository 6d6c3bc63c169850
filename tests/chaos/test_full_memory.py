"""Memory that is full: a small object store slows a run down, and a process that the system kills
for its memory is told so and replaced. Each run is a command of its own, with its own Ray."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from workflow.state.journal import read_journal

pytestmark = [pytest.mark.slow, pytest.mark.no_forks]

CONFIG = """
name: full
seed: 3
source:
  name: flow
  producer: {{use: "producers.flow:VortexFlow", grid: [128, 160], particles_per_cell: 2,
    ranks: 2, last_step: {last}}}
transforms:
  count: 2
  chain:
    - {{use: "transforms.subsample:Subsample", species: e, particles: {particles}}}
    - {{use: "transforms.phase_space:PhaseSpace", species: e, change: never}}{more}
validation: {{every: 5, max_samples: 16}}
replay: {{recent: 2, reservoir: 4, batch_size: 4, batches_per_sample: 1}}
learners:
  use: "benchmarks.faults.mean_learner:Learner"
  count: 2
  model: {{use: "benchmarks.faults.mean_learner:Mean", of: particles, columns: 3}}
  optimizer: {{use: "benchmarks.faults.mean_learner:Step", rate: 0.1}}
"""


def run(tmp_path, text, *overrides, **environment):
    """The summary and the journal of a run."""
    config, folder = tmp_path / "full.yaml", tmp_path / "run"
    config.write_text(text)
    command = [
        sys.executable,
        "-m",
        "workflow.commands.cli",
        "run",
        str(config),
        *overrides,
        "--plain",
    ]
    done = subprocess.run(
        [*command, "--out", str(folder)], capture_output=True, text=True, check=False,
        env={**os.environ, **environment}, cwd=Path(__file__).parents[2],
    )  # fmt: skip
    assert (folder / "summary.json").exists(), done.stdout + done.stderr
    return json.loads((folder / "summary.json").read_text()), list(read_journal(folder))


def test_b36_a_full_object_store_slows_a_run_and_nothing_is_lost(tmp_path):
    text = CONFIG.format(last=240, particles=20000, more="")
    summary, _ = run(tmp_path, text, "cluster.object_store_mb=80", "replay.memory_mb=1")
    assert summary["status"] == "ended", summary["reason"]
    assert summary["bytes"]["kept"] > 80 * 2**20
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert summary["frames_lost"] == 0
    assert summary["restarts"] == 0


@pytest.mark.serial
def test_b39_a_process_that_is_killed_for_its_memory_is_told_so_and_replaced(tmp_path):
    memory = {
        line.split(":")[0]: int(line.split()[1]) / 2**10
        for line in Path("/proc/meminfo").read_text().splitlines()
    }  # [MiB]
    total = memory["MemTotal"]
    if memory["MemAvailable"] < 8000:
        pytest.skip(f"wanted 8000 MiB that are free, got {memory['MemAvailable']:.0f}")
    threshold = (total - memory["MemAvailable"] + 2000) / total
    use = "tests.support.plugins.greedy_stage:Greedy"
    greedy = f'{{use: "{use}", most_mb: 6000, mark: {tmp_path / "mark"}}}'
    text = CONFIG.format(last=40, particles=400, more=f"\n    - {greedy}")
    summary, events = run(
        tmp_path,
        text,
        "source.producer.pace_s=0.1",
        "transforms.timeout_s=300",
        RAY_memory_usage_threshold=f"{threshold:.4f}",
        RAY_memory_monitor_refresh_ms="100",
    )
    whys = [e["why"] for e in events if e["event"].endswith("/lost") and "why" in e]
    assert any("memory" in why for why in whys), whys
    assert summary["status"] == "ended", summary["reason"]
    assert summary["restarts"] >= 1
    assert summary["ledger_closed"], summary["ledger"]["open"]
