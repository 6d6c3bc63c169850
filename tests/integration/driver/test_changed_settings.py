"""A setting that a resume accepts takes effect, whichever way it changes."""

import json

import numpy as np
import pytest

import billow
from tests.support.user_code import wave_config
from workflow.state.checkpoint import list_checkpoints
from workflow.state.journal import read_journal, run_file

STOP, END = 24, 60
COMMON = (
    "learners.count=3",
    "replay={micro_batches: 3, batch_size: 2, recent: 2, batches_per_sample: 4}",
    "validation={every: 4, evaluate_every: 6}",
    "learners.checkpoint_every=6",
    "source.tiles={x: 4}",
    "learners.model.network={use: 'torch.nn:Conv1d', in_channels: 2, out_channels: 2, "
    "kernel_size: 3, padding: 1}",
)
STEP_LR = "{use: 'torch.optim.lr_scheduler:StepLR', step_size: 5, gamma: %s}"
SGD = "learners.optimizer={use: 'torch.optim:SGD', lr: 0.01}"
MEDIAN = "reducer.rule=median"


class Resumed:
    """A run that has stopped with one value of a key, and gone on with another."""

    def __init__(self, config, key, before, after, others):
        self.folder = config.parent / f"run-{len([*config.parent.iterdir()])}"
        settings = *COMMON, *others, f"{key}={before}", f"limits.max_steps={STOP}"
        billow.run(config, *settings, out=self.folder, inline=True)
        changed = f"{key}={after}", f"limits.max_steps={END}"
        self.summary = billow.resume(self.folder, *changed, inline=True).summary

    def events(self, name):
        """Return those after the resume."""
        events = [*read_journal(run_file(self.folder))]
        start = [event["event"] for event in events].index("run/resume")
        return [event for event in events[start:] if event["event"] == name]

    def steps(self, name):
        return sorted({event["step"] for event in self.events(name)} - {STOP})


def both_ways(*cases):
    """Turn each (key, one, other, ...) into two parameter sets."""
    return [
        pytest.param(key, before, after, rest, id=f"{key}-{i}-{way}")
        for i, (key, one, other, *rest) in enumerate(cases)
        for way, before, after in (("there", one, other), ("back", other, one))
    ]


def interval(name):
    return lambda run: int(np.median(np.diff(run.steps(name))))


def hosts_of(kind):
    return lambda run: len({event["node"] for event in run.events(f"{kind}/join")}) or 1


def working_learners(run):
    return len({event["learner"] for event in run.events("learner/join")})


def validation_losses(run):
    return [event["value"] for event in run.events("learner/heldout_loss")]


@pytest.fixture
def config(tmp_path):
    return wave_config(tmp_path)


@pytest.mark.medium
@pytest.mark.parametrize(("before", "after"), [(2, 12), (12, 2)])
def test_validation_follows_its_new_interval(config, before, after):
    run = Resumed(config, "validation.evaluate_every", before, after, ())
    assert run.steps("learner/heldout_loss") == [*range(STOP + after, END + 1, after)]


@pytest.mark.medium
def test_a_lower_limit_applies_to_the_validation_samples_that_are_there(config):
    run = Resumed(config, "validation.max_samples", 256, 8, ["validation.windows=8"])
    assert run.summary["baselines"]["samples"] <= 8


@pytest.mark.medium
@pytest.mark.parametrize("rule", ["mean", "median"])
def test_learners_without_a_micro_batch_cannot_be_added(config, rule):
    with pytest.raises(billow.ConfigError, match="give work to only 3 learners"):
        Resumed(config, "learners.count", 3, 4, [f"reducer.rule={rule}"])


@pytest.mark.release
@pytest.mark.parametrize(
    ("key", "before", "after", "rest"),
    both_ways(
        ("learners.count", 1, 3, working_learners),
        ("learners.count", 4, 4, working_learners),
        ("learners.checkpoint_every", 2, 12, interval("checkpoint/written")),
        ("learners.keep_checkpoints", 1, 5, lambda run: len(list_checkpoints(run.folder))),
        ("learners.optimizer.lr", 0.01, 0.001, lambda run: run.events("learner/lr")[0]["value"]),
        ("transforms.count", 1, 2, hosts_of("transform")),
        ("reducer.count", 1, 2, hosts_of("reducer")),
        ("reducer.replicas", 1, 3, hosts_of("reducer")),
        (
            "reducer.redundancy",
            1,
            3,
            lambda run: len(run.events("learner/loss")) / 3 / (END - STOP),
        ),
        ("validation.keep_best", False, True, lambda run: bool(run.summary.get("best"))),
        ("validation.windows", 2, 4, lambda run: run.summary["baselines"]["samples"] / 4),
    ),
)
def test_the_run_shows_the_new_value(config, key, before, after, rest):
    (observed,) = rest
    assert observed(Resumed(config, key, json.dumps(before), json.dumps(after), ())) == after


@pytest.mark.release
@pytest.mark.parametrize(
    ("key", "before", "after", "rest"),
    both_ways(
        ("transforms.boxes_per_actor", "null", 3),
        ("validation.every", 3, 8),
        ("validation.max_samples", 16, 256),
        ("validation.evaluate_samples", 16, 64),
        ("validation.patience", 1, 50, "learners.optimizer.lr=3"),
        ("replay.batch_size", 2, 4),
        ("replay.replay_fraction", 0.1, 0.9),
        ("replay.draw", "Uniform", "ByLoss"),
        ("replay.batches_per_sample", 4, 8),
        ("replay.batches_per_sample", 4, "{min: 8, max: 9}"),
        ("learners.optimizer.lr", 0.01, 0.001, f"learners.schedule={STEP_LR % 0.9}"),
        ("learners.optimizer.weight_decay", 0, 0.1),
        ("learners.optimizer.betas", [0.9, 0.99], [0.5, 0.9]),
        ("learners.optimizer.momentum", 0.5, 0.9, SGD),
        ("learners.schedule", "null", STEP_LR % 0.9),
        ("learners.schedule", STEP_LR % 0.5, STEP_LR % 0.9),
        ("learners.ema", "null", 0.5),
        ("learners.ema", 0.2, 0.6),
        ("learners.attacks", "{}", "{0: {use: 'learners.attacks:SignFlip'}}", MEDIAN),
        ("reducer.rule", "mean", "median"),
        ("reducer.momentum", 0, 0.9, MEDIAN),
    ),
)
def test_the_result_differs_from_that_with_the_old_value(config, key, before, after, rest):
    unchanged, changed = (Resumed(config, key, before, value, rest) for value in (before, after))
    assert validation_losses(changed) != validation_losses(unchanged)


@pytest.mark.release
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
def test_an_ensemble_runs_the_new_number_of_members(config, before, after):
    source = f"source={{producer: {{use: '{__name__}:waves'}}, ensemble: {{members: 24}}}}"
    run = Resumed(config, "source.ensemble.concurrency", before, after, [source])
    members = [e["member"] for e in read_journal(run.folder) if e["event"] == "ensemble/output"]
    assert max(len({*members[i : i + 3]}) for i in range(-10, -3)) == max(2, after)


def waves(seed):
    for step in range(5):
        yield dict.fromkeys("uv", np.sin(np.arange(8.0) + step + seed % 100))
