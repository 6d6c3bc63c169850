"""Networks as users write them, and exports of them without a run."""

from dataclasses import dataclass
from unittest.mock import patch

import numpy as np
import torch
from torch import nn

from learners.inference import loading
from learners.inference.loading import assemble
from learners.networks import build_network
from learners.state.snapshots import copy_weights
from transforms.normalise import RunningNormaliser
from workflow.commands.evaluation.export import ExportOptions, export_contents
from workflow.data import plugins
from workflow.data.types import Box, Sample

RUNNING = {"use": f"{RunningNormaliser.__module__}:RunningNormaliser"}


class Case:
    """An untrained model with random samples of the given row shapes, far from unit scale."""

    def __init__(self, model, normaliser=RUNNING, **shapes):
        rng, built = np.random.default_rng(0), plugins.build(model, "model")
        shapes = shapes or {n: [size or 40 for size in row] for n, row in built.needs().items()}
        data = {}
        for name, shape in shapes.items():
            mixed = np.tensordot(rng.normal(size=(96, 5)), rng.normal(size=(5, *shape)), 1)
            data[name] = (300 + 20 * mixed).astype(np.float32)
        self.rows = [{name: array[i] for name, array in data.items()} for i in range(96)]
        self.held_out = {name: array[64:] for name, array in data.items()}
        box = Box(index=0, offset=(0,), extent=(1,))
        measuring = plugins.build(normaliser, "normaliser")
        moments = {}
        for row in self.rows if hasattr(measuring, "measure") else ():
            sample = Sample(stream="s", iteration=0, time_s=0.0, box=box, arrays=row)
            moments = measuring.merge(moments, measuring.measure(sample))
        weights = copy_weights(build_network(built, 0))
        for array in weights.values():
            if array.dtype == np.float32:  # no layer stays at zero or at the identity
                array += 0.02 * rng.standard_normal(array.shape, np.float32)
        self.arrays = weights | {f"examples/{name}": array[:2] for name, array in data.items()}
        self.arrays |= {f"moments/{n}": a for n, a in moments.items()}
        self.about = {"model": model, "normaliser": normaliser, "arrays": {n: {} for n in shapes}}
        self.original = assemble(self.arrays, self.about)

    def export(self, out, **options):
        """Return the loaded file and the report."""
        samples = {"replayed": self.rows[:64], "held_out": self.rows[64:]}
        chosen = ExportOptions(**{"inline": True, **options})
        with patch("learners.deploy.measurement.REPEATS", (1, 1)):
            report = export_contents(self.arrays, self.about, out, chosen, **samples)
        return loading.load(out, trust="tests"), report


def supervised(network, inputs=(64,), target=(64,), normaliser=RUNNING, **arguments):
    """Return the case of a network in this module."""
    call = {"use": f"{__name__}:{network}", **arguments}
    model = {"use": "learners.supervised:Supervised", "network": call}
    return Case(model, normaliser, input=inputs, target=target)


def relative(found, expected):
    """Return the rms difference in units of the spread of `expected`."""
    assert found.shape == expected.shape
    return float(np.sqrt(np.square(found - expected).mean()) / expected.std())


def mlp(width=100):
    shared = nn.ReLU(inplace=True)
    layers = [nn.Linear(64, width), nn.BatchNorm1d(width), shared, nn.Linear(width, width), shared]
    return nn.Sequential(*layers, nn.Dropout(), nn.Linear(width, 64, bias=False))


def convolutions():
    """(48, 9, 8) -> (2, 6, 10)"""
    return nn.Sequential(
        nn.Conv2d(48, 50, (3, 2), stride=(2, 1), padding=(1, 2), dilation=(1, 3)),
        nn.BatchNorm2d(50),
        nn.GELU(),
        nn.Conv2d(50, 50, 3, padding=1, groups=2, padding_mode="circular"),
        nn.ConvTranspose2d(50, 2, 2),
    )


class Sequence(nn.Module):
    """Recurrent layers and attention: (steps, 64) -> (64,)."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(64, 32, batch_first=True, bidirectional=True)
        self.gru = nn.GRU(64, 64, num_layers=2, batch_first=True)
        self.attention = nn.TransformerEncoderLayer(64, 4, 64, batch_first=True)
        self.head, self.tied = nn.Linear(64, 64), nn.Linear(64, 64)
        self.tied.weight = self.head.weight

    def forward(self, x):
        x = self.attention(self.gru(self.lstm(x)[0])[0])
        return self.tied(self.head(x[:, -1])).view(len(x), -1)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(64, 64)

    def forward(self, x):
        return x + self.inner(x).tanh()


def residual():
    return nn.Sequential(*(Block() for _ in range(4)))


class Spectral(nn.Module):
    """A spectral convolution of two channels."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(2, 2, 3, 3, dtype=torch.cfloat))

    def forward(self, x):
        modes = torch.fft.rfft2(x)
        kept = torch.zeros(*modes.shape, dtype=torch.cfloat)
        for rows in (slice(3), slice(-3, None)):
            kept[..., rows, :3] = torch.einsum("bixy,ioxy->boxy", modes[..., rows, :3], self.weight)
        return torch.fft.irfft2(kept, s=x.shape[2:])


def fno():
    from neuralop.models import FNO

    return FNO(n_modes=(4, 4), in_channels=2, out_channels=2, hidden_channels=4, n_layers=1)


class Awkward(nn.Module):
    def __init__(self, how):
        super().__init__()
        self.how = how

    def forward(self, x):
        match self.how:
            case "branch":
                return x if x.sum() > 0 else -x
            case "loop":
                return torch.stack([row.tanh() for row in x])
            case "operator":
                return torch.special.bessel_j0(x)
            case "random":
                return nn.functional.dropout(x)
            case "many rows":
                return 2 * x if x.shape[0] > 40 else x
            case "numpy":
                return torch.from_numpy(np.tanh(x.detach().numpy()))
        return 2 * x if x.shape[0] == 1 else x


def awkward(how):
    return nn.Sequential(nn.Linear(64, 64), nn.Sequential(nn.Tanh(), Awkward(how)))


@dataclass(frozen=True)
class Fixed:
    """A normaliser of a user's."""

    def normalise(self, name, stacked, moments):
        return (stacked - 280) / np.arange(20, 84, dtype=np.float32)

    def denormalise(self, name, stacked, moments):
        return stacked * np.arange(20, 84, dtype=np.float32) + 280


@dataclass(frozen=True)
class Compressing:
    def normalise(self, name, stacked, moments):
        return np.arcsinh(stacked)

    def denormalise(self, name, stacked, moments):
        return np.sinh(stacked)
