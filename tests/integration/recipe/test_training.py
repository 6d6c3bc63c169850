"""The config of `init` cools down, bounds its steps, repeats after a resume, and is exported."""

import os
import subprocess
import sys

import numpy as np
import psutil
import pytest
import yaml

import billow
from tests.unit.suggestion.test_domain import generate
from tests.unit.suggestion.test_reach import moving
from workflow.commands.cli.app import main
from workflow.config.loader import load_config
from workflow.driver.planning import recipe
from workflow.driver.planning.load import busy_cores
from workflow.driver.planning.recipe import with_threads
from workflow.state.journal import read_journal
from workflow.system.process import control_groups

SHORT = (
    "limits.steps_before_end=6",
    "limits.steps_after_end=10",
    "learners.model.network.width=2",
    "learners.model.free_rollout=30",
)


def config_of(folder, outputs=40, grid=(32,)):
    fields = moving(grid, 2, *[1.5] * len(grid))[:1]
    fields = np.concatenate([np.roll(fields, t, -1) for t in range(outputs)])
    return generate(folder, fields[:, 0], ",".join(["time", *"zyx"[3 - len(grid) :]]))[0]


def rates(run):
    events = read_journal(run.folder)
    return {event["step"]: event["value"] for event in events if event["event"] == "learner/lr"}


def weights(run):
    return billow.load_model(run).rollout(np.sin(np.arange(32, dtype="f4"))[None, None], 3)


@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.medium
def test_the_rate_falls_to_zero_after_the_end_and_a_resume_repeats_it(tmp_path, inline):
    config, settings = config_of(tmp_path), (*SHORT, "learners.count=2", "learners.threads=1")
    whole = billow.run(config, *settings, out="whole", inline=inline)
    steps = whole.summary["training_steps"]
    assert 14 <= steps <= 16
    expected = {n: 0.03 / np.sqrt(1 + n / 100) * min(1, (steps - n) / 10) for n in range(steps)}
    assert rates(whole) == pytest.approx(expected)

    billow.run(config, *settings, "limits.max_steps=11", out="parts", inline=inline)
    resumed = billow.resume("parts", "limits.max_steps=null", inline=inline)
    np.testing.assert_array_equal(weights(resumed), weights(whole))


@pytest.mark.medium
def test_a_cooled_step_is_that_of_a_lower_rate(tmp_path):
    config = config_of(tmp_path)
    config["learners"] |= {"optimizer": {"use": "torch.optim:SGD", "lr": 0.1}, "schedule": None}
    cooled = billow.run(config, *SHORT, out="cooled", inline=True)
    config["learners"]["cooldown"] = False
    config["learners"]["schedule"] = {
        "use": "torch.optim.lr_scheduler:LambdaLR",
        "lr_lambda": {"use": f"{__name__}:factor", "steps": cooled.summary["training_steps"]},
    }
    scheduled = billow.run(config, *SHORT, out="scheduled", inline=True)
    np.testing.assert_allclose(weights(cooled), weights(scheduled), atol=1e-5)


def factor(step, steps):
    return min(1, (steps - step) / 10)


@pytest.mark.medium
def test_more_data_takes_no_more_steps_and_less_data_fewer(tmp_path):
    settings = (*SHORT, "limits.steps_before_end=30", "replay.batches_per_sample=1")
    steps = [
        billow.run(config_of(tmp_path, n), *settings, out=f"run{n}", inline=True).summary
        for n in (20, 60, 120)
    ]
    few, many, most = (summary["training_steps"] - 10 for summary in steps)
    assert few < 20 < many <= most <= 30


@pytest.mark.parametrize(
    ("change", "threads"),
    [
        ("seed=1", 4),
        ("learners.count=3", 2),
        ("learners.count=8", 1),
        ("learners.threads=6", 6),
        ("source.follow=true", 1),
        ("source.contact=live.sst", 1),
        ("cluster.address=127.0.0.1:6379", 1),
    ],
)
def test_cores_are_taken_only_if_no_simulation_can_need_them(
    tmp_path, monkeypatch, change, threads
):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(6))
    assert with_threads(load_config(config_of(tmp_path), change)).learners.threads == threads


