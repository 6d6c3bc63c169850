"""A checkpoint holds up neither replay nor the learners, and a resume from it is still exact."""

from collections import Counter, defaultdict
from dataclasses import replace

import pytest

from learners.learner import TorchLearner
from learners.replica import validation
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.schedules import CONFIG, Fault, Schedule, execute
from tests.support.runs import small_config
from workflow.driver.checkpoints import checkpointer, divergence, resume
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.state.checkpoint import checkpoint_path, list_checkpoints, read_metadata
from workflow.state.journal import read_journal
from workflow.training.planners.data_parallel import DataParallelPlanner
from workflow.training.validation.validator import Validator

EVERY = 30
WORK = (
    "source.producer.last=33",
    "source.producer.count=8",  # more than replay holds, so that some are evicted unseen
    "replay.micro_batches=2",
    "replay.batches_per_sample=0.9",
    "replay.batch_size=1",
    "validation.every=4",
    "validation.evaluate_every=15",
    "transforms.normaliser={use: 'transforms.normalise:RunningNormaliser'}",
    f"learners.checkpoint_every={EVERY}",
    "learners.keep_checkpoints=9",
)
CALM = Schedule(0, "mean", WORK, ("learners.count=2",), (), 0.02, 1e-4, 2**10)


def values(events, name):
    return [(event["step"], event["value"]) for event in events if event["event"] == name]


def resumed(place):
    """Resume from the second checkpoint, which a failed server delays."""
    saved = resume.read(list_checkpoints(place / "run")[-2])
    folder = resume.prepare_folder(saved, place / "resumed")
    built = plan(small_config(place, *WORK, "learners.count=1", text=CONFIG))
    return Run(built, folder, inline=True, saved=saved).go(), [*read_journal(folder)]


@pytest.mark.medium
def test_a_whole_block_follows_a_checkpoint_that_has_none_of_it(tmp_path):
    _, events = execute(CALM, tmp_path)
    lengths, curve = (dict(values(events, one)) for one in ("reduce/block", "learner/heldout_loss"))
    for step in (EVERY, 2 * EVERY):
        saved = resume.read(checkpoint_path(tmp_path / "run", step))
        assert lengths[step] >= 5
        assert [one["step"] for one in saved.rest.plain["feed"]["prepared"]] in ([], [step])
        assert saved.facts["held_out_loss"] == pytest.approx(curve[step])


@pytest.mark.medium
def test_a_checkpoint_adds_one_pass_on_one_copy_and_spares_its_source(tmp_path, monkeypatch):
    evaluate = TorchLearner.evaluate_windows
    copy = validation.with_weights
    copies = []
    own = Counter()
    initial = {}

    def counted(learner, windows, state=None):
        copies.clear()
        result = evaluate(learner, windows, state)
        if learner.last_step + 1 == 2 * EVERY:
            if state is None:
                own.update(list(windows))
            else:
                initial[learner.name] = len(windows), len(copies)
        return result

    monkeypatch.setattr(TorchLearner, "evaluate_windows", counted)
    monkeypatch.setattr(validation, "with_weights", lambda *a: copies.append(1) or copy(*a))
    execute(CALM, tmp_path)
    assert len(own) > 2
    assert set(own.values()) == {1}
    assert initial == {"learner-1": (len(own), 1)}


@pytest.fixture
def calls(monkeypatch):
    """The calls that each learner gets after its state, until the next block; by checkpoint."""
    call, found, is_open = SimulatedCluster.call, [], []

    def noting(cluster, node, method, *arguments, **options):
        if node.kind == "learner" and method == "state":
            found.append(defaultdict(list))
            is_open[:] = [True]
        if method == "train":
            is_open.clear()
        if node.kind == "learner" and is_open:
            scores_initial = method == "evaluate_windows" and len(arguments) == 2
            found[-1][node.name].append("initial" if scores_initial else method)
        return call(cluster, node, method, *arguments, **options)

    monkeypatch.setattr(SimulatedCluster, "call", noting)
    return found


# The stream ends early, so that later checkpoints have the same samples and statistics.
SETTLED = replace(
    CALM,
    work=(
        *WORK,
        "source.producer.last=9",
        "limits.steps_after_end=90",
        "validation.evaluate_every=30",
    ),
    settings=("learners.count=4",),
)


@pytest.mark.medium
@pytest.mark.parametrize("blocks_hash", [True, False])
def test_a_checkpoint_asks_its_source_only_for_a_copy(tmp_path, monkeypatch, calls, blocks_hash):
    monkeypatch.setattr(DataParallelPlanner, "_must_hash", lambda planner: blocks_hash)
    execute(SETTLED, tmp_path)
    validation = {"evaluate_windows", "predict", "compare"}  # these are due anyway
    third = {name: [m for m in own if m not in validation] for name, own in calls[3].items()}
    hashing = [] if blocks_hash else ["digest"]
    assert third.pop("learner-0") == ["state"]
    assert third.pop("learner-1") == ["self_check", *hashing]
    assert all(own == hashing for own in third.values())
    facts = read_metadata(checkpoint_path(tmp_path / "run", 3 * EVERY))
    assert (facts["diverged"], "self_check" in facts) == (False, True)


