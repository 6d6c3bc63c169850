"""The mean as an all-reduce, over real Gloo between threads, against plain PyTorch."""

import copy
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.simulators.peers import local_group, together
from learners.learner import TorchLearner
from learners.optimizers import SGD
from learners.peers import buckets, collective
from learners.peers.collective import CollectiveMean
from learners.peers.transport import ExchangeFailed, complete
from learners.peers.worker import Aggregation, Worker
from learners.reducers.angles import gram_matrix
from learners.reducers.reducer import gradient_stats
from learners.reducers.rules import Mean
from learners.state.layout import FlatLayout
from workflow.averaging.blocks import Block, Checks, Contribution, GradientShape, StepReport
from workflow.averaging.schemes import GLOO_COLLECTIVE, GroupSpec
from workflow.data.types import Batch


class Shuffled(nn.Module):
    """Its parameters are registered in another order than they are used."""

    def __init__(self):
        super().__init__()
        self.spare = nn.Linear(2, 2)
        self.wide = nn.ModuleList(nn.Linear(16, 16) for _ in range(6))
        self.norms = nn.ModuleList(nn.BatchNorm1d(16) for _ in range(6))
        self.frozen = nn.Linear(16, 16).requires_grad_(False)
        self.first = nn.Linear(3, 16)
        self.phase = nn.Parameter(torch.ones(16, dtype=torch.complex64))

    def forward(self, x):
        x = self.frozen((self.first(x) * self.phase).real)
        for wide, norm in zip(self.wide, self.norms, strict=True):
            x = norm(wide(x)).tanh()
        return x


class Model:
    def needs(self):
        return {"x": (3,)}

    def build(self):
        return Shuffled()

    def losses(self, network, arrays, generator=None):
        return {"total": (network(arrays["x"]) - 0.3).square().mean()}


class Doubling(TorchLearner):
    def backward(self, batch, out=None):
        terms, flat = super().backward(batch, out)
        return terms, flat.mul_(2)


def batch(step, part, spoilt=False):
    values = np.random.default_rng([step, part]).normal(size=(8, 3)).astype(np.float32)
    arrays = {"x": values * np.float32(np.nan if spoilt else 1)}
    return Batch(step=step, part=part, seed=step, arrays=arrays, sample_keys=(), from_now=0)


def learner(kind=TorchLearner):
    return kind(name="a", model=Model(), optimizer=SGD(lr=0.01, weight_decay=0.1), seed=0)


@contextmanager
def workers(count, kind):
    settings = Aggregation(rule=Mean(), gradients=count)
    group = [Worker(learner(kind), name=str(i), aggregation=settings) for i in range(count)]
    for one in group:
        one.warm_up(batch(0, 0))
    shape = group[0].describe("127.0.0.1", (), None, None)[1]
    shared = {"size": count, "addresses": ("127.0.0.1",), "timeout_s": 60, "secret": bytes(32)}
    specs = [GroupSpec(scheme=GLOO_COLLECTIVE, rank=rank, **shared) for rank in range(count)]
    endpoints = [one.listen(spec, shape) for one, spec in zip(group, specs, strict=True)]
    try:
        assert together(lambda one: one.connect(endpoints, None), group) == [None] * count
        yield group, shape
    finally:
        for one in group:
            one.roll_back(-1)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("ranks", "kind"),
    [((0, 1, 2), TorchLearner), ((0, 0, 2, 0, 2), TorchLearner), ((0, 1, 2), Doubling)],
    ids=["one each", "several or none", "own backward"],
)
def test_training_equals_that_of_one_learner_without_the_bad_gradients(monkeypatch, ranks, kind):
    monkeypatch.setattr(buckets, "CALL_VALUES", 20)
    spoilt = {(2, 1), (3, 1), (6, 0), (6, 2)}  # step and micro-batch
    inputs = [Contribution(f"g{part}", part, (rank,)) for part, rank in enumerate(ranks)]
    block = Block(
        number=0, steps=dict.fromkeys(range(8), inputs), aggregators=(), replicas=1, timeout_s=60
    )
    alone, losses = learner(kind), []
    for step in block.steps:
        good = [one.part for one in inputs if (step, one.part) not in spoilt]
        terms, gradients = zip(*(alone.backward(batch(step, part)) for part in good), strict=True)
        alone.step(step, torch.stack(gradients).mean(0))
        losses.append([one["total"] for one in terms])

    def train(rank):
        own = [(step, one.part) for step in block.steps for one in inputs if rank in one.ranks]
        return group[rank].train(block, [batch(*key, key in spoilt) for key in own])

    with workers(3, kind) as (group, shape):
        reports = together(train, range(3))
    assert len(shape.buckets) > 4
    assert [report.fault for report in reports] == [None] * 3
    assert len({report.weights for report in reports}) == 1
    for step, found in enumerate(reports[0].steps):
        assert found.rejected == tuple(f"g{part}" for at, part in sorted(spoilt) if at == step)
        assert [x for x in found.totals if x == x] == pytest.approx(losses[step], rel=1e-4)
    for name, values in alone.state().items():
        np.testing.assert_allclose(group[1].state()[name], values, atol=1e-5, err_msg=name)


