"""Train a graph network on neighbourhoods of a triangle mesh with a million nodes.

A step's memory is that of its batch and of the tensors that autograd saves. The runs are on Ray,
with one learner that reads a recording of waves and is not validated. Besides the run's own
`learner_wait_fraction`, all time between its gradients is reported, which includes the updates.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
import zarr

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from learners.graph_network import LAYERS, GraphNetwork
from transforms.neighbourhoods import NeighbourhoodSampler
from workflow.data.abilities.context_arrays import EDGE_LENGTH, SEEDS
from workflow.data.types import Array
from workflow.state.journal import read_journal
from workflow.streams.layouts.edges import edges_of

SEED_NODES = 1024
OUTPUTS = 16
STEPS_PER_SAMPLE = 8
INPUTS = ("input", "positions", "edges")


def triangles(side: int) -> tuple[Array, Array]:
    """Return the positions (side ** 2, 2) and cells (cells, 3) of a perturbed grid."""
    grid = np.indices((side, side)).reshape(2, -1).T
    positions = grid + np.random.default_rng(0).uniform(-0.2, 0.2, grid.shape)
    corners = np.flatnonzero((grid < side - 1).all(axis=1))[:, None, None]
    offsets = np.array([[0, 1, side], [1, side + 1, side]])
    return positions, (corners + offsets).reshape(-1, 3)


def waves(positions: Array, outputs: int) -> Array:
    """Return two waves (outputs, nodes) that travel along x. A node alone cannot predict them."""
    x = positions[:, 0] - 0.5 * np.arange(outputs)[:, None]
    values: Array = np.sin(0.5 * x) + np.sin(0.3 * x + 0.4 * positions[:, 1])
    return values.astype(np.float32)


def write_case(
    folder: Path, side: int, *, seeds: int = SEED_NODES, outputs: int = 10
) -> dict[str, Any]:
    """Write a recording, and return a config that trains on it."""
    positions, cells = triangles(side)
    group = zarr.create_group(folder / "mesh.zarr")
    group.create_array("position", data=positions)
    group.create_array("cells", data=cells)
    group.create_array("u", data=waves(positions, outputs), chunks=(1, side**2))
    records = {
        "position": {"axes": ["point", "component"], "static": True},
        "u": {"axes": ["time", "point"]},
    }
    mesh = {"records": records, "cells": "cells", "cell_type": "triangle"}
    chain = [
        {"use": "transforms.graph:Graph", "seeds": seeds},
        {"use": "transforms.fields:NextStep", "records": ["mesh/u"], "period": 1},
    ]
    model = {
        "use": "learners.supervised:Supervised",
        "network": {"use": "learners.graph_network:GraphNetwork", "channels": 1, "dimensions": 2},
        "inputs": [*INPUTS],
        "predict_change": True,
    }
    optimizer = {"use": "torch.optim:Adam", "lr": 0.01}
    return {
        "source": {"contact": str(folder / "mesh.zarr"), "layout": {"points": {"mesh": mesh}}},
        "transforms": {"count": 1, "chain": chain},
        "replay": {"batch_size": 2, "batches_per_sample": STEPS_PER_SAMPLE},
        "learners": {"count": 1, "model": model, "optimizer": optimizer},
    }


def sample_and_subgraph(side: int) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return a batch of one sample, whole and sampled."""
    positions, cells = triangles(side)
    before, after = waves(positions, 2)[:, None]
    sample = {"input": before, "target": after, "positions": positions.T}
    sample["edges"] = edges_of(cells, "triangle")
    whole = {name: array[None].astype(np.float32) for name, array in sample.items()}
    sampler = NeighbourhoodSampler(
        seeds=SEED_NODES, hops=LAYERS, values="input", target="target", normaliser=None
    )
    return whole, sampler(whole, {}, np.random.default_rng(0))


def forward(network: GraphNetwork, batch: Mapping[str, Array]) -> torch.Tensor:
    """Apply the network to whole meshes or to subgraphs."""
    names = [name for name in (*INPUTS, EDGE_LENGTH) if name in batch]
    return network.forward(*(torch.from_numpy(batch[name]) for name in names))


def step_mb(network: GraphNetwork, batch: Mapping[str, Array]) -> float:
    """Return the size of a batch and of all that its backward pass needs."""
    sizes = {array.ctypes.data: array.nbytes for array in batch.values()}

    def note(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        sizes[storage.data_ptr()] = storage.nbytes()
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        forward(network, batch)
    return sum(sizes.values()) / 1e6


def step_rows(sides: tuple[int, ...]) -> list[dict[str, Any]]:
    """Measure a step on each mesh, and compare the seeds' outputs on the last."""
    torch.manual_seed(0)
    network = GraphNetwork(1, dimensions=2)
    network.last.reset_parameters()  # it starts at zero, which would hide any difference
    network.adds_input = False
    rows = []
    for side in sides:
        whole, sampled = sample_and_subgraph(side)
        peer = ("whole mesh", step_mb(network, whole)) if side < sides[-1] else (None, None)
        rows.append(row(f"step, {side**2} nodes", "MB", step_mb(network, sampled), *peer))
    with torch.no_grad():
        expected = forward(network, whole)[..., sampled[SEEDS][0]]
        difference = forward(network, sampled)[..., :SEED_NODES] - expected
    error = float(difference.abs().max() / expected.abs().max())
    return [*rows, row("seeds against the whole mesh", "1e-6 of the largest output", 1e6 * error)]


def share_between_gradients(folder: Path) -> float:
    """Return the share of the time after the first step in which no gradient was computed."""
    first, *later = (event for event in read_journal(folder) if event["event"] == "learner/loss")
    return float(1 - sum(event["busy_s"] for event in later) / (later[-1]["t"] - first["t"]))


def run(*, quick: bool = False) -> list[dict[str, Any]]:
    """Take the median of three runs, or one run on 100,000 nodes if `quick`."""
    sides = (100, 316) if quick else (100, 316, 1000)
    rows = step_rows(sides)
    waiting = []
    between = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        config = write_case(folder, sides[-1], outputs=OUTPUTS) | {"validation": {"every": 1000}}
        (folder / "c.yaml").write_text(json.dumps(config))
        for out in "a" if quick else "abc":
            call([sys.executable, "-m", "billow", "run", "c.yaml", "--out", out], folder=folder)
            summary = json.loads((folder / out / "summary.json").read_text())
            waiting.append(100 * summary["learner_wait_fraction"])
            between.append(100 * share_between_gradients(folder / out))
    rows.append(row("the learner waits", "%", statistics.median(waiting)))
    rows.append(row("time between its gradients", "%", statistics.median(between)))
    show("Neighbourhood sampling", rows, 2)
    return rows
