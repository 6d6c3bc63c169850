"""Billow's GPU code, on a stand-in device that enforces CUDA's rules. No real GPU takes part."""

import json
import os
import re
import subprocess
import sys

import pytest
import torch

from tests.support import gpu
from tests.support.plugins.bad_hardware import waves_config
from tests.support.runs import SMALL
from workflow.state.journal import read_journal

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def python(*words, code=0, **options):
    done = subprocess.run([sys.executable, *map(str, words)], capture_output=True, **options)
    said = (done.stdout + done.stderr).decode()
    assert done.returncode == code, said
    return " ".join(said.split())


@pytest.fixture
def command(tmp_path):
    """Run `billow` on a machine on which Ray finds four GPUs."""
    (tmp_path / "small.yaml").write_text(SMALL)
    found = gpu.nvml(tmp_path)

    def run(*words, usable=True, code=0, **variables):
        environment = (gpu.with_stand_in() if usable else dict(os.environ)) | found | variables
        return python("-m", "billow", *words, code=code, env=environment, cwd=tmp_path)

    return run


def test_the_cases_that_need_a_gpu():
    files = sorted((gpu.HERE.parents[1] / "integration/gpu").glob("*cases.py"))
    said = python("-m", "pytest", "-p", "no:cacheprovider", *files, env=gpu.with_stand_in())
    assert " passed" in said
    assert "skipped" not in said


def test_the_doctor_takes_a_step_of_the_model_on_each_gpu(command, tmp_path):
    config = waves_config(tmp_path)
    config["learners"]["model"]["network"]["gpu"] = "2"
    (tmp_path / "waves.yaml").write_text(json.dumps(config))
    said = command("doctor", "waves.yaml", code=3, CUDA_VISIBLE_DEVICES="1,2")
    assert re.search(r"model: GPU 1 .*?: gradient, step and validation with a batch of 2", said)
    assert re.search(r"model: GPU 2 .*?: The dry run failed in the gradient: .*ECC error", said)


def test_the_doctor_and_the_run_try_the_exchange_of_a_robust_rule(command, tmp_path):
    config = waves_config(tmp_path) | {"reducer": {"rule": "median", "max_byzantine": 1}}
    config["learners"]["count"] = 3
    (tmp_path / "robust.yaml").write_text(json.dumps(config))
    three = {"CUDA_VISIBLE_DEVICES": "0,1,3"}
    said = command("doctor", "robust.yaml", **three)
    assert re.search(r"ok .*nccl between 3 GPUs on 1 node, for a robust rule after an abort", said)
    said = command("doctor", "robust.yaml", code=3, STAND_IN_NCCL="only sums", **three)
    assert re.search(r"nccl between 3 GPUs on 1 node, for a robust rule: .*network error", said)

    words = "run", "robust.yaml", "limits.max_steps=3", "--plain", "--out", "run"
    assert "Using Gloo" in command(*words, STAND_IN_NCCL="only sums", **three)
    groups = [e for e in read_journal(tmp_path / "run") if e["event"] == "reduce/group"]
    assert (groups[-1]["step"], groups[-1]["scheme"]) == (0, "gloo_collective")


def test_a_gpu_that_pytorch_cannot_use_ends_the_run(command):
    hidden = {"usable": False, "code": 3, "CUDA_VISIBLE_DEVICES": "2"}
    said = command("run", "small.yaml", "learners.count=1", "--plain", **hidden)
    assert "holds GPU 2, but PyTorch" in said
    assert ("cannot use it" if torch.version.cuda else "is built for the CPU only") in said
