"""What tests of whole runs share: one Ray for the session, and a small real workflow."""

from __future__ import annotations

import gc
import os
import tarfile
from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

import benchmarks  # noqa: F401  # lets child processes import its plug-ins
from tests.support.runs import SMALL, Finished, run_in, small_config, with_numpy_learner
from workflow.driver.planning import recipe
from workflow.streams.sst.generations import Generation

pytest_plugins = [f"tests.support.{name}" for name in ("failures", "forks", "schedule")]

# Property tests must not depend on the speed or the load of the machine.
settings.register_profile("billow", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("billow")

# A stray call of Ray's API would start a stock head, which makes outside requests.
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"
# Ray runs its workers at niceness 15. A test in another process would starve them of CPU time.
os.environ.setdefault("RAY_worker_niceness", "0")
# Idle OpenMP and OpenBLAS threads spin by default, which takes CPU time from other tests.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
# The Python objects of configs are saved there, and not in the home folder.
os.environ["XDG_DATA_HOME"] = str(Path(__file__).parents[1] / "build" / "data")
# `learners.threads: auto` decides the rounding, which must not depend on the tests beside a run.
recipe.busy_cores = lambda: 0


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "serial: a medium, slow or release test that runs alone")
    config.addinivalue_line("markers", "no_forks: needs new interpreters, even with --forks")
    config.addinivalue_line("markers", "torchscript: needs PyTorch 2.15; see the Makefile")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("torchscript") and not version("torch").startswith("2.15."):
        pytest.skip("needs PyTorch 2.15, the last with TorchScript")


def pytest_unconfigure() -> None:
    gc.unfreeze()  # or Triton lists its objects as leaks


def pytest_collection_finish() -> None:
    gc.freeze()  # later garbage collections need not scan PyTorch and the other imported modules


@pytest.fixture(autouse=True)
def newer_generation() -> None:
    """After a test with an older writer, the next reader would start two helpers."""
    Generation._last_was_older = False


@pytest.fixture(scope="session")
def ray_session(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Ray, started once with the fork servers of `billow run`; runs join it."""
    import ray

    from workflow.runtime.ray_private import fork_server
    from workflow.runtime.ray_start import start_ray

    optimizer = "learners.optimizer={use: 'torch.optim:Adam'}"  # preloads all of PyTorch
    config = small_config(tmp_path_factory.mktemp("ray_session"), optimizer)
    with fork_server.for_learners(config), fork_server.for_readers(config):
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
