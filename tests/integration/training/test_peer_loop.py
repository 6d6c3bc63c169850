"""Learners that all-reduce among themselves end with the bits of a run through one reducer."""

import threading
from concurrent.futures import Future

import pytest
import torch

import billow
from learners.learner import TorchLearner
from learners.peers.direct import DirectAllReduce
from learners.peers.learner import PeerLearner
from learners.peers.shared_memory import SharedMemoryTransport
from tests.support.runs import small_config
from tests.support.threaded_executor import Killed, use_threads
from workflow.averaging.mesh import mesh
from workflow.cli.app import main
from workflow.driver.plan import plan as make_plan
from workflow.errors import ConfigError, PayloadLost
from workflow.training import peer_loop

STEPS = 14
SHORT = (f"limits.max_steps={STEPS}", "replay.batches_per_sample=8")
FOUR, FIVE = "learners.count=4", "learners.count=5"
MEDIAN = (FIVE, "reducer.rule=median")
VOTES = (FIVE, "reducer.redundancy=3", "replay.micro_batches=2")
SPARSE = "reducer.compression={use: 'learners.reducers.compression:HardThreshold', refresh: 1}"
SHARDED = "reducer.sends=weights"
FLIP = "{1: {use: 'learners.attacks:SignFlip'}}"
NAN = "learners.attacks={1: {use: 'learners.attacks:NotANumber'}}"
MESH = "reducer.averaging={use: 'workflow.averaging:Mesh', rows: 2, columns: 3}"


@pytest.fixture
def peers(run_small, reference_run):
    """Run with `shared` and `own` settings, and compare with one reducer and `shared` alone."""
    threads, mode = torch.get_num_threads(), torch.get_deterministic_debug_mode()

    def run(shared, *own, **options):
        expected = reference_run(*SHORT, *shared).summary
        torch.set_num_threads(1)
        with pytest.MonkeyPatch.context() as patch:
            use_threads(patch)
            patch.setattr(peer_loop, "LEAST_S", 60)  # a busy machine must not cause a timeout
            finished = run_small(*SHORT, *shared, *own, inline=True, **options)
        summary = finished.summary
        assert summary["weights_digest"] == expected["weights_digest"], finished.explain()
        assert [e["step"] for e in finished.events("reduce/update")] == [*range(STEPS)]
        assert summary["weights_agree"]
        assert summary["ledger_closed"]
        return finished

    yield run
    torch.set_num_threads(threads)
    torch.set_deterministic_debug_mode(mode)


def in_blocks(finished):
    return [e["step"] + i for e in finished.events("reduce/block") for i in range(e["value"])]


def strike(monkeypatch, action, *, after_exchange=False):
    """Call `action` once, in step 5 of learner-1."""
    aggregate, pending = PeerLearner._aggregate, [action]

    def faulty(self, transport, step, *rest):
        update = aggregate(self, transport, step, *rest) if after_exchange else None
        if (self.name, step) == ("learner-1", 5) and pending:
            pending.pop()()
        return update if after_exchange else aggregate(self, transport, step, *rest)

    monkeypatch.setattr(PeerLearner, "_aggregate", faulty)


def die():
    raise Killed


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
def test_every_algorithm_runs_on_the_learners(peers, shared, own, plan):
    finished = peers(shared, *own)
    assert in_blocks(finished) == [*range(STEPS)], finished.events("reduce/rolled_back")
    assert [e["plan"] for e in finished.events("reduce/group")] == [plan]


class HalfSteps(TorchLearner):
    def step(self, step, flat):
        super().step(step, flat * 0.5 ** (step % 2))


class OwnUpdates(TorchLearner):
    def apply(self, update, digest=""):
        return super().apply(update, digest)


def test_a_subclass_runs_in_blocks_unless_they_would_bypass_it(peers, reference_run, tmp_path):
    halved = peers([f"learners.use={__name__}:HalfSteps"], name="halved")
    assert in_blocks(halved) == [*range(STEPS)]
    assert halved.summary["weights_digest"] != reference_run(*SHORT).summary["weights_digest"]
    assert not make_plan(small_config(tmp_path, f"learners.use={__name__}:OwnUpdates")).on_learners


def test_gradient_statistics_equal_those_of_one_reducer(peers, reference_run):
    expected = reference_run(*SHORT, FOUR).events("reduce/update")
    for ours, theirs in zip(peers([FOUR]).events("reduce/update"), expected, strict=True):
        for key in ("norm", "norms", "cosines", "agreement"):
            assert ours[key] == pytest.approx(theirs[key], rel=1e-4, abs=1e-5)


@pytest.mark.parametrize(
    ("shared", "own", "after_exchange"),
    [
        ([FOUR], [], False),
        ([FOUR], [], True),
        ([FIVE], [MESH], False),
        ([FOUR, SPARSE], [], True),
        ([FOUR], [SHARDED], True),
        (VOTES, [], False),
    ],
)
@pytest.mark.slow
def test_a_death_within_a_block_changes_no_bit(peers, monkeypatch, shared, own, after_exchange):
    strike(monkeypatch, die, after_exchange=after_exchange)

    def delay_the_replacement(run):
        if run.training.steps in range(1, 10):
            run.team.hold()
            run.team.release = lambda: None
        else:
            vars(run.team).pop("release", None)

    finished = peers(shared, *own, on_turn=delay_the_replacement)
    assert [e["learner"] for e in finished.events("learner/lost")] == ["learner-1"]
    assert "learner-1" not in finished.events("reduce/group")[1]["learners"]
    assert 5 in in_blocks(finished)


