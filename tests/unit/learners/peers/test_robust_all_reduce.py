"""Seven ranks apply each rule on the path of GPUs, and refuse a step that was tampered with."""

from collections import Counter

import numpy as np
import pytest
import torch

from learners import reducers
from learners.peers import chunks
from learners.peers.agreement import Disagreement
from learners.peers.direct import DirectAllReduce
from learners.peers.in_process import InProcessTransport
from learners.peers.phases.confirmation import LINE, UpdateChecksum
from learners.peers.phases.momentum import Momentum
from learners.reducers import NearestNeighbourMixing, TrimmedMean
from learners.reducers.pairwise import precise_gram
from learners.reducers.tolerance import rule_for_remaining, with_tolerance
from learners.runtime import devices
from workflow.averaging.blocks import Block, Contribution, StepReport
from workflow.averaging.schemes import GLOO_COLLECTIVE, GroupSpec
from workflow.averaging.traits import RuleTraits
from workflow.training.planners.disputes import disputing_pairs

RANKS, SIZE = 7, 4501
FAULTY = 2
RULES = {name: getattr(reducers, name) for name in reducers.NAMES[1:]}


def mixing(f):
    return NearestNeighbourMixing(rule=TrimmedMean(trim=f), max_byzantine=f)


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(chunks, "BUCKET", 1600)


@pytest.fixture(params=["CPU", "GPU"])
def operations(request, monkeypatch):
    monkeypatch.setattr(devices, "is_on_host", lambda values: request.param == "CPU")


def gradients(case, seed=0, count=RANKS):
    rng = np.random.default_rng(seed)
    rows = rng.normal(size=SIZE) + rng.normal(size=(count, SIZE))
    if case == "plane":  # in which the neighbours differ from row to row
        rows = rng.normal(size=(count, 2)) @ rng.normal(size=(2, SIZE))
    rows[:, :50] = 0  # ties
    rows[3] *= {"flipped": -10, "huge": 1e30}.get(case, 1)
    if case == "NaN":
        rows[3, 2000] = np.nan
    return rows.astype(np.float32)


class Group:
    """Ranks that take turns in this thread."""

    def __init__(self, rule, *, faults=1, momentum=0.0, ranks=RANKS, **roles):
        shared = {"size": ranks, "addresses": (), "timeout_s": 1, "secret": b"secret"}
        specs = [GroupSpec(scheme=GLOO_COLLECTIVE, rank=i, **shared) for i in range(ranks)]
        self.transports = [*map(InProcessTransport, specs)]
        self.momenta = [Momentum(momentum) for _ in specs]
        self.inputs = [Contribution(str(i), i, (i,)) for i in range(ranks)]
        roles = {"aggregators": (*range(ranks),), "replicas": faults + 1} | roles
        self.ranks = []
        for transport, own in zip(self.transports, self.momenta, strict=True):
            transport.connect(self.transports)
            self.ranks.append(
                DirectAllReduce(
                    transport,
                    rule,
                    size=SIZE,
                    parameters=SIZE,
                    voting=False,
                    gram_chunks=ranks if RuleTraits.of(rule).uses_gram else 1,
                    momentum=own if momentum else None,
                )
            )
            self.ranks[-1].prepare(Block(number=0, steps={}, timeout_s=1, **roles))

    def step(self, rows):
        """Return each rank's update, or its error."""
        self.reports = [StepReport() for _ in self.ranks]
        running, results = {}, {}
        for i, rank in enumerate(self.ranks):
            rank.begin(0, self.inputs, {str(i): torch.tensor(rows[i])})
            running[i] = rank.run(self.reports[i])
        while len(results) < len(running):
            for i in sorted(running.keys() - results.keys()):
                try:
                    next(running[i])
                except StopIteration as end:
                    results[i] = end.value.numpy().copy()
                except Disagreement as error:
                    results[i] = error
        return [results[i] for i in range(len(results))]

    def tamper(self, exchange, change):
        """Let the faulty rank change its messages of one exchange. `change` gets their receiver."""
        transport = self.transports[FAULTY]
        honest, numbers = transport.start, iter(range(99))

        def start(send, receive):
            if next(numbers) == exchange:
                send = {peer: [one.clone() for one in message] for peer, message in send.items()}
                for peer, message in send.items():
                    change(peer, message)
            return honest(send, receive)

        transport.start = start


