"""The step engine ends with the bits of single steps, whose weights are those of plain PyTorch."""

from functools import cache

import pytest
import torch

import billow
from learners.learner import TorchLearner
from learners.peers.direct import DirectAllReduce
from learners.peers.in_process import InProcessTransport
from learners.peers.worker import Worker
from tests.support.blocks import use_long_blocks
from tests.support.plain_training import plain_training, record_batches
from tests.support.runs import run_in, use_single_steps
from workflow.averaging.mesh import mesh
from workflow.commands.cli.app import main
from workflow.data.types import Gradient, Update
from workflow.errors import ConfigError, NodeLost, PayloadLost
from workflow.runtime.executor import InlineExecutor, _Raised
from workflow.training.planners.trust import Trust

STEPS = 14
SHORT = (f"limits.max_steps={STEPS}", "replay.batches_per_sample=8")
FOUR, FIVE = "learners.count=4", "learners.count=5"
MEDIAN = (FIVE, "reducer.rule=median")
VOTES = (FIVE, "reducer.redundancy=3", "replay.micro_batches=2")
SPARSE = "reducer.compression={use: 'learners.reducers.compression:HardThreshold', refresh: 1}"
COUNT, USE = "reducer.count=2", "reducer.use=learners.reducers.reducer:Reducer"
SHARDED = "reducer.sends=weights"
FLIP = "{1: {use: 'learners.attacks:SignFlip'}}"
NAN = "learners.attacks={1: {use: 'learners.attacks:NotANumber'}}"
MESH = "reducer.averaging={use: 'workflow.averaging:Mesh', rows: 2, columns: 3}"


@pytest.fixture(scope="module")
def stepwise(tmp_path_factory):
    """Run one step at a time, and check the weights against plain PyTorch."""

    @cache
    def run(*settings):
        with pytest.MonkeyPatch.context() as patch:
            use_single_steps(patch)
            batches = record_batches(patch)
            finished = run_in(tmp_path_factory.mktemp("stepwise"), *SHORT, *settings, inline=True)
        weight_of_step = getattr(finished.run.plan.learner, "weight_of_step", lambda step: 1.0)
        expected = plain_training(finished, batches, weight_of_step).state_dict()
        found = billow.load_model(finished.folder).network.state_dict()
        torch.testing.assert_close(found, expected, rtol=0, atol=2e-5)
        return finished

    return run


@pytest.fixture
def peers(run_small, stepwise):
    """Run with `shared` and `own` settings, and compare with `stepwise` and `shared` alone."""

    def run(shared, *own, **options):
        with pytest.MonkeyPatch.context() as patch:
            use_long_blocks(patch)
            finished = run_small(*SHORT, *shared, *own, inline=True, **options)
        summary, expected = finished.summary, stepwise(*shared).summary
        assert summary["weights_digest"] == expected["weights_digest"], finished.explain()
        assert [e["step"] for e in finished.events("reduce/update")] == [*range(STEPS)]
        assert in_blocks(finished) == [*range(STEPS)]
        assert summary["weights_agree"]
        assert summary["ledger_closed"]
        return finished

    return run


def in_blocks(finished):
    return [e["step"] + i for e in finished.events("reduce/block") for i in range(e["value"])]


