"""The arithmetic of `billow bench reduce`; the timing itself is not tested."""

import numpy as np
import pytest

from benchmarks.aggregation import reduce

CASE = reduce.Case(gradients=7, max_byzantine=1, values=300)


def test_without_the_peer_every_rule_of_ours_is_timed():
    rows = reduce._compared(CASE, peer=False)
    assert len(rows) == 13
    assert all(r["billow"] > 0 and r["peer"] is None and r["ratio"] is None for r in rows)


def test_a_ratio_stands_beside_how_far_the_updates_are_apart(tmp_path):
    np.save(tmp_path / "ours.npy", np.array([1.0, 2.0]))
    np.save(tmp_path / "theirs.npy", np.array([1.0, 2.5]))
    its = {"version": "0", "cpu_ms": {"krum": 30.0}}
    places = tmp_path / "ours.npy", tmp_path / "theirs.npy"
    row = reduce._row(CASE, "krum", 10.0, its, *places)
    assert (row["ratio"], row["difference"], row["peer"]) == (3.0, 0.5, "byzfl 0")
    assert reduce._row(CASE, "bulyan", 10.0, its, *places)["ratio"] is None


def test_the_offers_are_the_honest_and_then_the_lies():
    gradients = reduce._gradients(reduce.Case(gradients=9, max_byzantine=2, values=500))
    honest = gradients[:7].astype(np.float64)
    assert gradients.shape == (9, 500)
    assert gradients[8] == pytest.approx(honest.mean(axis=0) - 1.5 * honest.std(axis=0), abs=1e-5)