@pytest.mark.slow
def test_a_stalled_learner_is_left_out_and_catches_up(peers, monkeypatch):
    wake = threading.Event()
    strike(monkeypatch, lambda: wake.wait(120))
    finished = peers(
        [FOUR], "reducer.timeout_s=8", on_turn=lambda run: run.training.steps > 7 and wake.set()
    )
    assert "learner-1" in {e["learner"] for e in finished.events("learner/late")}
    assert finished.summary["learners_alive"] == 4
    assert finished.summary["restarts"] == 0


@pytest.mark.parametrize("shared", [MEDIAN, VOTES])
def test_a_corrupt_shard_is_rejected_and_its_learner_stops_aggregating(peers, shared):
    finished = peers(shared, f"reducer.attacks={FLIP}")
    assert set(finished.summary["suspects"]) == {"learner-1"}
    assert in_blocks(finished) == [*range(1, STEPS)]


@pytest.mark.parametrize("shared", [[FIVE], MEDIAN, VOTES])
@pytest.mark.slow
def test_different_results_for_different_peers_are_rejected(peers, monkeypatch, shared):
    gather = DirectAllReduce._gather

    def deceive_rank_0(self, chunks):
        transport = self._transport
        if transport.group.rank == 1:
            transport.start = lambda send, receive: SharedMemoryTransport.start(
                transport, {**send, 0: [transport.allocate(len(t)) for t in send[0]]}, receive
            )
        gather(self, chunks)
        vars(transport).pop("start", None)

    monkeypatch.setattr(DirectAllReduce, "_gather", deceive_rank_0)
    finished = peers(shared)
    expected = "the weights differ" if shared == [FIVE] else "contradicted by learner-0"
    assert expected in finished.events("reduce/rolled_back")[0]["why"]


def test_an_outvoted_learner_is_excluded_and_blocks_resume(peers):
    finished = peers(VOTES, f"learners.attacks={FLIP}")
    assert [e["learner"] for e in finished.events("vote/excluded")] == ["learner-1"]
    assert STEPS - 1 in in_blocks(finished)


@pytest.mark.parametrize("rule", ["mean", "median", "trimmed_mean", "krum"])
@pytest.mark.slow
def test_a_gradient_that_is_not_finite_is_left_out_by_the_learners(peers, reference_run, rule):
    settings = [FOUR, f"reducer.rule={rule}", NAN]
    finished, expected = peers(settings), reference_run(*SHORT, *settings)
    assert set(finished.summary["suspects"]) == {"learner-1"}
    assert in_blocks(finished) == [*range(STEPS)]
    assert len(finished.events("reduce/rolled_back")) == 1
    assert finished.summary["ledger"] == expected.summary["ledger"]


@pytest.mark.slow
def test_an_aggregator_cannot_have_a_sound_gradient_left_out(peers, monkeypatch):
    agree = DirectAllReduce._agree_on_finite

    def frame_the_first(self, chunks, arrived):
        if self._rank == 1:
            arrived = {c: [rows[0] * float("nan"), *rows[1:]] for c, rows in arrived.items()}
        return agree(self, chunks, arrived)

    monkeypatch.setattr(DirectAllReduce, "_agree_on_finite", frame_the_first)
    finished = peers([*MEDIAN, NAN])
    assert set(finished.summary["suspects"]) == {"learner-1"}
    assert "aggregators disagree" in finished.events("reduce/rolled_back")[1]["why"]


def test_prefetched_batches_that_are_lost_are_drawn_again(run_small, monkeypatch):
    lost = Future()
    lost.set_exception(PayloadLost("its machine is gone"))

    def lose_batches(run):
        if run.training.steps >= 10 and run.training.between_steps() and not struck:
            struck.extend(step.batches.update({0: lost}) for step in run.feed.peek(99))

    struck = []
    use_threads(monkeypatch)
    finished = run_small(inline=True, on_turn=lose_batches)
    assert struck
    assert {len(e["used"]) for e in finished.events("reduce/update")} == {2}
    assert finished.summary["ledger_closed"]


def test_without_snapshots_a_replay_shard_returns_to_the_checkpoint(run_light):
    def kill_shard(run):
        run.keeper.wait()
        if run.training.steps == 9 and not struck:
            struck.append(run.host.kill(run.feed.shards[0]))

    struck = []
    sparse = "replay={now: 4, reservoir: 4, rows: 2, batches_per_sample: 0.5}"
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
    gradient = 4 * dense.run.team.able()[0].node.engine.size
    assert sent[0] == pytest.approx(STEPS * 2 * 3 / 4 * gradient, rel=0.01)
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