@pytest.mark.medium
@pytest.mark.parametrize("change", ["samples", "statistics", "step"])
def test_the_initial_loss_is_taken_again_if_it_may_have_changed(
    tmp_path, monkeypatch, calls, change
):
    if change == "samples":
        monkeypatch.setattr(Validator, "sample_set", lambda validator: len(calls))
    elif change == "statistics":
        monkeypatch.setattr(Validator, "are_comparable", lambda *_: False)
    else:
        monkeypatch.setattr(divergence, "wants_context", lambda model: True)
    execute(SETTLED, tmp_path)
    assert any("initial" in own for own in calls[3].values())


@pytest.mark.medium
def test_a_divergence_is_noticed_against_a_kept_initial_loss(tmp_path, monkeypatch, calls):
    evaluate = TorchLearner.evaluate

    def diverging(learner, arrays, state=None):
        factor = 1e6 if state is None and learner.last_step + 1 == 3 * EVERY else 1
        return {name: factor * value for name, value in evaluate(learner, arrays, state).items()}

    monkeypatch.setattr(TorchLearner, "evaluate", diverging)
    execute(SETTLED, tmp_path)
    assert not any("initial" in own for own in calls[3].values())
    verdicts = [read_metadata(checkpoint_path(tmp_path / "run", n * EVERY)) for n in (2, 3)]
    assert [facts["diverged"] for facts in verdicts] == [False, True]


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["dies", "has other weights"])
def test_a_faulty_share_costs_the_loss_but_not_the_checkpoint(tmp_path, monkeypatch, fault):
    call = SimulatedCluster.call
    digest = TorchLearner.digest
    faulty = []

    def strike(cluster, node, method, *arguments, **options):
        if method == "evaluate_windows" and len(arguments) == 2 and not faulty:
            faulty.append(node.name)
            if fault == "dies":
                cluster.crash(cluster.actors[node.name])
        return call(cluster, node, method, *arguments, **options)

    def other_digest(learner):
        differs = learner.name in faulty and learner.last_step + 1 == EVERY
        return "other" if differs else digest(learner)

    monkeypatch.setattr(SimulatedCluster, "call", strike)
    monkeypatch.setattr(DataParallelPlanner, "_must_hash", lambda planner: fault == "dies")
    if fault != "dies":
        monkeypatch.setattr(TorchLearner, "digest", other_digest)
    execute(replace(CALM, settings=("learners.count=3",)), tmp_path)
    first, second = (read_metadata(checkpoint_path(tmp_path / "run", n * EVERY)) for n in (1, 2))
    assert "held_out_loss" not in first
    assert second["held_out_loss"] > 0


@pytest.mark.medium
@pytest.mark.parametrize(
    "faults",
    [
        (),
        (Fault(2 * EVERY - 15, 0.1, "shard-1", None),),
        tuple(Fault(2 * EVERY - 15, 0.1, f"learner-{i}", None) for i in range(2)),
    ],
    ids=["none", "server", "learners"],
)
def test_a_resume_ends_like_the_whole_run(tmp_path, faults):
    whole, events = execute(replace(CALM, faults=faults), tmp_path)
    assert whole["restarts"] == len(faults)
    assert any("evicted" in reason for reason in whole["ledger"]["reasons"])
    summary, continued = resumed(tmp_path)
    for key in ("weights_digest", "ledger", "loss_last", "iterations", "validation", "bytes"):
        assert summary[key] == whole[key], key
    for name in ("sample/insert", "stream/iteration"):
        assert values(continued, name) == values(events, name), name


@pytest.mark.medium
@pytest.mark.parametrize("ranking", [(), ("validation.patience=50",)])
def test_checkpoints_by_time_change_no_result_and_resume_exactly(tmp_path, monkeypatch, ranking):
    schedule = replace(CALM, work=(*WORK, *ranking), step_s=0.3)
    (tmp_path / "usual").mkdir()
    usual, _ = execute(schedule, tmp_path / "usual")
    monkeypatch.setattr(checkpointer, "UNSAVED_S", 3.0)
    summary, events = execute(schedule, tmp_path)
    steps = [step for step, _ in values(events, "checkpoint/written")]
    by_time = [step for step in steps[:-1] if step % EVERY]
    assert len(by_time) >= 3
    saved = resume.read(checkpoint_path(tmp_path / "run", by_time[-2]))
    folder = resume.prepare_folder(saved, tmp_path / "resumed")
    built = plan(small_config(tmp_path, *schedule.work, "learners.count=1", text=CONFIG))
    again = Run(built, folder, inline=True, saved=saved).go()
    for key in ("weights_digest", "best"):
        assert usual[key] == summary[key] == again[key]
