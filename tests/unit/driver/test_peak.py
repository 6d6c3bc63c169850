"""`billow check` plans memory from the node and from a real sample."""

import re

import pytest

from tests.support.plugins.large_frames import FRAME_BYTES, OUTPUTS, write_config
from workflow.commands.cli.app import main
from workflow.driver.checks.dry_run import Sizes
from workflow.driver.checks.peak import estimate_peak
from workflow.driver.launch import load_plan
from workflow.runtime import memory
from workflow.system.process import control_groups

GIB = 2**30


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    return write_config(tmp_path_factory.mktemp("peak"))


def test_the_store_follows_the_smallest_limit(monkeypatch, tmp_path):
    monkeypatch.setattr(control_groups, "CGROUPS", tmp_path)
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "100")
    assert memory.node_bytes() == 100 * 2**20
    assert [memory.store_mb(10, budget) for budget in (0, 5, 50, 500)] == [40, 10, 50, 80]
    assert [memory.store_mb(least, 0, has_replay=False) for least in (1, 10)] == [5, 10]
    (tmp_path / "memory").mkdir()
    for file in ("memory.max", "memory/memory.limit_in_bytes"):
        (tmp_path / file).write_text(f"{2**20}\n")
    assert memory.node_bytes() == 2**20


def test_a_frame_counts_once_and_the_excess_spills(config):
    sizes = Sizes(arrays={"input": 2 * FRAME_BYTES, "target": FRAME_BYTES}, read_bytes=FRAME_BYTES)
    everything = load_plan(config, "replay.reservoir=10000")
    assert estimate_peak(everything, sizes, iterations=OUTPUTS).frames == 2 * OUTPUTS * FRAME_BYTES
    limited = load_plan(config, "replay.reservoir=10000", "replay.memory_mb=1")
    assert "2.6 GiB more spill to disk" in str(estimate_peak(limited, sizes, iterations=10_000))


def test_check_also_states_the_peak_of_a_longer_stream(config, capsys):
    assert main(["check", str(config), "replay.reservoir=2000"]) == 0
    text = capsys.readouterr().out
    sample, full = (float(found) for found in re.findall(r"stored frames ([\d.]+)", text))
    assert "peak memory with full replay" in text
    assert sample < 0.1 < 2000 * 3 * FRAME_BYTES / GIB <= full + 0.05


def test_small_collated_samples_count_in_full_because_they_do_not_spill(config):
    sizes = Sizes(arrays={"input": 2**15, "target": 2**15})
    settings = "replay.reservoir=10000", "learners.model.collate=torch.utils.data:default_collate"
    limited, unlimited = (
        estimate_peak(load_plan(config, *settings, limit), sizes, iterations=10_000)
        for limit in ("replay.memory_mb=1", "replay.memory_mb=null")
    )
    assert limited.parts == unlimited.parts


@pytest.mark.slow
def test_check_refuses_a_run_that_cannot_fit(config, monkeypatch, capsys):
    monkeypatch.setattr(memory, "node_bytes", lambda: 4 * GIB)
    assert main(["check", str(config)]) == 0
    assert re.search(r"peak memory.*: 1\.\d GiB of 4\.0", capsys.readouterr().out)
    assert main(["check", str(config), "replay.batch_size=4096"]) == 2
    assert re.search(r"does not fit.* of 4\.0 .*batches 11\.2", capsys.readouterr().err)
    assert main(["check", str(config), "replay.batch_size=4096", "cluster.address=a:1"]) == 0
