"""What the driver and a replay shard keep does not grow with the number of frames."""

import gc
import json
from collections import Counter

import numpy as np
import pytest

from learners.replay import Shard
from tests.support.runs import run_in
from workflow.data.arrays import stored
from workflow.training.replay.replay_shards import OFTEN
from workflow.training.replay.shard_server import ShardServer

OUTPUTS, HELD = 240, 16
CONFIG = {
    "source": {"producer": {"use": f"{__name__}:waves"}},
    "transforms": {"count": 1, "chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
    "replay": {"recent": 2, "reservoir": HELD - 2, "batch_size": 1, "batches_per_sample": 0.25},
    "validation": {"max_samples": 4, "windows": 2, "evaluate_every": 1000},
    "learners": {
        "count": 1,
        "checkpoint_every": 5,
        "model": {"use": "learners.supervised:Supervised", "network": {"use": "torch.nn:PReLU"}},
        "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
    },
    "diagnosis": {"enabled": False},
}


def waves():
    x = np.arange(192, dtype="f4") / 9
    for i in range(OUTPUTS):
        yield {"u": np.sin(x + i / 10)[None] * np.cos(x - i / 30)[:, None]}


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda file: None)

    def train(**options):
        done = run_in(tmp_path, text=json.dumps(CONFIG), inline=True, **options)
        assert done.summary["status"] == "ended", done.summary["reason"]

    return train


@pytest.fixture(autouse=True)
def snapshots_by_count(monkeypatch):
    monkeypatch.setattr("workflow.training.replay.replay_shards.SPACING_S", 0.0)


@pytest.mark.medium
def test_a_shard_receives_its_references_again_before_ray_has_many_records(train, monkeypatch):
    """Ray keeps a record for each return of a reference, until it is an argument again."""
    records, most, state = Counter(), [0], Shard.state

    def counted(shard):
        arrays = state(shard)
        records.update(piece.id for piece in stored.pieces_in(arrays.values()))
        most.append(max(records.values(), default=0))
        return arrays

    def revisit(shard, arrays):
        for piece in stored.pieces_in(arrays.values()):
            records[piece.id] = 0

    monkeypatch.setattr(Shard, "state", counted)
    monkeypatch.setattr(ShardServer, "revisit", revisit)
    train()
    assert len(most) > OUTPUTS // 4
    assert 0 < max(most) <= OFTEN


@pytest.mark.medium
def test_the_objects_of_a_frame_are_freed(train):
    due, counts = [OUTPUTS // 3, OUTPUTS - 10], []

    def count(run):
        if due and run.ingest.iterations >= due[0]:
            due.pop(0)
            run.checkpointer.wait()
            gc.collect()
            modules = (getattr(type(one), "__module__", "") for one in gc.get_objects())
            counts.append(sum(str(name).startswith(("workflow.", "learners.")) for name in modules))

    train(on_turn=count)
    # One object per frame would add 150. The batches in flight vary by about 100.
    assert counts[1] - counts[0] < 130
