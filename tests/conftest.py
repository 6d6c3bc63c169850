"""What tests of whole runs share: one Ray for the session, and a small real workflow."""

from __future__ import annotations

import gc
import json
import os
import tarfile
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import HealthCheck, settings

from workflow.aggregation import sharded
from workflow.config.loader import Config, read_config
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.plan import plan
from workflow.driver.run import Run
from workflow.state.journal import read_journal

# Property tests must not depend on the speed or the load of the machine.
settings.register_profile("billow", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("billow")

# Ray runs its workers at niceness 15. A test in another process would starve them of CPU time.
os.environ.setdefault("RAY_worker_niceness", "0")
# Idle OpenMP and OpenBLAS threads spin by default, which takes CPU time from other tests.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")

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
held_out: {every: 5, evaluate_every: 10}
replay: {now: 4, reservoir: 20, rows: 4, batches_per_sample: 2}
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
reducer: {rule: mean, quorum: 0.5, deadline_s: 60}
"""


def with_numpy_learner(text: str) -> str:
    """Replace the network in a config by a learner that starts without importing PyTorch."""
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


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: run by `make test-slow` instead of `make test`")
    config.addinivalue_line(
        "markers", "serial: measures time or memory; run alone by `make test-slow`"
    )


def pytest_collection_finish() -> None:
    gc.freeze()  # later garbage collections need not scan PyTorch and the other imported modules


@pytest.fixture(scope="session")
def ray_session() -> Iterator[None]:
    """Ray, started once; runs join it."""
    import ray

    from workflow.runtime.ray_executor import start_ray

    start_ray(None, 256)
    yield
    ray.shutdown()


@pytest.fixture(scope="session")
def picongpu(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with real PIConGPU output, unpacked; to be read only."""
    folder = tmp_path_factory.mktemp("picongpu")
    for archive in sorted((Path(__file__).parent / "data").glob("*.tar.xz")):
        with tarfile.open(archive) as tar:
            tar.extractall(folder, filter="data")
    return folder


@pytest.fixture
def small_yaml() -> str:
    """The config of the small workflow."""
    return SMALL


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


def run_in(
    place: Path,
    *overrides: str,
    inline: bool,
    text: str = SMALL,
    name: str = "run",
    on_turn: Callable[[Run], None] = lambda run: None,
) -> Finished:
    """Run the small workflow to its end, in a folder of that name."""
    built = plan(small_config(place, *overrides, text=text))
    folder = make_run_folder(place / name, "small")
    describe_run(folder, built, inline=inline, command=["test"])
    run = Run(built, folder, inline=inline, on_turn=lambda: on_turn(run))
    with pytest.MonkeyPatch.context() as patch:
        if inline:  # an inline reducer cannot freeze, but on a busy machine it can appear late
            patch.setattr(sharded, "LEAST_S", sharded.FIRST_S)
        return Finished(folder, run.go(), run)


@pytest.fixture
def run_small(tmp_path: Path) -> Any:
    """Run the small workflow to its end: run_small("key=value", ..., inline=True).

    `on_turn(run)` is called in every turn of its loop.
    """
    return partial(run_in, tmp_path)


@pytest.fixture
def run_light(tmp_path: Path) -> Callable[..., Finished]:
    """Like `run_small`, with the NumPy learner. For tests in which the network plays no part."""

    def run(*overrides: str, text: str = SMALL, **options: Any) -> Finished:
        return run_in(tmp_path, *overrides, text=with_numpy_learner(text), **options)

    return run


@pytest.fixture(scope="session")
def reference_run(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Finished]:
    """Return an inline run to compare with: `reference_run("key=value", ..., light=False)`.

    Tests that pass the same arguments share one run. Do not modify its folder, and call this
    before patching anything. `light` selects the learner of `run_light`.
    """

    @cache
    def run(*overrides: str, light: bool = False) -> Finished:
        text = with_numpy_learner(SMALL) if light else SMALL
        finished = run_in(tmp_path_factory.mktemp("reference"), *overrides, inline=True, text=text)
        assert finished.summary["status"] != "failed", finished.explain()
        return finished

    return run
