"""Runs and their models on PyTorch's CUDA build; see `tests.support.cuda`. No GPU takes part."""

import json
import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

import billow
from tests.support import cuda
from workflow.state.journal import read_journal

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the mock is built for x86-64"),
]

MINE = """
import numpy as np
import torch

def simulate(seed):
    u = np.random.default_rng(seed).normal(300, 5, size=(8, 12))
    for step in range(16):
        yield {"u": np.roll(u, step, 1) * (1 + step / 100), "speed": 0.5}

class Network(torch.nn.Sequential):
    def __init__(self):
        nn = torch.nn
        # The gradient of a bias before a batch norm is only rounding, which Adam amplifies.
        first = nn.Conv2d(2, 4, 3, padding=1, bias=False)
        super().__init__(first, nn.BatchNorm2d(4), nn.Conv2d(4, 1, 1))

    def forward(self, x):
        with open("devices", "a") as file:
            print(x.device.type, file=file)
        return super().forward(x)

class Wide(torch.nn.Sequential):
    def __init__(self):
        nn = torch.nn
        first, last = nn.Conv2d(2, 1100, 1), nn.Conv2d(1100, 1, 1)
        super().__init__(first, nn.BatchNorm2d(1100), nn.Conv2d(1100, 1100, 1), nn.Tanh(), last)

class Pointwise(torch.nn.PReLU):
    def forward(self, x):
        return self.weight * x[:, :1] + torch.ones(x.shape[-1], device=x.device)

def on_cpu(model, samples, step):
    return {"on_cpu": float(model(torch.tensor(samples["input"])).is_cpu)}
"""
CONFIG = """
source: {producer: {use: "mine:simulate"}}
transforms:
  count: 1
  chain:
    - {use: "transforms.fields:NextStep", records: [u]}
    - {use: "transforms.fields:Parameters", append_to: input}
replay: {batch_size: 2}
limits: {steps_after_end: 2}
learners:
  ema: 0.9
  model: {use: "learners.supervised:Supervised", network: {use: "mine:Network"}}
  optimizer: {use: "learners.optimizers:Adam", lr: 0.01, clip_norm: 1}
"""
DEVICES = """
torch.manual_seed(101)
on_cpu = billow.load_model("first.safetensors", trust="mine", device="cpu")
assert torch.cuda.initial_seed() == 101
steps = [model.rollout(x[:, :1], 2, parameters={"speed": 0.5}) for x in (start, start.cuda())]
assert steps[1].is_cuda and steps[0].allclose(steps[1].cpu())
assert next(model.network.parameters()).is_cuda and next(on_cpu.network.parameters()).is_cpu
for function in (model, model.module(), on_cpu):
    for x in (start, start.cuda()):
        assert function(x).device == x.device
        torch.testing.assert_close(function(x).cpu(), on_cpu(start))
"""
KILL = "faults=[{actor: learner-1, at_step: 5}]"
RECOMMENDED = "reducer={rule: mixed_trimmed_mean, max_byzantine: 1, momentum: 0.8}"
SOAP = "learners.optimizer={use: 'learners.optimizers:Soap', lr: 0.001}"


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    return cuda.environment(tmp_path_factory.mktemp("cuda"))