def assert_close(update, expected):
    assert np.linalg.norm(update - expected.astype(float)) < 1e-6 * np.linalg.norm(expected)


@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize("case", ["plane", "flipped", "huge", "NaN"])
@pytest.mark.parametrize("name", RULES)
def test_all_ranks_get_the_update_of_the_whole_rule(name, case):
    rows = gradients(case)
    group = Group(RULES[name])
    first, *others = group.step(rows)
    assert all(np.array_equal(first, other) for other in others)
    usable = rows[np.isfinite(rows).all(axis=1)]
    rule = rule_for_remaining(RULES[name], remaining=len(usable), gone=RANKS - len(usable))
    assert_close(first, rule(usable))
    stacked = np.vstack([usable, first]).astype(float)
    norms = np.linalg.norm(stacked, axis=1)
    reported = sum(report.gram for report in group.reports if report.gram is not None)
    assert np.abs((reported - stacked @ stacked.T) / np.outer(norms, norms)).max() < 1e-5


@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("case", ["plane", "flipped", "huge"])
def test_mixing_and_sorting_follow_their_definitions(case, f):
    for seed in range(8):
        rows = gradients(case, seed, count=7 + seed)
        exact, count = rows.astype(float), len(rows)
        nearest = np.linalg.norm(exact[:, None] - exact, axis=2).argsort(axis=1)[:, : count - f]
        assert_close(mixing(f)(rows), np.sort(exact[nearest].mean(1), axis=0)[f:-f].mean(0))
        assert_close(TrimmedMean(trim=f)(rows), np.sort(exact, axis=0)[f:-f].mean(0))
        assert_close(reducers.median(rows), np.median(exact, axis=0))
        central = np.abs(exact - np.median(exact, axis=0)).argsort(axis=0)[: count - f]
        around = np.take_along_axis(exact, central, axis=0).mean(0)
        assert_close(reducers.MeanAroundMedian(max_byzantine=f)(rows), around)


@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize("count", [1, 3, 11, 40, 129])
@pytest.mark.parametrize("size", [1, 700])
def test_the_inner_products_are_numpys(count, size):
    rows = np.random.default_rng(0).standard_normal((count, size), np.float32)
    exact = rows.astype(float)
    np.testing.assert_allclose(precise_gram(rows), exact @ exact.T, atol=1e-11)


@pytest.mark.parametrize("name", ["median", "trimmed_mean", "mixed_trimmed_mean", "bulyan"])
def test_fewer_aggregators_change_no_bit(name):
    rows = gradients("plane")
    few = Group(RULES[name], aggregators=(1, 4, 5), replicas=3, traced=True)
    assert np.array_equal(few.step(rows)[0], Group(RULES[name]).step(rows)[0])


