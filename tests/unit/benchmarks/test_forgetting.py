"""`billow bench forgetting`: its arithmetic on made-up results, and one small study for real."""

import json

import numpy as np
import pytest

from benchmarks.learning import forgetting
from benchmarks.learning.forgetting import OFFLINE, STRATEGIES, Learnt

pytestmark = pytest.mark.release

TINY = [
    "source.producer.grid=[16, 32]", "source.producer.ranks=2", "source.producer.last_step=500",
    "source.producer.period=20",
]  # fmt: skip


def learnt(strategy, seed, *last):
    matrix = np.array([[3.0, np.nan], last])
    return Learnt(
        strategy=strategy, seed=seed, steps=9, windows=["khi/500", "khi/600"], matrix=matrix
    )


FOUND = [
    *(learnt("none", seed, loss, 2.0) for seed, loss in ((1, 8.0), (2, 6.0), (3, 30.0))),
    *(learnt(OFFLINE, seed, loss, 1.0) for seed, loss in ((1, 2.0), (2, 1.0), (3, 3.0))),
]


def test_ratios_are_within_seeds_with_their_range():
    rows = {row["case"]: row for row in forgetting.compare(FOUND)}
    earliest = rows["none: earliest window"]
    assert earliest["times_offline"] == [6.0, 4.0, 10.0]
    assert (earliest["billow"], earliest["peer_value"]) == (8.0, 2.0)
    assert earliest["ratio"] == 1 / 6
    assert rows["none: newest window"]["times_offline"] == [2.0, 2.0, 2.0]
    assert rows["offline: all windows"]["times_offline"] == [1.0, 1.0, 1.0]


def test_the_result_is_drawn_and_told_in_markdown(tmp_path, capsys, monkeypatch):
    result, picture = tmp_path / "result.json", tmp_path / "forgetting.png"
    rows = forgetting.compare(FOUND) + forgetting.compare(FOUND, after=", long run")
    result.write_text(json.dumps({"rows": rows}, allow_nan=False))
    monkeypatch.setattr("sys.argv", ["forgetting", str(result), str(picture)])
    forgetting.main()
    assert picture.read_bytes().startswith(b"\x89PNG")
    told = capsys.readouterr().out
    for name in ("none", "none, long run"):
        assert f"| {name} | 6.00 (4.00-10.00) | 2.00" in told


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    path = tmp_path_factory.mktemp("study") / "1.zarr"
    forgetting.record(path, 1, TINY)
    return path


def test_every_strategy_takes_equally_many_steps_from_one_recording(archive):
    found = [forgetting.learn(archive, 1, name, chosen) for name, chosen in STRATEGIES.items()]
    (steps,) = {one.steps for one in found}
    assert steps > 20
    chosen = [*forgetting.ALL_AT_ONCE, f"limits.steps_after_end={steps}"]
    offline = forgetting.learn(archive, 1, OFFLINE, chosen)
    assert offline.steps == steps
    assert {tuple(one.windows) for one in [*found, offline]} == {tuple(offline.windows)}
    assert len({one.losses.tobytes() for one in [*found, offline]}) > 2
