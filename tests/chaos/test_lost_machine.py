"""A machine of a cluster dies under a run, and all that it held with it: the run goes on elsewhere.

Here two of Ray's nodes on one machine, each with an object store of its own.
"""

import signal
import subprocess
import time

import pytest
from ray.cluster_utils import Cluster

import billow
from benchmarks.streaming import frame_counts
from tests.support.command_line import BILLOW
from tests.support.plugins import large_frames
from tests.support.runs import SMALL, small_config
from workflow.runtime import ray_start
from workflow.runtime.ray_private import fork_server
from workflow.runtime.ray_private.guards import require_token, variables
from workflow.runtime.ray_variables import NO_ROUTE_LOOKUP, OWN_RAY, QUIET
from workflow.state.checkpoint import list_checkpoints, verify_checkpoint
from workflow.state.journal import read_journal
from workflow.system.processes import python_environment

pytestmark = pytest.mark.slow

MANY = {"num_cpus": 8, "object_store_memory": 100 * 2**20}
BIG = ["learners.model.encoder=[256, 512]", "learners.model.decoder=[512]"]  # too big for a receipt
NOTICED = {"health_check_period_ms": 500, "health_check_failure_threshold": 4}


@pytest.fixture(scope="module")
def forks(tmp_path_factory):
    """The nodes' workers are forks, as importing would take most of these tests' time."""
    config = small_config(tmp_path_factory.mktemp("forks"))
    require_token()
    environment = fork_server.DEFAULTS | OWN_RAY | QUIET | NO_ROUTE_LOOKUP | python_environment()
    with fork_server.running(fork_server.modules_for(config), environment):
        yield


@pytest.fixture
def cluster(forks):
    """A head with little room, so that most of a run is on the machine that will die."""
    small = MANY | {"num_cpus": 1, "include_dashboard": False, "_system_config": NOTICED}
    # An exit handler would keep its nodes, and a later fork crashes when it frees them.
    arguments = {"initialize_head": True, "head_node_args": small, "shutdown_at_exit": False}
    made = started(lambda: Cluster(**arguments))
    yield made
    made.shutdown()


def started(start):
    with variables(OWN_RAY | QUIET):
        return ray_start._start(start, "127.0.0.1", stopping=bool, local=False)


def add_node(cluster):
    return started(lambda: cluster.add_node(**MANY))


@pytest.mark.timeout(500)
@pytest.mark.parametrize(
    "how",
    [
        [],
        ["learners.count=4", "replay.micro_batches=2", "reducer.redundancy=3"],
        ["reducer.count=2", "reducer.sends=weights"],
    ],
    ids=["one reducer", "votes", "reducers that send weights"],
)
def test_a_run_goes_on_when_a_machine_dies_with_all_that_it_held(cluster, tmp_path, how):
    doomed = add_node(cluster)
    (tmp_path / "small.yaml").write_text(SMALL)
    folder = tmp_path / "run"
    options = [
        f"cluster.address={cluster.address}",
        "source.producer.last_step=130",
        *BIG,
        *how,
        "cluster.cpus={learner: 1, shard: 1, transform: 1, reducer: 1}",
    ]
    command = [*BILLOW, "run", tmp_path / "small.yaml", "--plain", "--out", folder, *options]
    with subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE, text=True) as run:
        while not any(e["event"] == "reduce/update" for e in events(folder)):
            assert run.poll() is None, run.communicate()[0]
            time.sleep(0.1)
        run.send_signal(signal.SIGSTOP)  # so that it cannot end before the machine dies
        try:
            add_node(cluster)  # where there is room for what is started again
        finally:
            run.send_signal(signal.SIGCONT)
        cluster.remove_node(doomed, allow_graceful=False)
        said, _ = run.communicate(timeout=400)
    assert run.returncode == 0, said
    summary = billow.load_run(folder).summary
    assert summary["status"] == "ended"
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert summary["restarts"] >= 4
    assert summary["weights_agree"]


def test_frames_stay_with_their_shards_and_a_run_goes_on_without_those_of_a_dead_machine(
    cluster, tmp_path
):
    doomed, folder = add_node(cluster), tmp_path / "run"
    address = f"cluster.address={cluster.address}"
    options = [
        "cluster.cpus={transform: 2}",  # more than the head has
        "transforms.count=1",
        "replay.reservoir=30",
        "diagnosis.enabled=false",
    ]
    config = large_frames.write_config(tmp_path, 10)
    first = frame_counts.command(folder, "run", config, "--out", folder, address, *options)
    subprocess.run(first, check=True)
    steps = billow.load_run(folder).summary["training_steps"]
    large_frames.write_config(tmp_path, 40)
    command = frame_counts.command(folder, "run", "--resume", folder, "--plain", address)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
        try:
            while not any(
                e["event"] == "reduce/update" and e["step"] >= steps for e in events(folder)
            ):
                assert run.poll() is None, run.communicate()[0]
                time.sleep(0.1)
            cluster.remove_node(doomed, allow_graceful=False)
            add_node(cluster)
            said, _ = run.communicate(timeout=300)
        finally:
            run.kill()
    assert run.returncode == 0, said
    summary = billow.load_run(folder).summary
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert any(e["event"] == "sample/lost" for e in events(folder))
    ended, resumed, _ = frame_counts.recorded(folder)
    assert resumed == ended
    assert sum(ended) == 2 * 10
    assert min(ended) > 5  # although one node has read them all
    verify_checkpoint(list_checkpoints(folder)[0])


def test_time_windows_on_the_nodes_go_on_when_a_machine_dies(cluster, tmp_path):
    doomed, folder, outputs = add_node(cluster), tmp_path / "run", 40
    options = [
        f"cluster.address={cluster.address}",
        "transforms.count=4",
        "source.tiles={y: 8}",
        "replay.batches_per_sample=0.5",
        "diagnosis.enabled=false",
    ]
    config = large_frames.write_config(tmp_path, outputs, large_frames.TALL)
    command = [*BILLOW, "run", config, "--plain", "--out", folder, *options]
    with subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE, text=True) as run:
        try:
            while not any(e["event"] == "checkpoint/written" for e in events(folder)):
                assert run.poll() is None, run.communicate()[0]
                time.sleep(0.1)
            cluster.remove_node(doomed, allow_graceful=False)
            said, _ = run.communicate(timeout=300)
        finally:
            run.kill()
    assert run.returncode == 0, said
    summary = billow.load_run(folder).summary
    assert summary["ledger_closed"], summary["ledger"]["open"]
    lost = {e["node"] for e in events(folder) if e["event"] == "transform/lost"}
    assert any(name.startswith("window-") for name in lost)
    inserted = {e["step"]: e["value"] for e in events(folder) if e["event"] == "sample/insert"}
    assert inserted[outputs - 1] == 8
    verify_checkpoint(list_checkpoints(folder)[0])


def events(folder):
    return read_journal(folder) if (folder / "journal" / "run.jsonl").exists() else []
