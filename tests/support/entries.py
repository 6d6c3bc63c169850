"""Small runs of each kind of model, with the inputs that a user's solver would pass."""

from dataclasses import dataclass, field

import numpy as np
import torch
from torch import nn

import billow
from tests.integration.pytorch import kit

NODES, OUTPUTS, FILL, WALL = 12, 14, -9999.0, 3.0
X = np.arange(NODES)
POSITIONS = np.stack([np.cos(X / 2), np.sin(X / 2)])
EDGES = np.stack([np.r_[X, np.roll(X, 1)], np.r_[np.roll(X, 1), X]])
IS_WALL = 1.0 * (X < 3)


def state(kind, step, speed=0.5):
    u = np.sin(0.6 * (X - speed * step)) * 1.1**step
    if kind == "fill values":
        return np.where(X < 2, FILL, u)
    if kind == "tiny variations":
        return 1e5 + 1e-3 * u
    return np.where(IS_WALL, WALL, u) if kind in ("walls", "steady mesh") else u


def simulate(kind, speed=0.5, shift=0.0):
    for step in range(OUTPUTS):
        u = state(kind, step, speed)
        if KINDS[kind].has_mesh:
            nodes = {"position": POSITIONS.T + shift, "u": u, "wall": IS_WALL}
            edges = {"source": EDGES[0], "target": EDGES[1]}
            yield {"particles": {"mesh": nodes, "mesh_edges": edges}}
        else:
            yield {"u": u, "square": u**2}


class Messages(nn.Linear):
    """Sums over repeated indices."""

    def forward(self, values, positions, edges):
        batch, _, nodes = values.shape
        x = super().forward(torch.cat([values, positions], 1).mT).tanh().flatten(0, 1)
        ends = edges.long() + nodes * torch.arange(batch)[:, None, None]
        sums = torch.zeros_like(x).index_add_(0, ends[:, 1].flatten(), x[ends[:, 0].flatten()])
        return sums.reshape(-1, nodes, 1).mT


def stage(kind, **fields):
    return {"use": f"transforms.{'graph' if kind == 'Graph' else 'fields'}:{kind}", **fields}


def conv(channels):
    return {"use": kit.conv, "channels": channels}


@dataclass
class Kind:
    network: dict
    chain: list
    history: int = 1
    model: dict = field(default_factory=dict)
    parameters: dict | None = None

    @property
    def has_mesh(self):
        return "edges" in self.model.get("inputs", ())


ON_MESH = {"inputs": ["input", "positions", "edges"]}
GRAPH_NETWORK = {"use": "learners.graph_network:GraphNetwork", "width": 4, "layers": 1}
KINDS = {
    "parameters": Kind(
        conv(3),
        [kit.NEXT | {"history": 2}, stage("Parameters", names=["speed"], append_to="input")],
        history=2,
        model={"predict_change": True},
        parameters={"speed": 0.5},
    ),
    "memory": Kind(conv(3), [kit.NEXT | {"history": 5}], history=5, model={"memory": 2}),
    "fill values": Kind(conv(1), [stage("Mask", fill_value=FILL), kit.NEXT]),
    "tiny variations": Kind(conv(1), [kit.NEXT]),
    "field to field": Kind(
        conv(1),
        [stage("Channels", records=["u"], name="input"), stage("Channels", records=["square"])],
        history=0,
    ),
    "walls": Kind(
        GRAPH_NETWORK | {"channels": 1, "extra_channels": 2, "dimensions": 2},
        [
            stage("Graph", prescribed={"mesh/u": ["mesh/wall"]}),
            stage("NextStep", records=["mesh/u"], given=["mesh/wall", "prescribed"]),
        ],
        model=ON_MESH,
    ),
    "steady mesh": Kind(
        {"use": Messages, "in_features": 3, "out_features": 1},
        [
            stage("Graph"),
            stage("Channels", records=["mesh/u"], name="input"),
            stage("Channels", records=["mesh/wall"]),
        ],
        history=0,
        model=ON_MESH,
    ),
}


def train(name, folder, *overrides):
    kind = KINDS[name]
    producer = {"use": simulate, "kind": name}
    config = kit.config(kind.network, *kind.chain, producer=producer, **kind.model)
    if kind.parameters:
        config["source"]["ensemble"] = {"parameters": {"speed": [0.3, 0.4, 0.6, 0.7]}}
    billow.run(config, *overrides, out=folder, inline=True)
    return kit.load(folder)


def write(name, path, outputs, **options):
    """Write the first outputs of the simulation, without its parameters."""
    with billow.Writer(path) as writer:
        for step, output in zip(range(outputs), simulate(name, **options), strict=False):
            particles = output.pop("particles", None)
            writer.write(step, output, particles=particles)
    return path


def arguments(name):
    """Return the first state, and the keywords of its rollout."""
    kind = KINDS[name]
    frames = np.stack([state(name, step) for step in range(max(1, kind.history))])[None]
    keywords = {"parameters": kind.parameters}
    if name == "walls":
        keywords["given"] = np.stack([IS_WALL, WALL * IS_WALL])[None]
    if kind.has_mesh:
        keywords["mesh"] = {"positions": POSITIONS[None], "edges": EDGES[None]}
    return frames, keywords
