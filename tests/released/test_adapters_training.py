"""The released aggregators, reducer actors and training loop still compute what they did."""

from dataclasses import replace
from functools import partial
from pkgutil import resolve_name

import numpy as np
import pytest
import torch
from learners.peers.learner import PeerLearner
from learners.reducers.averager import Averager
from learners.reducers.checked import CheckedReducer

from benchmarks.simulators.peers import together
from learners.autoencoder import PointCloudVAE
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.peers import chunks, distributed
from learners.reducers import mean, median
from learners.reducers.compression import CompressingReducer, HardThreshold
from learners.reducers.reducer import Reducer
from tests.support.blocks import use_stepwise_loop
from workflow import adding, checking, links, reducing
from workflow.averaging import Ring
from workflow.averaging.blocks import Block, Contribution
from workflow.averaging.schemes import GroupSpec
from workflow.errors import PayloadLost, QuorumError
from workflow.runtime.dispatcher import Dispatcher, DriverContext, RestartBudget
from workflow.runtime.executor import InlineExecutor, _Raised
from workflow.state.journal import Journal
from workflow.state.ledger import Ledger
from workflow.types import Batch, Gradient

VALUES = np.random.default_rng(0).standard_normal((3, 10), dtype=np.float32)
GRADIENTS = {
    f"learner-{i}": Gradient(
        learner=f"learner-{i}", step=0, part=i, values=values, rows=(), digest=""
    )
    for i, values in enumerate(VALUES)
}
SHORT = ("limits.max_steps=5", "replay.batches_per_sample=8", "learners.count=3")
SPARSE = "reducer.compression={use: 'learners.reducers.compression:HardThreshold', refresh: 1}"
COUNT = "reducer.count=2"


@pytest.fixture
def driver(tmp_path):
    executor = InlineExecutor()
    with Journal(tmp_path / "run.jsonl", "run") as journal:
        yield DriverContext(
            host=executor,
            inbox=Dispatcher(executor),
            ledger=Ledger(),
            journal=journal,
            restarts=RestartBudget(limit=9),
            patience_s=60,
        )


def starter(driver, kind, attacks=(), **arguments):
    """Return a `start` for replicas of a reducer. `attacks` maps names to factors."""

    def start(name):
        attack = (lambda values, **_: attacks[name] * values) if name in attacks else None
        own = {"use": kind, "attack": attack, **arguments}
        return driver.host.start(name, "reducer", CheckedReducer, own)

    return start


def single(driver):
    return reducing.OneReducer(driver, start=starter(driver, Reducer, rule=mean, quorum=1))


def sharded(driver, attacks=(), first=0):
    start = starter(driver, Averager, attacks)
    return adding.SeveralReducers(
        driver, start=start, count=2, averaging=Ring(), quorum=1, first=first
    )


def replicated(driver, attacks=()):
    start = starter(driver, Reducer, attacks, rule=mean, quorum=1)
    return checking.CheckedReducers(driver, start=start, copies=3)


def replica_groups(driver, attacks=()):
    groups = [sharded(driver, attacks, first) for first in (0, 2, 4)]
    return resolve_name("workflow.crews:CheckedCrews")(driver, groups)


def reduce(aggregator, gradients=GRADIENTS):
    """Return the metadata and the values of an update."""
    results = []
    offered = reducing.Offered(
        step=0, payloads=gradients, expected=[*gradients], decided=lambda *r: results.append(r)
    )
    aggregator.reduce(offered)
    ((metadata, update),) = results
    return metadata, (update.payloads[0] if isinstance(update, reducing.Sealed) else update).values


@pytest.mark.parametrize("make", [single, sharded, replicated, replica_groups])
def test_an_aggregator_returns_the_mean_despite_a_dead_reducer_and_a_lost_gradient(driver, make):
    aggregator = make(driver)
    driver.inbox.turn(0)
    driver.host.kill(aggregator.nodes[0])
    assert np.array_equal(reduce(aggregator)[1], mean(VALUES))
    assert driver.restarts.count == 1

    metadata, values = reduce(aggregator, GRADIENTS | {"learner-2": _Raised(PayloadLost("gone"))})
    assert np.array_equal(values, mean(VALUES[:2]))
    assert metadata["missing"] == ["learner-2"]

    saved = aggregator.state()
    aggregator.load_state(lambda name: saved.get(name, {}))
    assert aggregator.state().keys() == saved.keys()


@pytest.mark.parametrize(
    ("make", "excluded"),
    [(replicated, {"reducer-1"}), (replica_groups, {"reducer-0", "reducer-1"})],
)
def test_replicas_outvote_one_that_differs(driver, make, excluded):
    metadata, values = reduce(make(driver, {"reducer-1": -1}))
    assert np.array_equal(values, mean(VALUES))
    assert metadata["suspects"].keys() == excluded
    with pytest.raises(QuorumError, match="fewer than 2 reducers"):
        reduce(make(driver, {"reducer-1": -1, "reducer-2": 2}))


def test_reducers_compare_gradients_and_time_their_links(driver):
    aggregator, results = sharded(driver), []
    driver.inbox.turn(0)
    aggregator.compare([*GRADIENTS.values()], results.append)
    aggregator.nodes[1].host = "elsewhere"
    links.LinkTimes(driver, aggregator.nodes, measured=results.append, lose=aggregator.lose)
    while len(results) < 2:
        driver.inbox.turn(0)
    assert results[0].shape == (3, 3)
    assert results[1].slower.keys() == {(0, 1), (1, 0)}
    assert adding.patience([1.0, 1.0]) == 1.5


