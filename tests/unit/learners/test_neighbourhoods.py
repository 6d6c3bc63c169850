"""Subgraphs and chunks give the outputs, losses and gradients of the whole graph."""

import numpy as np
import pytest
import torch

from learners import graph_network
from learners.networks import loss_terms, model_tensors
from learners.supervised import Supervised
from transforms import neighbourhoods
from transforms.graph import Graph, GraphNormaliser
from workflow.data.abilities.context_arrays import SEEDS
from workflow.data.abilities.ragged import join, split
from workflow.data.arrays import stored
from workflow.data.plugins import Call
from workflow.data.recipes import RawSamples
from workflow.data.types import Sample
from workflow.errors import DataError

NODES = 400
NORMALISER = GraphNormaliser(history=2)


def samples():
    """Three directed graphs, with unsorted and repeated edges, loops and unconnected nodes."""
    rng = np.random.default_rng(0)
    edges = rng.integers(NODES, size=(3, 2, 800)).astype(np.float32)
    return {
        "input": rng.normal(5, 2, (3, 2, NODES)),
        "target": rng.normal(5, 2, (3, 1, NODES)),
        "positions": rng.lognormal(3, 1, (3, 3, NODES)).astype(np.float32),
        "edges": np.concatenate([edges, edges[..., :100]], axis=-1),
    }


def moments_of(raw):
    first = {name: array[0] for name, array in raw.items()}
    return NORMALISER.measure(Sample(stream="", iteration=0, time_s=0, box=None, arrays=first))


def build(layers=2, **options):
    use = {"use": "learners.graph_network:GraphNetwork", "channels": 1, "history": 2}
    call = Call.of(use | {"layers": layers}, "network")
    model = Supervised(network=call, inputs=("input", "positions", "edges"), **options)
    torch.manual_seed(0)
    network = model.build()
    network.last.reset_parameters()
    return model, network


def tensors(model, arrays):
    return model_tensors(model, arrays, where="", device="cpu", step=0)


def whole_and_sampled(model, raw, seeds):
    moments = moments_of(raw)
    sampler = Graph(seeds=seeds).batch_sampler(model, NORMALISER)
    whole = RawSamples(raw, NORMALISER, moments).gather()
    return whole, sampler(raw, moments, np.random.default_rng(1))


@pytest.mark.parametrize(("layers", "seeds"), [(1, 10), (2, 1), (3, 10), (2, NODES + 1)])
def test_a_loss_receives_the_outputs_of_the_seeds_on_the_whole_graph(layers, seeds):
    received = []
    model, network = build(
        layers, loss=lambda output, target: received.append([output, target]) or output.sum()
    )
    whole, sampled = whole_and_sampled(model, samples(), seeds)
    loss_terms(model, network, tensors(model, sampled))
    output = model.predict(network, tensors(model, whole))["target"].detach().numpy()
    for ours, full in zip(
        map(torch.cat, zip(*received, strict=True)), (output, whole["target"]), strict=True
    ):
        assert ours.shape == (3, 1, min(seeds, NODES))
        expected = np.take_along_axis(full, sampled[SEEDS][:, None], axis=2)
        np.testing.assert_allclose(ours.detach(), expected, atol=1e-6)
    assert (split(sampled)[0]["input"].shape[-1] < NODES / 2) == (seeds < NODES)


@pytest.mark.parametrize("options", [{}, {"predict_change": True, "input_frames": 2}])
def test_gradients_equal_those_of_a_loss_that_is_masked_to_the_seeds(options):
    raw = samples()
    raw["input"][..., ::7] = raw["target"][..., ::5] = np.nan
    whole, sampled = whole_and_sampled(build()[0], raw, 20)
    for target, seeds in zip(whole["target"], sampled[SEEDS], strict=True):
        target[:, np.setdiff1d(range(NODES), seeds)] = np.nan
    gradients = []
    for batch in (join(split(whole)), sampled):  # each graph has the same weight
        model, network = build(**options)
        loss = loss_terms(model, network, tensors(model, batch), torch.Generator())["total"]
        gradients.append(torch.autograd.grad(loss, [*network.parameters()]))
    torch.testing.assert_close(*gradients, atol=1e-6, rtol=1e-5)


