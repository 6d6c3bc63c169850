"""Sparse changes reconstruct every bit."""

import numpy as np
import pytest

from workflow.commands.inference.changes import ChangeCodec


@pytest.mark.parametrize("dtype", ["f2", "f4", ">f8", "c16", "u1", "i8"])
def test_random_bits_are_reconstructed(dtype):
    rng, sender, receiver = np.random.default_rng(0), ChangeCodec(), ChangeCodec()
    raw = np.zeros((9, 7 * np.dtype(dtype).itemsize), np.uint8)
    for share, rows in [(1, 9), (0.01, 9), (0, 9), (0.1, 9), (1, 9), (0, 4), (0, 0), (0, 0)]:
        raw = np.where(
            rng.random(raw.shape) < share, rng.integers(256, size=raw.shape, dtype="u1"), raw
        )
        sent = raw.view(dtype)[:rows].T
        changes = sender.encode({"u": sent})
        got = receiver.decode(changes)["u"]
        assert (got.shape, got.dtype, got.tobytes()) == (sent.shape, sent.dtype, sent.tobytes())
        assert changes["u"].nbytes <= sent.nbytes


def test_the_sign_of_zero_is_a_change_and_nan_is_not():
    codec, before = ChangeCodec(), np.array([0.0] + [np.nan] * 79)
    codec.encode({"u": before})
    assert codec.encode({"u": np.r_[-0.0, before[1:]]})["u"].nbytes == 8 + 80 // 8
