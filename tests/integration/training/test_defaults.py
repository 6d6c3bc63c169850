"""The defaults that adapt to the machine change no result."""

import gc
from contextlib import suppress
from functools import partial

import pytest
import yaml

import billow
from workflow.config.loader import dump_config, load_config
from workflow.driver.checkpoints import checkpointer
from workflow.runtime.executor import InlineExecutor
from workflow.state.journal import read_journal
from workflow.training.replay import replay_shards
from workflow.training.replay.shard_work import Draw

LONG = (
    "limits={max_steps: 410, steps_after_end: 410}",
    "replay.micro_batches=1",
    "learners.count=1",
    "replay.batches_per_sample=20",
)


def values(run, name, key):
    return [event[key] for event in read_journal(run.folder) if event["event"] == name]


@pytest.mark.parametrize(
    ("setting", "gpus", "count"),
    [
        ("seed=1", 1, 1),
        ("cluster.gpus={learner: 1}", 1, 1),
        ("seed=1", 0, 2),
        ("seed=1", 4, 2),
        ("learners.count=2", 1, 2),
        ("reducer.rule=median", 1, 2),
        ("cluster.gpus={learner: 0}", 1, 2),
    ],
)
def test_only_the_default_count_follows_the_gpus_also_in_a_saved_config(
    wave_config, setting, gpus, count
):
    config = load_config(wave_config, setting)
    saved = load_config(yaml.safe_load(dump_config(config)))
    assert config.learners_on(gpus) == saved.learners_on(gpus) == count


def test_one_learner_reaches_the_weights_of_two(wave_config, undisturbed, tmp_path, monkeypatch):
    monkeypatch.setattr(InlineExecutor, "gpus", lambda self: 1)
    summary = billow.run(wave_config, out=tmp_path / "run", inline=True).summary
    assert (summary["learners_alive"], undisturbed["learners_alive"]) == (1, 2)
    assert summary["weights_digest"] == undisturbed["weights_digest"]


@pytest.mark.medium
def test_a_fast_run_leaves_out_default_checkpoints(wave_config, tmp_path, monkeypatch):
    def run(name, apart_s, *settings):
        monkeypatch.setattr(checkpointer, "APART_S", apart_s)
        return billow.run(wave_config, *LONG, *settings, out=tmp_path / name, inline=True)

    runs = run("fast", 1e6), run("slow", 1e-9), run("set", 1e6, "learners.checkpoint_every=200")
    saved = [values(one, "checkpoint/written", "step") for one in runs]
    assert saved == [[200, 410], [200, 400, 410], [200, 400, 410]]
    assert len({one.summary["weights_digest"] for one in runs}) == 1
    assert len({tuple(values(one, "learner/heldout_loss", "value")) for one in runs}) == 1


@pytest.mark.medium
@pytest.mark.parametrize("resumes", [False, True], ids=["new", "resumed"])
def test_a_fast_run_that_diverges_has_a_good_checkpoint(
    wave_config, tmp_path, monkeypatch, resumes
):
    monkeypatch.setattr(checkpointer, "APART_S", 1e6)
    settings = (
        *LONG,
        "learners.optimizer={use: 'torch.optim:SGD', lr: 0.01}",
        "learners.schedule={use: 'torch.optim.lr_scheduler:MultiStepLR', milestones: [210]}",
        "learners.schedule.gamma=1000000",
    )
    start = partial(billow.run, wave_config, *settings)
    if resumes:
        earlier = start("limits.max_steps=5", out=tmp_path / "earlier", inline=True)
        start = partial(billow.resume, earlier, "limits.max_steps=410")
    with suppress(billow.RunFailed):
        start(out=tmp_path / "run", inline=True)
    divergence = billow.load_run(tmp_path / "run").summary["divergence"]
    assert divergence["last_good_checkpoint"] == "step-000200"


def test_the_log_of_a_replay_server_keeps_no_batch_alive(wave_config, tmp_path, monkeypatch):
    calls, send = [], replay_shards.ShardSupervisor.call
    monkeypatch.setattr(
        replay_shards.ShardSupervisor, "call", lambda *a: calls.append(a[1]) or send(*a)
    )
    billow.run(wave_config, out=tmp_path / "run", inline=True)
    finished = [call for call in calls if call.steps and call.take is None]
    held = gc.get_referents(*(call.lost.args[0] for call in finished))
    assert finished
    assert not any(isinstance(item, Draw) for item in held)
