"""Kernels are compiled anew when anything changes that is compiled into them, and only then."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import producers
from producers import kernel_cache

pytestmark = pytest.mark.no_forks

PACKAGE = Path(producers.__file__).parent


@pytest.fixture
def package(tmp_path):
    return shutil.copytree(
        PACKAGE, tmp_path / "producers", ignore=shutil.ignore_patterns("__pycache__")
    )


@pytest.mark.parametrize(
    "file",
    [
        "stuart.py",
        "farfield/bins.py",
        "farfield/kernels.py",
        "solver/kernels.py",
        "solver/layout.py",
        "solver/push.py",
        "solver/splines.py",
        "solver/unrolled.py",
        "solver/vectors.py",
    ],
)
def test_a_change_of_what_kernels_call_has_a_folder_of_its_own(package, file):
    before = producers.kernels_folder(package)
    (package / "khi.py").write_text("# not compiled")
    assert producers.kernels_folder(package) == before
    (package / file).write_text((package / file).read_text() + "\n")
    assert producers.kernels_folder(package) != before


def test_only_our_kernels_use_that_folder(tmp_path):
    code = """
import os, numba
from producers.solver.fields import __dict__ as names
print(next(kernel.stats.cache_path for kernel in names.values() if hasattr(kernel, "stats")))
assert numba.config.CACHE_DIR == os.environ["NUMBA_CACHE_DIR"]
"""
    own = producers.kernels_folder(PACKAGE)
    for given, wanted in (("", own), (str(tmp_path), tmp_path / own.name)):
        environment = os.environ | {"NUMBA_CACHE_DIR": given, "PYTHONPATH": str(PACKAGE.parent)}
        found = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
        assert Path(found.strip()).parent == wanted


def test_a_part_that_another_process_compiles_is_left_until_last(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_cache, "own_folder", lambda: tmp_path)
    order = []

    def first():
        order.append("first")

    def second():
        order.append("second")
        other.close()

    with (tmp_path / "first.lock").open("a") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        kernel_cache.compile_once([first, second])
    assert order == ["second", "first"]


@pytest.mark.medium
def test_kernels_run_although_their_cache_cannot_be_written(tmp_path):
    code = """
import resource, signal
import numpy as np
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))  # as on a full disk, files stay empty

import learners.reducers.kernels
from producers.solver.fields import half_step_b
from workflow.data.arrays.kernels import standardise

half_step_b(np.zeros((6, 1, 4, 4), np.float32), np.float32(0.1), 0)
out = np.empty((1, 2), np.float32)
standardise(np.array([[3.0, 5.0]]), np.ones(1), np.full(1, 2.0), 0, out)
print(out.tolist())
"""
    environment = os.environ | {"NUMBA_CACHE_DIR": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}
    printed = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
    assert printed.strip() == "[[1.0, 2.0]]"
    assert not [*tmp_path.rglob("*.nbc")]
