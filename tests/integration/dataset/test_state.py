"""A dataset that is restored from `state_dict` yields the batches of an uninterrupted one."""

import json
import os
import shutil
import signal
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
import yaml
from torch.utils.data import DataLoader

import billow
from tests.integration.dataset.test_dataset import PATTERN, config_of, python
from tests.support.plugins.large_frames import BY_VALUE, write_config
from tests.support.runs import SMALL
from workflow.state.journal import read_journal

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings(
        "ignore:This DataLoader will create",
        "ignore:.*use of fork:DeprecationWarning",
        "ignore:torch.distributed is disabled",
    ),
]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    path = tmp_path_factory.mktemp("dataset") / "u.bp5"
    with billow.Writer(path) as writer:
        for step in range(30):
            writer.write(step, {"u": 300 + step + PATTERN})
    config = config_of(path)
    config["replay"]["reservoir"] = 5  # samples are evicted
    return config


@pytest.fixture(scope="module")
def whole(files, tmp_path_factory):
    """A closed dataset, its batches, and its states by the number of batches before them."""
    batches = []
    with billow.dataset(files, out=tmp_path_factory.mktemp("run")) as data:
        states = {0: data.state_dict()}
        for batch in DataLoader(data, batch_size=None):
            batches.append(batch)
            states[len(batches)] = data.state_dict()
    return data, batches, states


def stored(state):
    torch.save(state, "state.pt")
    return torch.load("state.pt", weights_only=True)


def assert_same(batches, expected):
    for batch, other in zip(batches, expected, strict=True):
        assert (batch.sample_keys, list(batch)) == (other.sample_keys, list(other))
        for name in batch:
            assert torch.equal(batch[name], other[name])
            assert torch.equal(batch.denormalise(name), other.denormalise(name))


@pytest.mark.parametrize("done", [0, 35, 72])
def test_a_restored_dataset_continues_exactly(files, whole, done):
    first, batches, states = whole
    with billow.dataset(files) as data:
        if done == 72:  # no batch follows, so the statistics can come only from the state
            dcp.save({"data": states[done]}, checkpoint_id="saved", no_dist=True)
            dcp.load({"data": data}, checkpoint_id="saved", no_dist=True)
        else:
            data.load_state_dict(stored(states[done]))
        assert data.state_dict()["position"] == done
        assert_same(list(data), batches[done:])
    assert data.summary["ledger"] == first.summary["ledger"]
    assert (data.summary["status"], data.summary["training_steps"]) == ("ended", 72)
    assert_same([data.held_out()], [first.held_out()])
    np.testing.assert_equal(data.statistics, first.statistics)
    assert billow.load_run(data.folder).dataset.step.step.tolist() == list(range(72))


def test_large_frames_are_shared_and_restored(tmp_path):
    config = write_config(tmp_path)
    with billow.dataset(config, BY_VALUE) as copied:
        expected = list(copied)
    with billow.dataset(config) as data:
        assert_same(list(islice(data, 9)), expected[:9])
        state = data.state_dict()
    assert any(Path(state["checkpoint"], "frames").iterdir())
    with billow.dataset(config) as data:
        data.load_state_dict(state)
        assert_same(list(data), expected[9:])
    assert_same([data.held_out()], [copied.held_out()])


def test_a_killed_dataset_on_ray_is_restored_twice(files, whole):
    data = billow.dataset(files, "limits.max_steps=10")
    batches = list(data)
    state = data.state_dict()  # after the run has ended
    data.close()
    with billow.dataset(files, ray=True) as data:
        data.load_state_dict(state)
        batches += islice(data, 20)
        shards = [e["pid"] for e in read_journal(data.folder) if e["event"] == "shard/join"]
        os.kill(shards[-1], signal.SIGKILL)
        state = data.state_dict()
        next(iter(data))
    with billow.dataset(files) as data:
        data.load_state_dict(state)
        batches += data
    assert_same(batches, whole[1])


def test_a_producer_is_restored_from_a_closed_dataset():
    config = yaml.safe_load(SMALL)
    with billow.dataset(config) as data:
        batches = list(islice(data, 7))
        state = data.state_dict()
        batches += islice(data, 5)
    assert data.state_dict()["position"] == 12
    with billow.dataset(config, "limits.max_steps=12") as data:
        data.load_state_dict({**state, "statistics": dict(state["statistics"])})  # as released
        assert_same(list(data), batches[7:])
    assert data.summary["ledger_closed"]


def test_what_would_not_be_exact_is_refused(files, whole):
    state = whole[2][5]
    with billow.dataset(files, "seed=2") as data:
        with pytest.raises(billow.ConfigError, match="seed is 2"):
            data.load_state_dict(state)
        with pytest.raises(billow.CheckpointError, match="not a dataset state"):
            data.load_state_dict({"data": state})
        with pytest.raises(billow.CheckpointError, match="missing"):
            data.load_state_dict({**state, "checkpoint": "missing"})
        shutil.copytree(whole[2][6]["checkpoint"], "other")
        with pytest.raises(billow.CheckpointError, match="was replaced"):
            data.load_state_dict({**state, "checkpoint": "other"})
        next(iter(DataLoader(data, batch_size=None, num_workers=1)))
        with pytest.raises(billow.DataError, match="num_workers=0"):
            data.state_dict()
        with pytest.raises(billow.DataError, match="already started"):
            data.load_state_dict(state)


RANK = """
import json, sys, pathlib, itertools, billow, torch.distributed as dist
rank, config = int(sys.argv[1]), json.loads(sys.argv[2])
dist.init_process_group("gloo", pathlib.Path("store").absolute().as_uri(), rank=rank, world_size=2)
def read(batches):
    return [[batch.sample_keys, batch["target"].tolist()] for batch in batches]
with billow.dataset(config) as data:
    loop = iter(data)
    whole = read(itertools.islice(loop, 4 + 3 * rank))  # rank 1 is ahead
    dist.barrier()
    state = [None if rank else data.state_dict()]
    dist.broadcast_object_list(state)
    whole += read(loop)
    dist.barrier()
with billow.dataset(config) as data:
    data.load_state_dict(state[0])
    assert read(data) == whole[4:] and len(whole) > 20
    dist.barrier()
assert data.summary["ledger_closed"]
with billow.dataset(config) as data:  # rank 1 asks after the run has gone on for rank 0
    loop = iter(data)
    read(itertools.islice(loop, 12))
    if rank:
        dist.barrier()
    answers = [None, None]
    own = data.state_dict()["token"], data.held_out()["target"].tolist()
    if not rank:
        read(itertools.islice(loop, 15))
        dist.barrier()
    dist.all_gather_object(answers, own)
    assert answers[0] == answers[1]
dist.destroy_process_group()
"""


def test_the_state_of_one_rank_restores_all_ranks(files):
    Path("rank.py").write_text(RANK)
    with ExitStack() as stack:
        ranks = [stack.enter_context(python("rank.py", rank, json.dumps(files))) for rank in "01"]
        assert [rank.wait(300) for rank in ranks] == [0, 0]


def test_the_fsdp_example_resumes_exactly_and_trains_like_an_unsharded_model():
    with billow.Writer("fields.bp5") as writer:
        for step in range(20):
            writer.write(step, {"E/x": np.sin(PATTERN + step), "B/z": np.cos(PATTERN + step)})
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--local-addr=127.0.0.1"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    with python(*torchrun, "-m", "tests.support.programs.fsdp_ranks") as process:
        try:
            assert process.wait(300) == 0
        finally:
            process.terminate()  # torchrun then ends the ranks
            process.wait()
