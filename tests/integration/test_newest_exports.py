"""The exports on PyPI's newest PyTorch. That is a CUDA build, so NVIDIA's libraries are mocked."""

import os
import platform
import shutil
import subprocess
import sys

import pytest

from tests.support import cuda

UV = shutil.which("uv") or shutil.which("uv", path=cuda.ROOT / "build/python/bin")
TESTS = (
    "tests/contracts/test_every_entry.py",
    "tests/unit/learners/deploy/test_scatter.py",
)


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not UV or platform.machine() != "x86_64", reason="needs uv, on x86-64")
def test_every_entry_agrees_on_the_newest_pytorch(tmp_path):
    packages = tmp_path / "packages"
    install = [UV, "pip", "install", "--no-deps", "--no-cache", "--python", sys.executable]
    subprocess.run([*install, "--target", packages, "torch>=2.16", *cuda.HEADERS], check=True)
    cuda.build(tmp_path, packages)
    variables = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    variables |= dict.fromkeys(("LD_LIBRARY_PATH", "MOCK_DIR"), str(tmp_path))
    variables |= {"PYTHONPATH": str(packages), "CUDA_VISIBLE_DEVICES": ""}
    program = (
        f"import sys, pytest, torch; assert torch.version.cuda; sys.exit(pytest.main({[*TESTS]}))"
    )
    done = subprocess.run([sys.executable, "-c", program], env=variables, cwd=cuda.ROOT)
    shutil.rmtree(packages)  # 1 GB
    assert done.returncode == 0
