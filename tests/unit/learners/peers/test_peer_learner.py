"""Buckets leave during the backward pass, and the device path equals the host path."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from benchmarks.simulators.peers import local_group, together
from learners.peers import chunks, direct
from learners.peers.gathered_mean import GatheredMean
from learners.peers.overlap import GradientCopier
from learners.peers.transport import ExchangeFailed, complete
from learners.reducers import means
from learners.reducers.angles import cosines
from learners.reducers.rules import Mean, Median, TrimmedMean
from learners.state.layout import FlatLayout
from workflow.averaging.blocks import Block, Contribution, StepReport

GPU = pytest.param("cuda", marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU"))


def backward_of(network, loss):
    layout = FlatLayout(network.parameters(), flags=True)

    def backward(out):
        layout.clear_gradients()
        loss().backward()
        device = next(network.parameters()).device
        flat = torch.empty(layout.size, device=device) if out is None else out
        layout.pack(flat)
        return {}, flat

    return backward


@pytest.mark.parametrize("device", ["cpu", GPU])
def test_later_layers_are_complete_before_earlier_ones_are_computed(device):
    frozen = nn.Linear(4, 4).requires_grad_(False)
    network = nn.Sequential(nn.Linear(3, 4), frozen, nn.Linear(4, 2)).to(device)
    backward = backward_of(network, lambda: network(torch.ones(3, device=device)).square().sum())
    expected = backward(None)[1].cpu()
    out, early = torch.full(expected.shape, torch.nan, pin_memory=device == "cuda"), []

    def ready(first, last):
        assert torch.equal(out[first:last], expected[first:last])
        early.extend([last - first] if network[0].bias.grad is None else [])

    GradientCopier([*network.parameters()]).fill(out, backward, ready)
    assert max(early) == 20 + 10
    assert torch.equal(out, expected)


def test_overlap_is_given_up_if_a_gradient_arrives_in_two_portions():
    layer, x = nn.Linear(2, 2), torch.ones(2, requires_grad=True)
    backward = backward_of(layer, lambda: layer(checkpoint(layer, x, use_reentrant=True)).sum())
    copier, out = GradientCopier([*layer.parameters()]), torch.empty(8)
    with pytest.raises(ExchangeFailed, match="accumulated twice"):
        copier.fill(out, backward, lambda *_: None)
    copier.fill(out, backward, lambda *_: pytest.fail("sent early"))
    assert torch.equal(out, backward(None)[1])


@pytest.mark.parametrize(("rule", "replicas"), [(Mean(), 1), (Median(), 2)])
@pytest.mark.parametrize("size", [2, 1001])
def test_buckets_over_gloo_give_the_bits_of_the_whole_rule(monkeypatch, rule, replicas, size):
    monkeypatch.setattr(chunks, "BUCKET", 300)
    gradients = np.random.default_rng(0).normal(size=(4, size)).astype(np.float32)
    inputs = [Contribution(str(i), i, (i % 3,)) for i in range(4)]
    block = Block(number=0, steps={}, aggregators=(0, 1, 2), replicas=replicas, timeout_s=60)

    def reduce(transport):
        rank = transport.group.rank
        own = {c.name: torch.tensor(gradients[c.part]) for c in inputs if rank in c.ranks}
        step = direct.DirectAllReduce(transport, rule, size=size, parameters=size - 1, voting=False)
        step.prepare(block)
        step.begin(0, inputs, own)
        step.ready(rank * size // 2, size - 1)  # each rank is at another point of its pass
        return step.finish(StepReport())

    with local_group("gloo", 3) as transports:
        for update in together(reduce, transports):
            np.testing.assert_array_equal(update.numpy(), rule(gradients))


def test_the_learners_trim_as_many_values_after_rejecting_a_gradient():
    gradients = np.random.default_rng(0).normal(size=(7, 101)).astype(np.float32)
    gradients[2, 50] = np.nan
    inputs = [Contribution(str(i), i, (i % 3,)) for i in range(7)]
    block = Block(number=0, steps={}, aggregators=(0, 1, 2), replicas=1, timeout_s=60)

    def reduce(transport):
        rank = transport.group.rank
        own = {c.name: torch.tensor(gradients[c.part]) for c in inputs if rank in c.ranks}
        rule = TrimmedMean(trim=2)
        step = direct.DirectAllReduce(transport, rule, size=101, parameters=100, voting=False)
        step.prepare(block)
        step.begin(0, inputs, own)
        return step.finish(StepReport())

    expected = np.sort(np.delete(gradients, 2, axis=0), axis=0)[2:-2].mean(axis=0)
    with local_group("gloo", 3) as transports:
        for update in together(reduce, transports):
            np.testing.assert_allclose(update.numpy(), expected, atol=1e-6)


def test_angles_between_many_gradients_are_estimated_and_the_rest_is_exact():
    rng = np.random.default_rng(0)
    rows = (rng.normal(size=100_000) + rng.normal(size=(16, 100_000))).astype(np.float32)
    rows[3] *= -10
    mean, gram = means.mean_and_gram([*rows])
    stacked = np.vstack([rows, mean]).astype(np.float64)
    exact = stacked @ stacked.T
    np.testing.assert_allclose([gram[-1], np.diag(gram)], [exact[-1], np.diag(exact)], rtol=1e-4)
    assert 1e-3 < np.abs(cosines(gram) - cosines(exact)).max() < 0.08


@pytest.mark.parametrize(("spoilt", "quorum"), [((), 1), ((1,), 1), ((0, 3), 3)])
@pytest.mark.parametrize("senders", [1, 3])
def test_the_mean_in_one_exchange_equals_the_direct_all_reduce(spoilt, quorum, senders):
    gradients = np.random.default_rng(0).normal(size=(4, 101)).astype(np.float32)
    gradients[[*spoilt], -1] = np.inf
    inputs = [Contribution(str(i), i, (i % senders,)) for i in range(4)]
    block = Block(
        number=0, steps={}, aggregators=(0, 1, 2), replicas=1, timeout_s=60, quorum=quorum
    )

    def results(kind):
        def reduce(transport):
            mine = [c for c in inputs if transport.group.rank in c.ranks]
            own = {
                c.name: transport.allocate(101).copy_(torch.tensor(gradients[c.part])) for c in mine
            }
            report = StepReport(losses={c.name: ({"total": c.part / 3}, 0.0) for c in mine})
            step = kind(transport, Mean(), size=101, parameters=100, voting=False)
            step.prepare(block)
            step.begin(0, inputs, own)
            update = complete(step.run(report))
            values = None if update is None else update.tolist()
            return (values, report.totals, report.rejected, report.skipped), report.gram

        with local_group("shared_memory", 3) as transports:
            outcomes, grams = zip(*together(reduce, transports), strict=True)
        return outcomes, sum(gram for gram in grams if gram is not None)

    (found, gram), (expected, expected_gram) = (
        results(GatheredMean),
        results(direct.DirectAllReduce),
    )
    assert found == expected
    assert found[0][2] == tuple(map(str, spoilt))
    np.testing.assert_allclose(gram, expected_gram, atol=1e-3)
