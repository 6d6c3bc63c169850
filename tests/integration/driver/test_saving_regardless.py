"""Good weights are saved despite an absent run folder, a second Ctrl-C or a long solver step."""

import os
import signal
import threading
import time
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pytest

import billow
from learners.learner import TorchLearner
from workflow.data.arrays.digests import digest_of_weights
from workflow.driver.checkpoints import storage
from workflow.errors import RunFailed
from workflow.state.checkpoint import list_checkpoints, read_checkpoint
from workflow.system.process import signals


def before_step(monkeypatch, step, action):
    backward, due = TorchLearner._backward, [action]

    def acting(learner, batch, out):
        if batch.step == step and due:
            due.pop()()
        return backward(learner, batch, out)

    monkeypatch.setattr(TorchLearner, "_backward", acting)


@pytest.mark.medium
def test_the_end_of_a_run_waits_for_its_folder(wave_config, undisturbed, tmp_path, monkeypatch):
    folder, away = tmp_path / "run", tmp_path / "away"
    asked = []

    def sleep(seconds):
        asked.append(folder.exists())
        if len(asked) == 3:
            away.rename(folder)

    monkeypatch.setattr(storage, "time", SimpleNamespace(monotonic=time.monotonic, sleep=sleep))
    before_step(monkeypatch, 2, lambda: folder.rename(away))
    summary = billow.run(
        wave_config, "learners.checkpoint_every=3", out=folder, inline=True
    ).summary
    assert asked[:3] == [False] * 3  # nothing has created another folder meanwhile
    assert summary["checkpoint"]["step"] == 12
    state = read_checkpoint(list_checkpoints(folder)[0])[0]
    assert digest_of_weights(state) == undisturbed["weights_digest"]


def test_a_run_that_cannot_write_stops_and_leaves_its_weights_elsewhere(
    wave_config, tmp_path, monkeypatch
):
    monkeypatch.setattr(storage, "PATIENCE_S", 0.0)
    monkeypatch.setenv("HOME", str(tmp_path))
    before_step(monkeypatch, 1, (tmp_path / "run" / "checkpoints").touch)
    endless = "limits.max_steps=null", "limits.steps_after_end=1000000"
    with pytest.raises(RunFailed, match="has not been able to write a checkpoint"):
        billow.run(
            wave_config, *endless, "learners.checkpoint_every=3", out=tmp_path / "run", inline=True
        )
    (saved,) = tmp_path.glob("billow-weights-*/step-*")
    assert (
        read_checkpoint(saved)[2]["step"]
        == billow.load_run(tmp_path / "run").summary["training_steps"]
    )


@pytest.mark.medium
def test_a_second_ctrl_c_saves_the_weights_and_the_run_resumes(
    wave_config, undisturbed, tmp_path, monkeypatch
):
    def press_twice():
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(signals, "REPEAT_S", -1.0)
    before_step(monkeypatch, 5, press_twice)
    with pytest.raises(KeyboardInterrupt):
        billow.run(wave_config, out=tmp_path / "run", inline=True)
    assert [path.name for path in list_checkpoints(tmp_path / "run")] == ["step-000005"]
    resumed = billow.resume(tmp_path / "run", inline=True).summary
    assert resumed["weights_digest"] == undisturbed["weights_digest"]


def waves():
    for step in range(60):
        if step == 40 and os.environ.get("LONG_STEP"):
            threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
            time.sleep(600)
        yield {"u": np.sin(np.arange(32) / 5 + step / 10)}


@pytest.mark.medium
def test_ctrl_c_interrupts_an_inline_solver_and_the_run_resumes(wave_config, tmp_path, monkeypatch):
    config = wave_config | {"source": {"producer": {"use": f"{__name__}:waves"}}, "limits": {}}
    whole = billow.run(config, out=tmp_path / "whole", inline=True).summary
    monkeypatch.setenv("LONG_STEP", "1")
    with suppress(KeyboardInterrupt):
        billow.run(config, out=tmp_path / "run", inline=True)
    stopped = billow.load_run(tmp_path / "run").summary
    assert 0 < stopped["checkpoint"]["step"] == stopped["training_steps"] < whole["training_steps"]
    monkeypatch.delenv("LONG_STEP")
    resumed = billow.resume(tmp_path / "run", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