def mean_of(gradients, step, *, quorum=1, checked=False, prepare=lambda transport: None):
    """Return each rank's update, or its error, and its report."""
    size = gradients.shape[1]
    inputs = [Contribution(str(i), i, (i,)) for i in range(len(gradients))]

    def compute(one, out, ready):
        out.copy_(torch.from_numpy(gradients[one.part]))

    def run(transport):
        prepare(transport)
        report, mean = StepReport(), CollectiveMean(transport, GradientShape(size, size, 0))
        mean.checker.checks = Checks(gradients=checked)
        mean.prepare(
            Block(
                number=0,
                steps={step: inputs},
                aggregators=(),
                replicas=1,
                timeout_s=0,
                quorum=quorum,
            )
        )
        try:
            return complete(mean.step(step, compute, report)), report
        except ExchangeFailed as error:
            return error, report

    with local_group("gloo", len(gradients)) as transports:
        return together(run, transports)


@pytest.mark.parametrize(("size", "error"), [(500, 1e-5), (300_000, 0.05)])
def test_norms_and_angles_are_measured_now_and_then(size, error):
    rng = np.random.default_rng(0)
    gradients = (rng.normal(size=(4, size)) + rng.normal(size=size)).astype(np.float32)
    gradients[3] *= -1000
    exact = gradient_stats(
        "0123", gram_matrix([*gradients, gradients.mean(0)]), Mean(), has_update=True
    )
    for rank, (_, report) in enumerate(mean_of(gradients, collective.MEASURE_EVERY)):
        name, found = str(rank), report.metrics
        assert found["norm"] == pytest.approx(exact["norm"], rel=1e-4)
        assert found["norms"] == pytest.approx({name: exact["norms"][name]}, rel=1e-4)
        for key in ("cosines", "agreement"):
            assert found[key] == pytest.approx({name: exact[key][name]}, abs=error)
    assert mean_of(gradients, 1)[0][1].metrics.keys() == {"norm"}


@pytest.mark.parametrize(
    ("values", "quorum", "mean", "skipped"),
    [
        ([1e30, 3e30], 1, 2e30, ""),
        ([3e38, 3e38], 1, 3e38, ""),
        ([np.inf, 5], 1, 5, ""),
        ([np.inf, 5], 2, None, "quorum: 1 usable of 2 required"),
    ],
)
def test_extreme_values(values, quorum, mean, skipped):
    gradients = np.array(values, np.float32)[:, None].repeat(3, axis=1)
    for update, report in mean_of(gradients, 1, quorum=quorum):
        assert report.skipped == skipped
        assert update is None if skipped else update.tolist() == pytest.approx([mean] * 3)


def test_no_rank_applies_a_sum_that_another_has_not_completed_or_has_received_wrongly():
    def leave(transport):
        if transport.group.rank == 1:
            all_reduce = transport.all_reduce
            transport.all_reduce = lambda values: (all_reduce(values)(), transport.close)[1]

    def garble(transport):
        if transport.group.rank == 1:
            all_reduce = transport.all_reduce

            def garbled(values):
                all_reduce(values)()
                return lambda: values.dtype == torch.float32 and values[0].add_(1)

            transport.all_reduce = garbled

    for prepare in leave, garble:
        found = mean_of(np.ones((3, 10), np.float32), 1, prepare=prepare)
        assert [type(update) for update, _ in found] == [ExchangeFailed] * 3