class OwnNetwork(graph_network.GraphNetwork):
    def forward(self, values, positions, edges):
        return super().forward(values, positions, edges, torch.ones(len(values), 1))


@pytest.mark.parametrize(("hops", "is_exact"), [(2, True), (1, False)])
def test_unrolled_seeds_of_a_users_network_are_exact_with_its_hops(hops, is_exact):
    raw = samples()
    moments = moments_of(raw)
    raw["target"] = np.stack([raw["target"], raw["target"] + 1], axis=1)
    received = []
    model = Supervised(
        network=Call.of({"use": f"{__name__}:OwnNetwork", "channels": 1, "history": 2}, "network"),
        inputs=("input", "positions", "edges"),
        loss=lambda output, target: received.append(output.detach()) or output.sum(),
        input_frames=2,
    )
    torch.manual_seed(0)
    network = model.build()
    for parameter in network.parameters():  # large enough for distant nodes to matter
        torch.nn.init.normal_(parameter, std=0.2)
    sampler = Graph(seeds=5, hops=hops).batch_sampler(model, NORMALISER)
    sampled = sampler(raw, moments, np.random.default_rng(1))
    for batch in (sampled, RawSamples(raw, NORMALISER, moments).gather()):
        loss_terms(model, network, tensors(model, batch))
    expected = np.take_along_axis(received[-1].numpy(), sampled[SEEDS][:, None], axis=2)
    assert np.allclose(torch.cat(received[1:6:2]), expected, atol=1e-4) == is_exact


def test_a_stored_mesh_that_moves_is_indexed_once_and_measured_for_each_sample(monkeypatch):
    raw = samples()
    raw["edges"][:] = raw["edges"][0]
    model, _ = build()
    _, expected = whole_and_sampled(model, raw, 5)
    by_reference = {name: stored.stack([*map(stored.in_memory, a)]) for name, a in raw.items()}
    by_reference["edges"] = stored.stack([stored.in_memory(raw["edges"][0])] * 3)
    calls = []
    index = neighbourhoods.incoming_edges
    monkeypatch.setattr(neighbourhoods, "incoming_edges", lambda *a: calls.append(1) or index(*a))
    sampler = Graph(seeds=5).batch_sampler(model, NORMALISER)
    for _ in range(2):
        batch = sampler(by_reference, moments_of(raw), np.random.default_rng(1))
        np.testing.assert_equal(batch, expected)
    assert len(calls) == 1
    assert len(np.unique(batch["context:edge_length"])) == 3


@pytest.mark.parametrize(("autocast", "tolerance"), [(None, 1e-6), ("bf16", 0.03)])
def test_chunks_give_the_output_of_one_pass(monkeypatch, autocast, tolerance):
    monkeypatch.setattr(graph_network, "CHUNK", 64)
    model, network = build(autocast=autocast)
    whole = tensors(model, whole_and_sampled(model, samples(), 1)[0])
    expected = model.predict(network, whole)
    sizes = []
    network.messages[0].register_forward_hook(lambda _, inputs, sent: sizes.append(sent.numel()))
    with torch.no_grad():
        torch.testing.assert_close(model.predict(network, whole), expected, atol=tolerance, rtol=0)
    assert max(sizes) == 64 * 32


@pytest.mark.parametrize("node", [-1, NODES])
def test_an_edge_from_a_node_that_does_not_exist_is_an_error(node):
    raw = samples()
    raw["edges"][1, 0, 0] = node
    with pytest.raises(DataError, match="between the nodes 0 to 399"):
        whole_and_sampled(build()[0], raw, 1)