@pytest.mark.parametrize(
    ("quota", "threads"), [(None, 4), (50_000, 1), (100_000, 1), (250_000, 2), (900_000, 4)]
)
def test_the_quota_of_a_container_limits_the_threads(tmp_path, monkeypatch, quota, threads):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(6))
    monkeypatch.setattr(recipe, "busy_cores", lambda: 0)
    monkeypatch.setattr(control_groups, "CGROUPS", tmp_path)
    (tmp_path / "cpu.max").write_text(f"{quota or 'max'} 100000\n")
    for name in ("cpu", "cpu,cpuacct"):  # for a kernel with version 1
        (tmp_path / name).mkdir()
        (tmp_path / name / "cpu.cfs_quota_us").write_text(f"{quota or -1}\n")
        (tmp_path / name / "cpu.cfs_period_us").write_text("100000\n")
    assert with_threads(load_config(config_of(tmp_path))).learners.threads == threads


@pytest.mark.parametrize(("busy", "threads"), [(1, 4), (3, 3), (6, 1)])
def test_busy_cores_are_left_alone(tmp_path, monkeypatch, busy, threads):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(6))
    monkeypatch.setattr(recipe, "busy_cores", lambda: busy)
    assert with_threads(load_config(config_of(tmp_path))).learners.threads == threads


@pytest.mark.medium
@pytest.mark.serial
def test_a_core_is_busy_if_another_program_uses_it(monkeypatch):
    spinning = [sys.executable, "-c", "print(flush=True)\nwhile True: pass"]
    with subprocess.Popen(spinning, stdout=subprocess.PIPE) as child:
        try:
            core = max(os.sched_getaffinity(0))
            os.sched_setaffinity(child.pid, {core})
            monkeypatch.setattr(os, "sched_getaffinity", lambda _: {core})
            child.stdout.readline()
            assert min(busy_cores() for _ in range(3)) == 0
            monkeypatch.setattr(psutil.Process, "children", lambda *_, **__: [])
            assert max(busy_cores() for _ in range(3)) == 1
        finally:
            child.kill()


def test_a_run_keeps_its_threads_on_another_machine(tmp_path, monkeypatch):
    (tmp_path / "c.yaml").write_text(yaml.safe_dump(config_of(tmp_path)))
    for cores, steps in ((1, 2), (2, 4)):
        monkeypatch.setattr(os, "sched_getaffinity", lambda _, cores=cores: set(range(cores)))
        limit = f"limits.max_steps={steps}"
        assert main(["run", "c.yaml", *SHORT, limit, "--out", "run", "--inline", "--continue"]) == 0
        saved = yaml.safe_load((tmp_path / "run/config.yaml").read_text())
        assert (saved["learners"]["threads"], saved["limits"]["max_steps"]) == (1, steps)


def test_a_cooldown_that_could_not_act_is_refused(tmp_path):
    settings = "learners.ema=null", "reducer.sends=weights", "reducer.count=1"
    with pytest.raises(billow.ConfigError, match=r"learners\.cooldown"):
        billow.run(config_of(tmp_path), *settings, out="run", inline=True)


@pytest.mark.slow
@pytest.mark.parametrize("grid", [(32,), (9, 12), (8, 9, 10)])
def test_every_export_predicts_as_the_run_does(tmp_path, grid):
    run = billow.run(config_of(tmp_path, grid=grid), *SHORT, out="run", inline=True)
    state = moving(grid, 2, *[0] * len(grid))[:2].astype("f4")
    expected = billow.load_model(run)(state)
    assert np.abs(expected - state).max() > 1e-3 * state.std()
    for file in ("m.onnx", "m.pt2", "m.safetensors"):
        billow.export(run, file, allow_failing=True)
        np.testing.assert_allclose(predicted_by(file, state), expected, atol=1e-4 * state.std())


def predicted_by(file, state):
    if file.endswith(".onnx"):
        import onnxruntime

        return onnxruntime.InferenceSession(file).run(None, {"input": state})[0]
    if file.endswith(".pt2"):
        import torch

        return torch.export.load(file).module()(torch.from_numpy(state)).detach().numpy()
    return billow.load_model(file)(state)
