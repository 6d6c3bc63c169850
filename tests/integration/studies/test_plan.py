"""The plan of a run agrees with what the run then does."""

import h5py
import numpy as np
import pytest

import billow
from tests.support.sources.studies import NEXT, SINGLE, SPEED, states, study
from workflow.driver.launch import continue_run
from workflow.driver.planning import run_length

pytestmark = pytest.mark.medium


def schedule(name, arguments=""):
    return f'{{use: "torch.optim.lr_scheduler:{name}", {arguments}}}'


@pytest.mark.parametrize(
    "overrides",
    [
        (),
        ("source.ensemble.members=3", "limits.steps_after_end=5", "replay.batches_per_sample=2"),
        ("transforms.chain.0.unroll=2", "transforms.chain.0.stride=2"),
        (
            "source.ensemble={parameters: {outputs: [5, 12, 9, 5]}}",
            "transforms.chain.1.names=[outputs]",
        ),
        ("replay.micro_batches=3", "replay.batch_size=4", "replay.batches_per_sample=3"),
        SINGLE,
        (*SINGLE, "replay.micro_batches=3", "replay.batch_size=2", "replay.batches_per_sample=3"),
        (*SINGLE, "transforms.chain.0.unroll=2", "validation.every=7"),
        (
            *SINGLE,
            "validation.data.source.producer="
            "{use: 'tests.support.sources.studies:simulate', seed: 1}",
        ),
    ],
    ids=[
        "ensemble",
        "few members",
        "strided",
        "unequal members",
        "shards",
        "single",
        "single with shards",
        "unrolled",
        "fixed set",
    ],
)
def test_the_expected_samples_and_steps_are_those_of_the_run(tmp_path, overrides):
    summary = billow.run(study(), *overrides, out=tmp_path, inline=True).summary
    expected = {"samples": summary["samples"], "steps": summary["training_steps"]}
    assert billow.check(study(), *overrides) == expected
    assert not summary["warnings"]


def test_the_trajectories_of_a_file_are_counted(tmp_path):
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file["u"] = np.stack([states(seed)[:, 0] for seed in range(7)])
    layout = {"fields": {"u": {"array": "u", "axes": ["trajectory", "time", "x"]}}}
    config = study([NEXT], 1) | {"source": {"contact": tmp_path / "all.h5", "layout": layout}}
    run = billow.run(config, out=tmp_path / "run", inline=True)
    assert billow.check(config)["samples"] == run.summary["samples"]


def periodic(seed, outputs=24, period=3):
    """Yield `u` in every `period`-th output, `v` in each, and `k` only in the first."""
    for step, u in enumerate(states(seed, outputs=outputs)[:, 0]):
        yield {"v": u} | ({} if step % period else {"u": u}) | ({} if step else {"k": u})


def write(path, seed, outputs, spacing=1, gap=None, period=3):
    with billow.Writer(path) as writer:
        for step, fields in enumerate(periodic(seed, outputs, period)):
            if step != gap:
                writer.write(step * spacing, fields)
    return str(path)


def assert_planned(config, *overrides, out):
    summary = billow.run(config, *overrides, out=out, inline=True).summary
    expected = {"samples": summary["samples"], "steps": summary["training_steps"]}
    assert summary["training_steps"] > 0
    assert billow.check(config, *overrides) == expected


@pytest.mark.parametrize(
    ("kind", "settings", "channels"),
    [
        ("generator", {}, 1),
        ("generator", {"period": 3, "stride": 2}, 1),
        ("generator", {"given": ["k", "v"]}, 3),
        ("file", {"history": 2, "unroll": 2}, 2),
    ],
)
def test_only_outputs_with_the_records_are_counted(tmp_path, kind, settings, channels):
    config = study([NEXT | settings], channels)
    config["replay"] |= {"batch_size": 2}
    config["source"] = {"producer": {"use": periodic, "outputs": 70}}
    if kind == "file":
        config["source"] = {"contact": write(tmp_path / "data.bp5", 1, 70, gap=30)}
    assert_planned(config, out=tmp_path / "run")


def test_members_count_only_their_outputs_with_the_records(tmp_path):
    stage = {"use": "transforms.fields:Channels", "records": ["v"], "name": "input"}
    config = study([stage, stage | {"records": ["u"], "name": "target"}], 1)
    ensemble = {"members": [{"period": n} for n in (3, 1, 2, 4, 3)], "concurrency": 3}
    config["source"] = {"producer": {"use": periodic}, "ensemble": ensemble}
    assert_planned(config, "replay.micro_batches=2", out=tmp_path)


def test_members_in_files_of_unequal_length_are_counted(tmp_path):
    lengths = enumerate([6, 14, 11, 6])
    files = [write(tmp_path / f"{i}.bp5", i, n, spacing=10, period=1) for i, n in lengths]
    config = study([NEXT], 1) | {"source": {"ensemble": {"files": files, "concurrency": 2}}}
    assert_planned(config, out=tmp_path / "run")


def test_the_length_of_many_members_is_estimated_from_some():
    members = "source.ensemble={parameters: {speed: {min: 0.2, max: 1}}, members: 4000}"
    trained = 4000 - 4000 // 6
    planned = billow.check(study(), members, "validation.every=6")
    assert planned["samples"] == pytest.approx(5 * trained, rel=0.01)


def test_a_given_field_that_may_change_leaves_the_length_unknown(capsys):
    config = study([NEXT | {"records": ["v"], "given": ["u"]}], 2)
    config["source"] = {"producer": {"use": periodic}}
    assert billow.check(config)["steps"] is None
    assert "without 'u'" in capsys.readouterr().out
    with pytest.raises(billow.ConfigError, match="needs the number of steps"):
        billow.check(config, f"learners.schedule={schedule('CosineAnnealingLR')}")