@pytest.mark.parametrize("damage", [1e3, np.nan])
def test_no_rank_applies_a_sum_that_all_have_received_far_too_large(damage):
    def garble(transport):
        all_reduce = transport.all_reduce

        def garbled(values):
            all_reduce(values)()
            return lambda: values.dtype == torch.float32 and values[0].add_(damage)

        transport.all_reduce = garbled

    found = mean_of(np.ones((3, 10), np.float32), 1, checked=True, prepare=garble)
    assert all("larger than the gradients" in str(update) for update, _ in found)


def train_block(group, steps, checks):
    inputs = [Contribution(str(rank), rank, (rank,)) for rank in range(len(group))]
    roles = {"aggregators": (), "replicas": 1, "timeout_s": 60}
    block = Block(number=0, steps=dict.fromkeys(steps, inputs), checks=checks, **roles)
    own = [[batch(step, rank) for step in steps] for rank in range(len(group))]
    return together(lambda rank: group[rank].train(block, own[rank]), range(len(group)))


@pytest.mark.medium
@pytest.mark.parametrize("large", [1, 2**15], ids=["scaled copies", "scaled bucket"])
def test_a_checked_step_has_the_bits_of_an_ordinary_one(monkeypatch, large):
    monkeypatch.setattr("learners.state.layout.LARGE_VALUES", large)
    digests = set()
    for every in (1, 50):
        monkeypatch.setattr(collective, "MEASURE_EVERY", every)
        with workers(3, TorchLearner) as (group, _):
            reports = train_block(group, range(1, 5), Checks(weights=True))
        digests |= {report.weights for report in reports}
        assert [bool(step.checksum) for step in reports[0].steps] == [True, False, False, False]
    assert len(digests) == 1


@pytest.mark.parametrize("factor", [1e5, np.nan])
def test_a_gradient_that_is_wrong_only_once_is_still_attributed(monkeypatch, factor):
    monkeypatch.setattr(collective, "SAMPLED", 100)
    with workers(2, TorchLearner) as (group, _):
        factors = iter([1, 1, factor])
        for parameter in group[1].wrapped.parameters()[3:4]:
            parameter.register_hook(lambda gradient: gradient * next(factors, 1))
        reports = train_block(group, range(1, 6), Checks(gradients=True))
    for report in reports:
        assert (len(report.steps), [rank for rank, _ in report.objection.norms]) == (2, [1])


def test_buckets_follow_the_order_of_arrival():
    large, small = 10**6, 10
    sizes = [small, *[large, small] * 4, small]
    arrival = [7, 8, 1, 2, 5, 6, 3, 4, 9]  # the first parameter is unused, the last comes late
    chosen = buckets.choose_buckets(sizes, arrival)
    assert sorted(i for bucket in chosen for i in bucket) == [*range(len(sizes))]
    large_ones = [[i for i in bucket if sizes[i] == large] for bucket in chosen]
    assert [*filter(None, large_ones)] == [[7], [1], [5], [3]]
    assert not any({0, 9} & {*bucket} for bucket in chosen[:3])
    assert buckets.choose_buckets([small] * 50, range(50)) == [range(50)]
    assert len(buckets.choose_buckets([large] * 1000, range(999, -1, -1))) == buckets.USUAL_BUCKETS


def test_a_fused_optimizer_updates_channels_last_weights_as_in_plain_pytorch():
    plain = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    ours, x = copy.deepcopy(plain), torch.randn(2, 3, 5, 5)
    layout = FlatLayout(ours.parameters())
    for network in plain, ours:
        network(x).square().sum().backward()
    layout.pack(flat := torch.empty(layout.size))
    layout.set_gradients(flat)
    for network in plain, ours:
        torch.optim.AdamW(network.parameters(), lr=0.1, fused=True).step()
    assert torch.equal(ours.weight, plain.weight)
