"""Billow on PyPI's newest PyTorch. That is a CUDA build, so NVIDIA's libraries are mocked."""

import os
import platform
import shutil
import subprocess
import sys

import pytest

from tests.support import cuda

UV = shutil.which("uv") or shutil.which("uv", path=cuda.ROOT / "build/python/bin")
EXPORT_TESTS = (
    "tests/contracts/test_every_entry.py",
    "tests/unit/learners/deploy/test_scatter.py",
)
ROBUST_TEST = (
    "tests/integration/cuda/test_cuda_build.py"
    "::test_the_recommended_rule_trains_over_nccl_and_survives_a_kill"
)
VARIABLES = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not UV or platform.machine() != "x86_64", reason="needs uv, on x86-64"),
]


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("newest") / "packages"
    install = [UV, "pip", "install", "--no-deps", "--no-cache", "--python", sys.executable]
    wheels = "torch>=2.16", "nvidia-nccl-cu13", *cuda.HEADERS  # it would load our older NCCL
    subprocess.run([*install, "--target", folder, *wheels], check=True)
    yield folder
    shutil.rmtree(folder)  # 1 GB


def test_every_export_agrees(tmp_path, packages):
    cuda.build(tmp_path, packages)
    variables = VARIABLES | dict.fromkeys(("LD_LIBRARY_PATH", "MOCK_DIR"), str(tmp_path))
    variables |= {"PYTHONPATH": str(packages), "CUDA_VISIBLE_DEVICES": ""}
    program = "import sys, pytest, torch; assert torch.version.cuda; "
    program += f"sys.exit(pytest.main({[*EXPORT_TESTS]}))"
    done = subprocess.run([sys.executable, "-c", program], env=variables, cwd=cuda.ROOT)
    assert done.returncode == 0


def test_the_recommended_rule_trains_over_nccl(packages):
    variables = VARIABLES | {cuda.OTHER_PACKAGES: str(packages)}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-m", "release", ROBUST_TEST], env=variables, cwd=cuda.ROOT
    )
    assert done.returncode == 0