def die_in_step_5(monkeypatch, method, name="learner-1"):
    """Let an actor die once, when it enters a method of `Worker`."""
    original, pending = getattr(Worker, method), [name]

    def faulty(self, transport, block, step, *rest):
        if step == 5 and self.name in pending:
            raise NodeLost(f"{pending.pop()}: killed")
        return original(self, transport, block, step, *rest)

    monkeypatch.setattr(Worker, method, faulty)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("shared", "own", "plan"),
    [
        (["learners.count=1"], [], "direct"),
        ([FOUR, "replay.micro_batches=3"], [], "direct"),
        ([FOUR], ["reducer.averaging=Ring"], "ring"),
        ([FIVE], ["reducer.averaging=Grid"], "grid"),
        ([FIVE], [MESH], mesh(2, 3, frozenset({5})).kind),
        ([FOUR, SPARSE], ["reducer.averaging=Ring"], "ring"),
        ([*MEDIAN, f"learners.attacks={FLIP}"], [], "direct"),
        ([FIVE, "reducer.rule=krum"], [], "direct"),
        (VOTES, [], "direct"),
    ],
)
def test_every_algorithm_runs_in_blocks(peers, shared, own, plan):
    finished = peers(shared, *own)
    assert not finished.events("reduce/rolled_back")
    assert [e["plan"] for e in finished.events("reduce/group")] == [plan]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        [FOUR, COUNT, SPARSE],
        [FOUR, COUNT, SPARSE, SHARDED, "reducer.averaging=Ring"],
        [FOUR, COUNT, NAN, "reducer.averaging=Ring"],
        [FOUR, COUNT, "reducer.replicas=3"],
        [FOUR, COUNT, NAN, "reducer.replicas=3", "reducer.averaging=Ring"],
        [*VOTES, "reducer.count=3", "reducer.replicas=3", MESH],
        [FOUR, USE],
        [FOUR, USE, NAN, "reducer.replicas=3"],
        [FOUR, USE, SHARDED],
        [*MEDIAN, SHARDED],
        [*MEDIAN, COUNT, NAN],
        [FIVE, COUNT, "reducer.rule=krum", NAN],
        [*VOTES, COUNT, SPARSE, f"learners.attacks={FLIP}"],
        [*VOTES, SHARDED, "reducer.tolerance=1e-4"],
        [*VOTES, "reducer.use=tests.support.plugins.voted_reducer:VotedReducer"],
        [FIVE, "reducer.redundancy=Adaptive"],
    ],
    ids=lambda settings: " ".join(one.partition("=")[0] for one in settings[1:]),
)
def test_combined_options_keep_their_weights(peers, settings):
    peers(settings)


@pytest.mark.medium
@pytest.mark.parametrize("settings", [[*MEDIAN, NAN], [*VOTES, f"learners.attacks={FLIP}"]])
def test_the_driver_fetches_no_gradient(run_small, monkeypatch, settings):
    fetched, call = [], InlineExecutor.call

    def call_unobserved(self, *arguments, **options):
        before = len(fetched)
        future = call(self, *arguments, **options)
        del fetched[before:]  # these arguments were fetched by the actor
        return future

    fetch = InlineExecutor.fetch
    monkeypatch.setattr(InlineExecutor, "call", call_unobserved)
    monkeypatch.setattr(InlineExecutor, "fetch", lambda s, x: (fetched.append(x), fetch(s, x))[1])
    assert run_small(*SHORT, *settings, inline=True).summary["training_steps"] == STEPS
    assert fetched
    assert not any(isinstance(value, Gradient | Update) for value in fetched)


class HalfSteps(TorchLearner):
    @staticmethod
    def weight_of_step(step):
        return 0.5 ** (step % 2)

    def step(self, step, flat):
        super().step(step, flat * self.weight_of_step(step))


class OwnUpdates(TorchLearner):
    @staticmethod
    def weight_of_step(step):
        return 1.0 if step % 2 else None

    def apply(self, update):
        return (
            super().apply(update)
            if update.step % 2
            else {"step": update.step, "digest": self.digest()}
        )


@pytest.mark.medium
@pytest.mark.parametrize("learner", ["HalfSteps", "OwnUpdates"])
def test_the_methods_of_a_subclass_are_used(peers, stepwise, learner):
    finished = peers([f"learners.use={__name__}:{learner}"])
    assert finished.summary["weights_digest"] != stepwise().summary["weights_digest"]


@pytest.mark.medium
def test_gradient_statistics_equal_those_of_one_reducer(peers, stepwise):
    expected = stepwise(FOUR, USE).events("reduce/update")
    for ours, theirs in zip(peers([FOUR]).events("reduce/update"), expected, strict=True):
        for key in ("norm", "norms", "cosines", "agreement"):
            assert ours[key] == pytest.approx(theirs[key], rel=1e-4, abs=1e-5)


@pytest.mark.parametrize(
    ("shared", "own", "method"),
    [
        ([FOUR], [], "_step"),
        ([FOUR], [], "_apply"),
        ([FIVE], [MESH], "_step"),
        ([FOUR, SPARSE], [], "_apply"),
        ([FOUR], [SHARDED], "_apply"),
        (VOTES, [], "_step"),
    ],
)
@pytest.mark.slow
def test_a_death_within_a_block_changes_no_bit(peers, monkeypatch, shared, own, method):
    die_in_step_5(monkeypatch, method)
    finished = peers(shared, *own)
    assert [e["learner"] for e in finished.events("learner/lost")] == ["learner-1"]