@pytest.mark.parametrize(
    ("override", "warning"),
    [
        ("source.ensemble.parameters.speed=[0, 1]", "only the two values 0 and 1"),
        ("source.ensemble.parameters.speed={min: 0, max: 1, count: 2}", ""),
        (f"source.ensemble.parameters.speed={[*range(9)]}", "cannot use all"),
        ("source.ensemble.parameters.gain={min: 1, max: 2}", "differ in gain,"),
        ("source.ensemble.parameters.gain=[2]", ""),
    ],
)
def test_a_design_that_was_hardly_meant_is_reported(caplog, override, warning):
    billow.check(study(), override)
    assert warning in caplog.text
    assert bool(warning) == bool(caplog.text)


def test_a_vector_of_parameters_must_be_among_the_inputs(caplog):
    billow.check(study([NEXT, SPEED | {"append_to": None, "name": "p"}], 1))
    assert "differ in speed," in caplog.text


@pytest.mark.parametrize(
    ("name", "arguments", "warning"),
    [
        ("OneCycleLR", "max_lr: 0.1, epochs: 2, steps_per_epoch: 3", "ends after 6 steps"),
        ("CosineAnnealingLR", "T_max: 500", "has 500 steps"),
        ("ExponentialLR", "gamma: 0.5", "almost 0 after 11 steps"),
        ("PolynomialLR", "", "almost 0 after 5 steps"),
        ("CosineAnnealingWarmRestarts", "T_0: 5", ""),
        ("LinearLR", "", ""),
    ],
)
def test_check_and_run_report_a_schedule_that_does_not_fit(
    tmp_path, caplog, name, arguments, warning
):
    override = f"learners.schedule={schedule(name, arguments)}"
    billow.check(study(), override)
    assert [warning in text for text in caplog.messages] == [True] * bool(warning)
    run = billow.run(study(), override, out=tmp_path, inline=True)
    assert [warning in text for text in run.summary["warnings"]] == [True] * bool(warning)


def test_a_schedule_takes_the_rest_of_the_run_and_keeps_that_length(tmp_path):
    parts = f"{schedule('LinearLR')}, {schedule('CosineAnnealingLR', 'T_max: auto')}"
    both = schedule("SequentialLR", f"milestones: [5], schedulers: [{parts}]")
    run = billow.run(study(), f"learners.schedule={both}", out=tmp_path, inline=True)
    rest = run.summary["training_steps"] - 5
    cosine = 0.025 * (1 + np.cos(np.pi * np.arange(rest) / rest))
    assert run.learner.lr.value[5:] == pytest.approx(cosine)
    longer = billow.resume(run, "limits.steps_after_end=20", inline=True)
    assert f"ends after {rest + 5} steps" in longer.summary["warnings"][0]


COSINE = f"learners.schedule={schedule('CosineAnnealingLR', 'T_max: auto')}"


def cosine(steps):
    return 0.025 * (1 + np.cos(np.pi * np.arange(steps) / steps))


@pytest.mark.parametrize(("outputs", "limit"), [(20, 1000), (20, 7), (10**9, 7)])
def test_a_schedule_takes_the_lesser_of_the_plan_and_the_limit(tmp_path, outputs, limit):
    overrides = (*SINGLE, f"source.producer.outputs={outputs}", f"limits.max_steps={limit}")
    run = billow.run(study(), *overrides, COSINE, out=tmp_path, inline=True)
    assert run.learner.lr.value == pytest.approx(cosine(run.summary["training_steps"]))
    assert not run.summary["warnings"]


ONE_CYCLE = schedule("OneCycleLR", "max_lr: 0.05")
WARM_UP = schedule("LinearLR", "total_iters: 2")


@pytest.mark.parametrize(
    "spec",
    [
        schedule("CosineAnnealingLR"),
        ONE_CYCLE,
        schedule("SequentialLR", f"milestones: [2], schedulers: [{WARM_UP}, {ONE_CYCLE}]"),
        schedule("ChainedScheduler", f"schedulers: [{schedule('CosineAnnealingLR')}, {WARM_UP}]"),
    ],
    ids=["cosine", "one cycle", "sequential", "chained"],
)
def test_a_run_that_outlasts_its_plan_keeps_the_last_rate(tmp_path, monkeypatch, spec):
    monkeypatch.setattr(run_length._Tally, "steps_for", lambda self, samples: 9)
    run = billow.run(study(), f"learners.schedule={spec}", out=tmp_path, inline=True)
    rates = billow.resume(run, "limits.steps_after_end=10", inline=True).learner.lr.value
    assert len(rates) == run.summary["training_steps"] + 10
    assert set(rates[8:]) == {rates[8]}
    assert rates[8] < 0.1 * max(rates)
    (warning,) = run.summary["warnings"]
    assert "ends after 9 steps" in warning
    assert "auto" not in warning


def test_a_continued_run_keeps_the_length_with_which_it_began(tmp_path):
    for limit in (12, 20):
        config = (study(), COSINE, f"limits.max_steps={limit}")
        folder, _ = continue_run(*config, out=tmp_path, inline=True)
    rates = billow.load_run(folder).learner.lr.value
    assert rates == pytest.approx([*cosine(12), *[cosine(12)[-1]] * 8])


def test_a_schedule_with_a_given_length_is_left_to_pytorch(tmp_path):
    given = f"learners.schedule={schedule('CosineAnnealingLR', 'T_max: 5')}"
    run = billow.run(study(), given, out=tmp_path, inline=True)
    assert run.learner.lr.value[10] == pytest.approx(0.05)
    assert "With `auto`" in run.summary["warnings"][0]
