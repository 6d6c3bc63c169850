"""A short phase of a long stream stays in replay and in validation, also across a resume."""

import json

import numpy as np
import pytest
import yaml

import billow
from workflow.commands.cli.app import main
from workflow.data.arrays.stored import LARGE_BYTES
from workflow.state.checkpoint import list_checkpoints, read_resume_state
from workflow.state.journal import read_journal, run_file

OUTPUTS, RESERVOIR = 300, 12
BURST = range(200, 212)  # in which a uniform reservoir has half a sample
SEEN = range(200, 215)  # the median lags by two outputs, and a change needs two
LARGE = LARGE_BYTES // 4 + 2  # cells


def fields(cells=16, steps=(0, OUTPUTS)):
    """A wave moves faster for a while, and keeps its amplitude."""
    phase = 0.0
    for step in range(*steps):
        phase += 0.8 if step in BURST else 0.02
        yield {"u": np.sin(np.pi / 4 * np.arange(cells) - phase).astype("f4")}


def flash(cells=16, steps=(0, OUTPUTS)):
    """A field is stronger for a while."""
    for step, output in enumerate(fields(cells, steps), steps[0]):
        yield {"u": output["u"] * (20 if step in BURST else 1)}


def config(producer=fields, chain=None, **settings):
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    return {
        "seed": 1,
        "source": {"producer": {"use": f"{__name__}:{producer.__name__}", **settings}},
        "transforms": {
            "count": 1,
            "chain": chain or [{"use": "transforms.fields:NextStep", "records": ["u"]}],
        },
        "validation": {"windows": 4},
        "replay": {
            "reservoir": RESERVOIR,
            "keep": "RegimeBalanced",
            "evict": "RegimeBalanced",
            "replay_fraction": 0.9,
            "batch_size": 4,
            "batches_per_sample": 0.25,
        },
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:SGD", "lr": 0.01},
        },
    }


def steady_config(**settings):
    channels = {"use": "transforms.fields:Channels", "records": ["u"]}
    return config(flash, [channels | {"name": "input"}, channels], **settings)


def run_generated(folder, capsys, source, *overrides):
    """Run the config of `init` with a small reservoir, for a few steps."""
    assert main(["init", "--from", str(source)]) == 0
    settings = yaml.safe_load(capsys.readouterr().out) | {"limits": {}}
    settings["replay"] |= {"reservoir": RESERVOIR, "batches_per_sample": 0.05}
    small = "validation.windows=4", "learners.count=1"
    return billow.run(settings, *small, *overrides, inline=True, out=folder / "run")


def in_replay(run):
    """Return the outputs of the samples in the first shard."""
    keys = read_resume_state(list_checkpoints(run.folder)[0]).arrays["replay/0/keys"]
    return [iteration for _, iteration, _ in json.loads(keys.tobytes())]


def in_validation(run):
    return [int(name.partition("/")[2]) for name in run.summary["forgetting"]["windows"]]


def assert_burst_is_kept(run):
    assert sum(step in SEEN for step in in_replay(run)) >= 2
    assert any(step in SEEN for step in in_validation(run))
    assert not {*in_validation(run)} & {*in_replay(run)}
    assert run.summary["ledger_closed"]


@pytest.mark.medium
@pytest.mark.parametrize("settings", [config(), steady_config()], ids=["pace", "spread"])
def test_a_burst_stays_in_replay_and_in_validation(tmp_path, settings):
    run = billow.run(settings, inline=True, out=tmp_path / "run")
    assert_burst_is_kept(run)
    assert run.summary["samples"] >= 0.85 * OUTPUTS

    events = [*read_journal(run_file(run.folder))]
    at_once = [e["step"] for e in events if e["event"] == "stream/iteration" and e["held_out"]]
    later = [e["step"] for e in events if e["event"] == "stream/regime"]
    assert any(step in SEEN for step in later)
    assert len(at_once) + len(later) == run.summary["held_out_samples"]


@pytest.mark.medium
def test_the_config_of_init_keeps_a_hot_phase_of_particles(tmp_path, capsys):
    rng = np.random.default_rng(0)
    with billow.Writer(tmp_path / "beam.bp5") as writer:
        for step in range(OUTPUTS):
            momenta = rng.normal(0, 12 if step in BURST else 0.7, (300, 3))
            writer.write(step, particles={"e": {"momentum": momenta}})
    assert_burst_is_kept(run_generated(tmp_path, capsys, tmp_path / "beam.bp5"))


@pytest.mark.medium
def test_the_config_of_init_keeps_a_burst_of_fields(tmp_path, capsys):
    with billow.Writer(tmp_path / "wave.bp5") as writer:
        for step, output in enumerate(fields()):
            writer.write(step, output)
    run = run_generated(tmp_path, capsys, tmp_path / "wave.bp5", "transforms.chain.1.unroll=1")
    assert_burst_is_kept(run)
    assert not run.config["validation"]["keep_best"]


@pytest.mark.slow
def test_a_run_that_is_resumed_around_a_burst_ends_like_an_unbroken_one(tmp_path):
    options = "learners.count=2", "source.tiles={x: 2}", "replay.batches_per_sample=0.5"
    whole = billow.run(config(), *options, inline=True, out=tmp_path / "whole")
    part = tmp_path / "part"
    billow.run(config(), *options, "limits.max_steps=60", inline=True, out=part)
    for steps in (*range(85, 98, 3), "null"):
        resumed = billow.resume(part, f"limits.max_steps={steps}", inline=True)
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]
    assert in_validation(resumed) == in_validation(whole)
    assert_burst_is_kept(resumed)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("make", [config, steady_config])
def test_on_ray_large_frames_are_chosen_as_inline(tmp_path, make):
    """The shards have these frames only by reference, and each of two readers sees one tile."""
    settings = make(cells=2 * LARGE, steps=[140, 230])
    options = "learners.count=2", "transforms.count=2", "source.tiles={x: 2}"
    whole = billow.run(settings, *options, inline=True, out=tmp_path / "whole")
    billow.run(settings, *options, "limits.max_steps=13", out=tmp_path / "part")
    resumed = billow.resume(tmp_path / "part", "limits.max_steps=null")
    assert (list_checkpoints(resumed.folder)[0] / "frames.json").exists()
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]
    assert resumed.summary["loss_last"] == pytest.approx(whole.summary["loss_last"], rel=1e-4)
    assert in_validation(resumed) == in_validation(whole)
    assert any(e["event"] == "stream/regime" for e in read_journal(run_file(whole.folder)))