@pytest.mark.medium
def test_a_death_repeats_no_finished_step_and_loses_no_loss(peers, stepwise, monkeypatch):
    die_in_step_5(monkeypatch, "_step")
    applied, step = [], TorchLearner.step
    expected = [e["value"] for e in stepwise(FOUR).events("learner/loss")]

    def note(self, number, flat):
        applied.extend([number] if self.name == "learner-0" else [])
        step(self, number, flat)

    monkeypatch.setattr(TorchLearner, "step", note)
    finished = peers([FOUR])
    assert any(
        e["step"] < 4 and e["step"] + e["value"] == 5 for e in finished.events("reduce/block")
    )
    assert applied == [*range(STEPS)]
    assert [e["value"] for e in finished.events("learner/loss")] == expected


@pytest.mark.medium
def test_a_block_copies_no_state(peers, stepwise, monkeypatch):
    stepwise(FOUR)
    copies, state = [], TorchLearner.state
    monkeypatch.setattr(TorchLearner, "state", lambda self: (copies.append(1), state(self))[1])
    peers([FOUR])
    assert len(copies) == 3  # the initial state, the final weights and the final checkpoint


@pytest.mark.medium
def test_a_learner_that_missed_the_last_chunk_copies_a_peer(peers, monkeypatch):
    start, pending = InProcessTransport.start, [True]
    begin, steps = DirectAllReduce.begin, []

    def die_while_sending(self, send, receive):
        wait = start(self, send, receive)
        if steps[-1] == 5 and self.group.rank == 1 and len(send[0]) == 3 and pending:
            self._peers[0].inbox[1].pop()
            raise NodeLost(f"learner-1: killed {pending.pop()}")
        return wait

    monkeypatch.setattr(DirectAllReduce, "begin", lambda s, *a: (steps.append(a[0]), begin(s, *a)))
    monkeypatch.setattr(InProcessTransport, "start", die_while_sending)
    finished = peers([FOUR])
    joined = {(e["learner"], e["step"]) for e in finished.events("learner/join") if e["step"]}
    assert joined == {("learner-0", 6), ("learner-1", 6)}
    assert finished.summary["restarts"] == 1


@pytest.mark.medium
@pytest.mark.parametrize("shared", [MEDIAN, VOTES])
def test_a_corrupt_shard_is_rejected_and_its_learner_is_excluded(run_small, stepwise, shared):
    finished = run_small(*SHORT, *shared, f"reducer.attacks={FLIP}", inline=True)
    assert set(finished.summary["suspects"]) == {"learner-1"}
    assert [e["learner"] for e in finished.events("learner/excluded")] == ["learner-1"]
    assert finished.summary["weights_agree"]
    if shared is VOTES:  # the median has one gradient less
        assert finished.summary["weights_digest"] == stepwise(*shared).summary["weights_digest"]


@pytest.mark.parametrize("shared", [MEDIAN, VOTES])
@pytest.mark.slow
def test_a_dispute_blames_neither_learner_and_separates_them(peers, monkeypatch, shared):
    gather = DirectAllReduce._publish

    def deceive_rank_0(self, *arguments):
        transport = self._transport

        def start(send, receive):
            header, *chunks = send[0]
            wrong = [header, *(chunk + 1 for chunk in chunks)]
            return InProcessTransport.start(transport, {**send, 0: wrong}, receive)

        if transport.group.rank == 1:
            transport.start = start
        result = yield from gather(self, *arguments)
        vars(transport).pop("start", None)
        return result

    monkeypatch.setattr(DirectAllReduce, "_publish", deceive_rank_0)
    monkeypatch.setattr(Trust, "tolerated", lambda self: 1)
    finished = peers(shared)
    (dispute,) = finished.events("reduce/disputed")
    assert {dispute["learner"], *dispute["by"]} == {"learner-0", "learner-1"}
    assert (finished.summary["suspects"], finished.summary["restarts"]) == ({}, 0)


@pytest.mark.medium
def test_an_outvoted_learner_is_excluded_and_blocks_grow_again(peers):
    finished = peers(VOTES, f"learners.attacks={FLIP}")
    assert [e["learner"] for e in finished.events("vote/excluded")] == ["learner-1"]
    assert max(e["value"] for e in finished.events("reduce/block")) > 1


@pytest.mark.parametrize("rule", ["mean", "median", "trimmed_mean", "krum"])
@pytest.mark.slow
def test_a_gradient_that_is_not_finite_is_left_out_without_a_fault(peers, stepwise, rule):
    settings = [FOUR, f"reducer.rule={rule}", NAN]
    finished = peers(settings)
    assert set(finished.summary["suspects"]) == {"learner-1"}
    assert not finished.events("reduce/rolled_back")
    assert finished.summary["ledger"]["drawn"] == stepwise(*settings).summary["ledger"]["drawn"]


