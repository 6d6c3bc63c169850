"""How GPUs are counted and divided."""

from pathlib import Path

import pytest

from tests.support.runs import small_config
from workflow.averaging.schemes import Capabilities, choose, group_specs
from workflow.commands.jobs.gpu_shares import cpu_training_warning, simulation_gpus
from workflow.commands.jobs.settings import SlurmSettings, load_settings
from workflow.commands.jobs.slurm import batch_script
from workflow.commands.jobs.slurm_options import count_gpus
from workflow.errors import ConfigError
from workflow.monitor.wording import describe_hardware
from workflow.system.gpus import CUDA, HIP, ORDINAL, ROCR, listed, only, share

PROFILES = sorted((Path(__file__).parents[3] / "examples/cluster").glob("[!r]*.yaml"))
OWN = "source.producer={use: 'mine:Simulation'}"
MEMBERS = f"source.ensemble.members={[{'a': a} for a in range(8)]}"


@pytest.mark.parametrize(
    ("variables", "amd_driver", "expected"),
    [
        ({}, False, None),
        ({CUDA: "2,3"}, False, ["2", "3"]),
        ({CUDA: "NoDevFiles"}, False, []),
        ({ROCR: "4,5,6"}, True, ["0", "1", "2"]),
        ({ROCR: "4,5,6", HIP: "1"}, True, ["1"]),
        ({ROCR: "2,3", CUDA: "2,3"}, True, ["0", "1"]),
        ({ROCR: "2,3", CUDA: "2,3"}, False, ["2", "3"]),
    ],
)
def test_the_listed_gpus(monkeypatch, variables, amd_driver, expected):
    monkeypatch.setattr("os.path.exists", lambda path: amd_driver and path == "/dev/kfd")
    assert listed(variables) == expected
    if expected:
        assert listed(variables | only(expected[-1:], variables)) == expected[-1:]


def test_hiding_covers_every_make():
    assert only([], {ORDINAL: "0"}) == {CUDA: "", HIP: "", ORDINAL: ""}


@pytest.mark.parametrize(
    ("ids", "ranks", "expected"),
    [
        ("abcd", 2, ["ab", "cd"]),
        ("abc", 2, ["a", "b"]),
        ("ab", 3, ["a", "b", "a"]),
        ("", 2, [""] * 2),
    ],
)
def test_the_shares_of_ranks(ids, ranks, expected):
    assert ["".join(share(ids, rank, ranks)) for rank in range(ranks)] == expected


@pytest.mark.parametrize(
    ("gres", "count"), [("(null)", 0), ("gpu:4", 4), ("gpu:a100:2(S:0,2),gpu:t4:1,nvme:1", 3)]
)
def test_slurms_list_of_resources(gres, count):
    assert count_gpus(gres) == count


@pytest.mark.parametrize(
    ("settings", "dedicated", "expected"),
    [
        ([], 0, 0),
        ([], 1, 4),
        ([OWN], 0, 3),
        ([OWN, MEMBERS, "source.ensemble.concurrency=4"], 0, 2),
        ([OWN, MEMBERS, "source.ensemble.concurrency=8"], 0, 0),
        ([OWN, MEMBERS, "source.ensemble.concurrency=4"], 1, 4),
        ([OWN, "learners.count=5"], 0, 1),
        ([OWN, "learners.count=16"], 0, 0),
        ([OWN, "learners.count=8", "cluster.gpus={learner: 0.5}"], 0, 2),
        ([OWN, "learners.model.device=cpu"], 0, 4),
    ],
)
def test_the_simulation_gets_no_gpu_of_a_learner(tmp_path, settings, dedicated, expected):
    job = SlurmSettings(nodes=2, simulation_nodes=dedicated)
    assert simulation_gpus(job, small_config(tmp_path, *settings), per_node=4, nodes=2) == expected


def test_a_chosen_scheme_is_used_or_refused_and_nccl_avoids_loopback():
    learners = [Capabilities(machine="m", addresses=("x",), gpu=gpu, nccl=True) for gpu in "ab"]
    assert choose(learners, "gloo")[0] == "gloo"
    with pytest.raises(ConfigError, match="nccl cannot be used, because of votes"):
        choose(learners, "nccl", no_collectives="of votes")
    for scheme, address in [("nccl", "x"), ("gloo", "127.0.0.1")]:
        assert group_specs(learners, scheme, timeout_s=1, secret=b"")[1].addresses == (address,)


def test_many_gpus_are_counted_by_model():
    devices = [f"GPU {i} of n1 (A100)" for i in range(8)]
    assert describe_hardware("nccl", devices) == "8 x A100; scheme nccl"


@pytest.mark.parametrize("profile", PROFILES, ids=lambda path: path.stem)
def test_a_site_profile_asks_for_gpus(profile):
    script = batch_script(load_settings(profile, {"nodes": 2}), Path("/run"), "name")
    assert "#SBATCH --gpus-per-node=" in script or "#SBATCH --gres=gpu:" in script
    assert "UNTESTED" in profile.read_text()


@pytest.mark.parametrize(
    ("settings", "unlisted_on", "has_gpus", "expected"),
    [
        ([], [], False, ""),
        ([], [], True, ""),
        ([], ["n2"], True, "The job cannot use the GPUs of n2"),
        (["learners.model.device=cpu"], [], True, "The nodes have GPUs"),
        (["cluster.gpus={learner: 0}"], [], False, ""),
    ],
)
def test_training_on_the_cpus_of_a_gpu_node_gets_a_warning(
    tmp_path, settings, unlisted_on, has_gpus, expected
):
    warning = cpu_training_warning(
        small_config(tmp_path, *settings), unlisted_on, has_gpus=has_gpus
    )
    assert warning.partition(",")[0] == expected