@pytest.fixture
def python(machine, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("mine.py").write_text(MINE)
    Path("my.yaml").write_text(CONFIG)

    def run(*words, code=0, **variables):
        done = subprocess.run(
            [sys.executable, *words], capture_output=True, env=machine | variables
        )
        said = (done.stdout + done.stderr).decode()
        assert done.returncode == code, said
        return " ".join(said.split())

    yield run
    sys.modules.pop("mine", None)


@pytest.fixture
def command(python):
    return lambda *words, **options: python("-m", "billow", *words, **options)


def events(name, folder="run"):
    return [event for event in read_journal(Path(folder)) if event["event"] == name]


def summary_like_the_cpus(*overrides, folder="run"):
    summary = json.loads(Path(folder, "summary.json").read_text())
    expected = billow.run("my.yaml", *overrides, out="cpu", inline=True).summary
    assert summary["loss_last"] == pytest.approx(expected["loss_last"], rel=1e-3)
    assert (summary["weights_agree"], summary["steps_lost"], summary["suspects"]) == (True, 0, {})
    return summary


def test_one_gpu_trains_without_nccl_and_then_serves_the_model(python, command):
    run, one = "runs/first", {"CUDA_VISIBLE_DEVICES": "2", "MOCK_NCCL": "broken"}
    callback = "callbacks=[{use: 'mine:on_cpu'}]"
    command("run", "my.yaml", "limits.max_steps=6", callback, "--out", run, **one)
    command("run", "--resume", run, "limits.max_steps=null", "--inline", **one)
    assert summary_like_the_cpus(folder=run)["warnings"] == []
    assert [event["learners"] for event in events("reduce/group", run)] == [["learner-0"]] * 2
    assert events("callback/numbers", run)[-1]["terms"] == {"on_cpu": 1}
    assert events("learner/gpu", run)[0]["memory_bytes"] > 0

    command("export", run, "--out", "first.safetensors", "--allow-failing", **one)
    for words in (["evaluate", run], ["infer", run, "--out", "p.bp5"]):
        Path("devices").unlink()
        command(*words, "--on", "my.yaml", **one)
        devices = Path("devices").read_text().split()
        assert devices.count("cuda") > 1 >= devices.count("cpu")  # that is the self-check

    section = (cuda.ROOT / "docs/deployment.md").read_text().partition("## The model in your")[2]
    python("-c", re.search(r"```python\n(.*?)```", section, re.S)[1] + DEVICES, **one)


@pytest.mark.torchscript
def test_torchscript_has_no_device_of_its_own(python, command):
    billow.run("my.yaml", "learners.model.network.use=mine:Pointwise", out="run", inline=True)
    command("export", "run", "--format", "torchscript", "--out", "m.pt", "--allow-failing")
    call = "torch.jit.load('m.pt', 'cuda')(torch.zeros(1, 2, 8, 12, device='cuda'))"
    # TorchScript bypasses `on_host`, so this shows only PyTorch's own checks of the devices.
    python("-c", f"import torch; assert {call}.is_cuda", PYTHONPATH=str(cuda.PACKAGES))


def test_four_gpus_abort_nccl_and_go_on_after_a_learner_is_killed(command):
    said = command("run", "my.yaml", "learners.count=4", KILL, "--plain", "--out", "run")
    summary, groups = summary_like_the_cpus("learners.count=4"), events("reduce/group")
    assert (summary["restarts"], {group["scheme"] for group in groups}) == (1, {"nccl"})
    assert [len({*group["devices"]}) for group in groups[:2]] == [4, 3]
    assert f"on {', '.join(summary['devices'])}; scheme nccl" in said


def test_the_recommended_rule_trains_over_nccl_and_survives_a_kill(command):
    wide = "learners.model.network={use: 'mine:Wide'}"  # in several buckets
    attack = "learners.attacks={2: {use: 'learners.attacks:SignFlip', scale: 10}}"
    robust = "learners.count=4", RECOMMENDED, SOAP, wide, "limits.max_steps=8"
    command("run", "my.yaml", *robust, attack, "--out", "run")
    summary = json.loads(Path("run/summary.json").read_text())
    expected = billow.run("my.yaml", *robust, attack, out="cpu", inline=True).summary
    assert summary["loss_last"] == pytest.approx(expected["loss_last"], rel=1e-3)
    assert [(group["scheme"], group["plan"]) for group in events("reduce/group")] == [
        ("nccl", "direct")
    ]

    command("run", "my.yaml", *robust, KILL, "--out", "killed")
    summary = json.loads(Path("killed/summary.json").read_text())
    assert (summary["scheme"], summary["restarts"], summary["suspects"]) == ("nccl", 1, {})
    assert (summary["training_steps"], summary["weights_agree"]) == (8, True)


def test_a_start_that_hangs_leads_to_gloo_at_its_second_failure(command):
    short = "reducer.timeout_s=4", "learners.timeout_s=6"
    said = command("run", "my.yaml", *short, "--out", "run", MOCK_NCCL="hangs")
    assert said.index("NCCL did not connect") < said.index("Using Gloo")
    summary = summary_like_the_cpus()
    assert (summary["scheme"], summary["restarts"]) == ("gloo_collective", 0)
    assert len(events("reduce/rolled_back")) == 2


def test_nccl_that_starts_only_once_is_found_by_the_doctor_and_gets_new_processes(command):
    said = command("doctor", code=3, MOCK_NCCL="once", CUDA_VISIBLE_DEVICES="1,2")
    assert re.search("after an abort: .*unhandled system error", said), said
    said = command("run", "my.yaml", "learners.count=3", KILL, "--out", "run", MOCK_NCCL="once")
    assert "Starting all learners in new processes" in said
    assert summary_like_the_cpus("learners.count=3")["scheme"] == "nccl"