@pytest.mark.slow
def test_an_aggregator_cannot_have_a_sound_gradient_left_out(run_small, monkeypatch):
    aggregate = DirectAllReduce._aggregate

    def frame_the_first(self, *arguments):
        findings = aggregate(self, *arguments)
        if self._transport.group.members[self._rank] == 1:
            findings = {
                owners: one._replace(unusable=one.unusable | {0})
                if owners[0] == self._rank
                else one
                for owners, one in findings.items()
            }
        return findings

    monkeypatch.setattr(DirectAllReduce, "_aggregate", frame_the_first)
    finished = run_small(*SHORT, *MEDIAN, inline=True)
    assert set(finished.summary["suspects"]) == {"learner-1"}
    assert all("learner-0" in e["used"] for e in finished.events("reduce/update"))


@pytest.mark.medium
def test_prefetched_batches_that_are_lost_are_drawn_again(run_small, monkeypatch):
    lost = _Raised(PayloadLost("its machine is gone"))

    def lose_batches(run):
        if run.training.steps >= 10 and run.training.between_steps() and not struck:
            struck.extend(step.batches.update({0: lost}) for step in run.feed.peek(99))

    struck = []
    use_long_blocks(monkeypatch)
    finished = run_small(inline=True, on_turn=lose_batches)
    assert struck
    assert {len(e["used"]) for e in finished.events("reduce/update")} == {2}
    assert finished.summary["ledger_closed"]


@pytest.mark.medium
def test_without_snapshots_a_replay_shard_returns_to_the_checkpoint(run_light):
    def kill_shard(run):
        run.checkpointer.wait()
        if run.training.steps == 9 and not struck:
            struck.append(run.executor.kill(run.feed.shards[0]))

    struck = []
    sparse = "replay={recent: 4, reservoir: 4, batch_size: 2, batches_per_sample: 0.5}"
    longer = "source.producer.last_step=128", "learners.checkpoint_every=5"
    finished = run_light(sparse, *longer, inline=True, on_turn=kill_shard)
    fills = [e["value"] for e in finished.events("replay/fill") if e["part"] == 0]
    assert finished.summary["restarts"] == 1
    assert fills == sorted(fills)
    assert finished.summary["ledger_closed"], finished.summary["ledger"]["open"]


@pytest.mark.slow
def test_compression_shrinks_the_traffic_between_learners(peers):
    dense, sparse = peers([FOUR], name="dense"), peers([FOUR, SPARSE], name="sparse")
    sent = [sum(e["sent_bytes"] for e in run.events("reduce/block")) for run in (dense, sparse)]
    gradient = 4 * dense.run.learners.able()[0].node.engine.size
    assert sent[0] == pytest.approx(STEPS * 2 * 3 / 4 * gradient, rel=0.03)
    assert sent[1] < 0.2 * sent[0]


@pytest.mark.parametrize("shared", [[FOUR, SPARSE, SHARDED], VOTES])
@pytest.mark.slow
def test_blocks_can_be_resumed_and_replayed(peers, tmp_path, shared):
    finished = peers(shared, "learners.checkpoint_every=6")
    first = min((finished.folder / "checkpoints").iterdir())
    resumed = billow.resume(first, out=tmp_path / "resumed", inline=True)
    assert first.name == "step-000006"
    assert resumed.summary["weights_digest"] == finished.summary["weights_digest"]
    assert main(["replay-step", str(finished.folder), "3"]) == 0


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ([*VOTES, "reducer.averaging=Ring"], "partial sums cannot be verified"),
        ([*MEDIAN, "reducer.averaging=Ring"], "needs the individual gradients"),
        ([SPARSE, "reducer.use=learners.reducers.reducer:Reducer"], "because of reducer.use"),
        (["learners.count=1", f"reducer.attacks={FLIP}"], "numbered 0 to 0"),
        (["learners.count=7", MESH], "outside the 2 x 3 mesh"),
    ],
)
def test_options_that_do_not_combine_are_refused(run_small, settings, message):
    with pytest.raises(ConfigError, match=message):
        run_small(*settings, inline=True)


@pytest.mark.medium
def test_an_inline_run_needs_none_of_the_clusters_interfaces(peers):
    peers([FOUR], "cluster.interfaces=[absent0, absent1]")
