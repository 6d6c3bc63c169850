"""Billow's GPU code, on a stand-in device that enforces CUDA's rules. No real GPU takes part."""

import json
import os
import re
import subprocess
import sys

import pytest

import billow
from tests.support import gpu
from tests.support.bad_hardware import waves_config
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


def groups(folder):
    return [event for event in read_journal(folder) if event["event"] == "reduce/group"]


def test_the_cases_that_need_a_gpu():
    files = sorted((gpu.HERE.parents[1] / "integration/gpu").glob("*cases.py"))
    said = python("-m", "pytest", "-p", "no:cacheprovider", *files, env=gpu.with_stand_in())
    assert " passed" in said
    assert "skipped" not in said


def test_learners_use_nccl_across_a_failure_or_else_gloo(command, tmp_path):
    run = ("run", "small.yaml", "limits.max_steps=30", "--plain", "--out")
    fault = "faults=[{actor: learner-1, at_step: 10}]"
    said = command(*run, "nccl", fault)
    summary = billow.load_run(tmp_path / "nccl").summary
    assert (summary["restarts"], summary["weights_agree"]) == (1, True)
    assert {event["scheme"] for event in groups(tmp_path / "nccl")} == {summary["scheme"], "nccl"}
    assert all(len({*e["devices"]}) == len(e["learners"]) for e in groups(tmp_path / "nccl"))
    assert f"on {', '.join(summary['devices'])}; scheme nccl" in said

    spare = "learners.count=3", "replay.micro_batches=2"  # one survivor would need no NCCL
    said = command(*run, "renewed", fault, *spare, STAND_IN_NCCL="once")
    assert "unhandled system error). Starting all learners in new processes" in said
    renewed = billow.load_run(tmp_path / "renewed").summary
    assert (renewed["scheme"], renewed["steps_lost"], renewed["suspects"]) == ("nccl", 0, {})
    assert renewed["weights_digest"] == summary["weights_digest"]

    gpus = {"STAND_IN_NCCL": "between_nodes", "CUDA_VISIBLE_DEVICES": "1,2"}
    said = command(*run, "gloo", **gpus)
    assert "NCCL cannot connect" in said
    assert "unhandled system error" in groups(tmp_path / "gloo")[0]["rejected"]["nccl"]
    fallen_back = billow.load_run(tmp_path / "gloo").summary
    assert (fallen_back["scheme"], fallen_back["learners_alive"]) == ("gloo_collective", 2)
    assert fallen_back["weights_digest"] == summary["weights_digest"]


def test_one_gpu_gets_one_learner_that_needs_no_nccl(command, tmp_path):
    config = waves_config(tmp_path)
    del config["replay"]["micro_batches"]
    expected = billow.run(config, out=tmp_path / "two", inline=True).summary
    (tmp_path / "waves.yaml").write_text(json.dumps(config))
    machine = {"CUDA_VISIBLE_DEVICES": "2", "STAND_IN_NCCL": "broken"}
    command("run", "waves.yaml", "limits.max_steps=6", "--out", "one", **machine)
    command("run", "--resume", "one", "limits.max_steps=12", "--inline", **machine)
    summary = billow.load_run(tmp_path / "one").summary
    assert [event["learners"] for event in groups(tmp_path / "one")] == [["learner-0"]] * 2
    assert (summary["restarts"], summary["warnings"]) == (0, expected["warnings"])
    assert summary["weights_digest"] == expected["weights_digest"]


def test_the_doctor_takes_a_step_of_the_model_on_each_gpu(command, tmp_path):
    config = waves_config(tmp_path)
    config["learners"]["model"]["network"]["gpu"] = "2"
    (tmp_path / "waves.yaml").write_text(json.dumps(config))
    said = command("doctor", "waves.yaml", code=3, CUDA_VISIBLE_DEVICES="1,2")
    assert re.search(r"model: GPU 1 .*?: gradient, step and validation with a batch of 2", said)
    assert re.search(r"model: GPU 2 .*?: The dry run failed in the gradient: .*ECC error", said)


def test_a_gpu_that_pytorch_cannot_use_ends_the_run(command):
    hidden = {"usable": False, "code": 3, "CUDA_VISIBLE_DEVICES": "2"}
    said = command("run", "small.yaml", "learners.count=1", "--plain", **hidden)
    assert "holds GPU 2, but PyTorch" in said
    assert "is built for the CPU only" in said