@pytest.mark.parametrize("by_column", [False, True])
def test_a_users_rule_gets_arrays_that_it_may_overwrite(by_column):
    def rule(gradients):
        gradients.sort(axis=0)
        return gradients[len(gradients) // 2]

    rule.by_column = by_column
    rows = gradients("flipped")
    assert np.array_equal(Group(with_tolerance(rule, 1)).step(rows)[0], np.median(rows, axis=0))


@pytest.mark.parametrize(("ranks", "faults"), [(7, 1), (7, 3), (32, 1), (32, 5)])
def test_the_small_messages_grow_only_with_the_square_of_the_learners(ranks, faults):
    group = Group(mixing(faults), faults=faults, ranks=ranks)
    group.step(gradients("flipped", count=ranks))
    sent = max(transport.sent_bytes for transport in group.transports)
    assert 0 < sent - (faults + 2) * 4 * SIZE * (ranks - 1) / ranks < 8 * (faults + 4) * ranks**2


def add_to(values, dtype=torch.float32):
    values.view(dtype)[values.view(dtype).abs().argmax()] *= 1.01


def flip_a_bit(values):
    values.view(torch.int32)[-1] ^= 1


def swap_two(values):
    values[-2:] = values[-2:].flip(0)


def negate_two(values):
    values[[-1, -3]] *= -1


def to(*peers, change, place=0):
    return lambda peer, message: change(message[place]) if not peers or peer in peers else None


# A step has four buckets of gradients, two exchanges of inner products, and then the results.
GRADIENTS, TRIANGLES, SUMS, RESULTS = 0, 4, 5, 6
FAULTS = {
    "a gradient that differs between its receivers": (GRADIENTS, to(4, change=add_to)),
    "inner products for one who sums them": (TRIANGLES, to(6, change=flip_a_bit)),
    "inner products for all": (TRIANGLES, to(change=lambda x: add_to(x, torch.float64))),
    "inner products for those who sum": (TRIANGLES, to(0, 1, 4, 5, 6, change=flip_a_bit)),
    "a sum for one": (SUMS, to(5, change=lambda x: add_to(x[:4], torch.float64))),
    "a sum for all": (SUMS, to(change=lambda x: add_to(x[:4], torch.float64))),
    "a checksum of inner products": (SUMS, to(5, change=flip_a_bit)),
    "a result for all": (RESULTS, to(change=add_to, place=-1)),
    "a result for one who checks it": (RESULTS, to(3, change=add_to, place=-1)),
    "one bit of a result": (RESULTS, to(6, change=flip_a_bit, place=-1)),
    "the order of two values": (RESULTS, to(6, change=swap_two, place=-1)),
    "two signs": (RESULTS, to(6, change=negate_two, place=-1)),
}


@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize("fault", FAULTS)
def test_all_ranks_refuse_a_step_with_a_false_message_and_keep_their_momentum(fault):
    group = Group(mixing(1), momentum=0.8)
    group.step(gradients("plane", seed=1))
    before = [own.state(f"momentum/{i}")["residual 1"] for i, own in enumerate(group.momenta)]
    group.tamper(*FAULTS[fault])
    assert all(isinstance(result, Disagreement) for result in group.step(gradients("plane")))
    after = [own.state(f"momentum/{i}")["residual 1"] for i, own in enumerate(group.momenta)]
    assert np.array_equal(before, after)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_traced_step_pairs_no_two_honest_ranks_whoever_reports(fault):
    group = Group(mixing(1), replicas=3, traced=True)
    group.tamper(*FAULTS[fault])
    faults = {rank: error.fault for rank, error in enumerate(group.step(gradients("plane")))}
    assert disputing_pairs(faults, group.inputs, ())
    for mask in range(2**RANKS):
        reported = {rank: fault for rank, fault in faults.items() if mask >> rank & 1}
        assert all(FAULTY in pair for pair in disputing_pairs(reported, group.inputs, ()))


def test_a_rank_whose_checksum_is_wrong_contradicts_all_others():
    group = Group(mixing(1), replicas=3, traced=True)
    group.ranks[FAULTY]._checksum = lambda update: "wrong"
    faults = {rank: error.fault for rank, error in enumerate(group.step(gradients("plane")))}
    ends = Counter(rank for pair in disputing_pairs(faults, group.inputs, ()) for rank in pair)
    assert ends == dict.fromkeys(range(RANKS), 1) | {FAULTY: RANKS - 1}


@pytest.mark.parametrize("name", ["mixed_trimmed_mean", "median"])
def test_another_processors_rounding_of_a_result_is_accepted_by_all(name):
    group = Group(RULES[name])
    group.ranks[FAULTY].corrupt = lambda values, step: np.nextafter(values, np.inf)
    first, *others = group.step(gradients("plane"))
    assert all(np.array_equal(first, other) for other in others)
    assert not np.array_equal(first, Group(RULES[name]).step(gradients("plane"))[0])


def test_the_checksum_of_a_gpu_shows_reordered_lines_and_differs_between_groups(monkeypatch):
    monkeypatch.setattr(devices, "is_on_host", lambda values: False)
    values = torch.randn(3 * LINE + 5, generator=torch.Generator().manual_seed(0))
    checksum, other = (UpdateChecksum(key, len(values), values.device) for key in (b"a", b"b"))
    lines = [values[LINE : 2 * LINE], values[:LINE], values[2 * LINE :]]
    assert checksum(values.clone()) == checksum(values) != other(values)
    assert checksum(torch.cat(lines)) != checksum(values)
