"""Normalisers that override `scale`, and fields to try them on."""

from dataclasses import dataclass

import numpy as np

from transforms.channel_normaliser import ChannelNormaliser

MEAN = np.array([301.1, 299.3]).reshape(2, 1, 1)
STD = np.array([3.3, 7.1]).reshape(2, 1, 1)


def ramp(length):
    return np.linspace(1, 2, length)


SCALES = {  # the mean and the std of values (samples, 2, rows, columns)
    "by channel": lambda x: (MEAN + 1, 2 * STD),
    "float32": lambda x: (MEAN.astype("f4"), STD.astype("f4")),
    "mean by row": lambda x: (MEAN + ramp(x.shape[2])[:, None], STD),
    "std by column": lambda x: (MEAN, STD * ramp(x.shape[3])),
    "one std": lambda x: (MEAN, np.full((1, 1, 1), 5.0)),
    "scalars": lambda x: (np.float64(300), np.float64(5)),
    "leading axis": lambda x: (MEAN[None], STD[None]),
    "of the values": lambda x: (x.mean(axis=(0, 2, 3), dtype="f8")[:, None, None], STD),
}


@dataclass(frozen=True, kw_only=True)
class OwnScale(ChannelNormaliser):
    kind: str = "by channel"

    def scale(self, name, stacked, moments):
        return SCALES[self.kind](stacked)


def fields(dtype):
    """Return three samples of two channels, and moments of the array "x"."""
    raw = np.random.default_rng(0).normal(300, 5, (3, 2, 4, 5)).astype(dtype)
    return raw, {"x/count": np.array(1), "x/mean": MEAN.ravel(), "x/m2": STD.ravel() ** 2}


def expected(kind, raw):
    mean, std = SCALES[kind](raw)
    return (raw - mean) / std