def test_an_update_is_resent_once_from_the_copies_that_are_left(driver):
    sent = reducing.Sent(update=reducing.Sealed(payloads=[_Raised(PayloadLost("")), 1], digest="d"))
    assert [sent.left_for("learner-0", driver.host) for _ in range(2)] == [True, False]
    assert sent.order()[1].items == [1]


def test_a_compressing_reducer_carries_the_rest():
    reducer = CompressingReducer(rule=mean, quorum=1, compression=HardThreshold(density=0.2))
    memory, names = {}, [*GRADIENTS]
    _, update = reducer.reduce(0, [*GRADIENTS.values()], names, names, memory=memory)
    left = np.mean([state["left"] for state in memory.values()], axis=0)
    assert update.values + left == pytest.approx(mean(VALUES), abs=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize(
    "settings",
    [
        ("reducer.replicas=3",),
        (COUNT, SPARSE, "reducer.sends=weights"),
        ("reducer.redundancy=3", "learners.attacks={1: {use: 'learners.attacks:SignFlip'}}"),
    ],
    ids=["replicas", "sharded", "votes"],
)
def test_the_training_loop_survives_a_death_with_the_weights_of_a_run(
    run_small, reference_run, monkeypatch, settings
):
    def kill(run):
        if run.training.steps == 2 and not killed:
            killed.append(run.host.kill(run.team.members["learner-2"].node))

    expected, killed = reference_run(*SHORT, "learners.count=4", *settings), []
    use_stepwise_loop(monkeypatch)
    finished = run_small(*SHORT, "learners.count=4", *settings, inline=True, on_turn=kill)
    assert finished.summary["weights_digest"] == expected.summary["weights_digest"]
    assert "learner-2" in [event["learner"] for event in finished.events("learner/lost")]
    assert not finished.events("reduce/block")


class Normalising(Averager):
    """Sees the whole update, and takes only the released arguments."""

    def __init__(self, *, rule, compression):
        super().__init__(rule=rule, compression=compression)

    def conclude(self, *arguments):
        metadata, update = super().conclude(*arguments)
        return metadata, replace(update, values=update.values / np.float32(metadata["norm"]))


@pytest.mark.medium
@pytest.mark.parametrize(
    "settings", [(SPARSE, "reducer.averaging=Ring"), ("reducer.rule=median", "reducer.replicas=3")]
)
def test_a_subclass_of_averager_still_serves_as_reducer_use(run_small, monkeypatch, settings):
    run = partial(run_small, *SHORT, COUNT, f"reducer.use={__name__}:Normalising", *settings)
    finished = run(inline=True, name="blocks")
    use_stepwise_loop(monkeypatch)
    expected = run(inline=True, name="steps")
    assert finished.summary["training_steps"] == 5, finished.explain()
    assert finished.summary["weights_digest"] == expected.summary["weights_digest"]


def test_peer_learners_train_a_block_together():
    model = PointCloudVAE(points=8, features=3, encoder=(4,), decoder=(4,), latent=2, device="cpu")
    arguments = {"model": model, "optimizer": Adam(lr=1e-2), "seed": 1}
    learners = [PeerLearner(name=str(i), rule=median, gradients=2, **arguments) for i in (0, 1)]
    clouds = np.random.default_rng(0).standard_normal((2, 4, 8, 3), np.float32)
    batches = [
        Batch(step=0, part=i, arrays={"particles": cloud}, rows=(), from_now=0, seed=i)
        for i, cloud in enumerate(clouds)
    ]
    assert learners[0].describe("127.0.0.1", ())[1] == learners[0].size
    place = partial(GroupSpec, size=2, addresses=("127.0.0.1",), timeout_s=60, secret=bytes(32))
    endpoints = [learners[i].listen(place(scheme="gloo", rank=i)) for i in (0, 1)]
    assert together(lambda learner: learner.connect(endpoints, None), learners) == [None, None]
    inputs = [Contribution(str(i), i, (i,)) for i in (0, 1)]
    block = Block(number=1, steps={0: inputs}, aggregators=(0, 1), replicas=1, timeout_s=60)
    reports = together(lambda i: learners[i].train(block, [batches[i]]), (0, 1))

    before = TorchLearner(name="untrained", **arguments).digest()
    assert reports[0].weights == reports[1].weights != before
    assert learners[0].state()["optimizer/last_step"] == 0
    for learner in learners:
        learner.roll_back(1)
        assert learner.digest() == before


def test_the_means_on_a_device_give_inner_products():
    out = torch.empty(10)
    products = chunks.device_mean([*torch.from_numpy(VALUES)], out)
    stacked = np.vstack([VALUES, mean(VALUES)])
    assert np.array_equal(out.numpy(), stacked[-1])
    assert products == pytest.approx(stacked @ stacked.T, rel=1e-5)
    assert issubclass(distributed.NcclTransport, distributed.NcclCollectives)  # it needs a GPU


@pytest.mark.parametrize(("rule", "expected"), [(mean, np.mean), (median, np.median)])
def test_the_chunk_aggregator_returns_the_inner_products(rule, expected):
    rows = np.random.default_rng(0).standard_normal((5, 100), np.float32)
    aggregate = partial(chunks.ChunkAggregator(), rule, [*torch.from_numpy(rows)])
    out = torch.empty(100)
    products = aggregate(out, buffers=None, measure=True)
    both = np.vstack([rows, expected(rows, axis=0)])
    assert out.numpy() == pytest.approx(both[-1], abs=1e-6)
    assert products == pytest.approx(both @ both.T, abs=1e-4)
    rows[0, 0] = np.nan
    with pytest.raises(ValueError, match="non-finite"):
        aggregate(out, buffers=None, measure=True)
