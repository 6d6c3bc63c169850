"""Real faults under real runs."""

import json

import psutil
import pytest

import billow
from benchmarks.diagnosis.workloads import workload
from workflow.commands.cli.app import main
from workflow.commands.drill import network
from workflow.commands.drill.plan import Fault
from workflow.commands.drill.record import score
from workflow.commands.drill.rig import Rig
from workflow.commands.drill.session import DrillOptions, run_drill
from workflow.config.loader import dump_config
from workflow.driver.folder import make_run_folder
from workflow.monitor.diagnosis.report import ACT
from workflow.state.journal import read_journal

pytestmark = [pytest.mark.release, pytest.mark.serial]


@pytest.fixture
def namespaces(monkeypatch):
    monkeypatch.delenv("RAY_AUTH_TOKEN", raising=False)  # a drill must bring its own
    if why := network.why_unavailable():
        pytest.skip(f"network faults are not possible: {why}")


def events(folder, name):
    return [event for event in read_journal(folder) if event["event"] == name]


def await_incident(rig, culprit, kind):
    def found():
        return [(one.culprit, one.type) for one in billow.diagnose(rig.folder).incidents]

    assert rig.wait(60, lambda: (culprit, kind) in found()), found()


def host_of(rig, actor):
    return rig.latest["actors"].get(actor, [None])[0]


def await_steps(rig, count):
    step = rig.latest["step"] + count
    assert rig.wait(200, lambda: rig.latest["step"] >= step)


def test_a_drill_of_process_faults(tmp_path):
    config, _ = workload("local", "transforms.count=1")
    (tmp_path / "my.yaml").write_text(dump_config(config))
    options = [f"--out={tmp_path}/run", f"--json={tmp_path}/score.json", "--duration=6"]
    assert main(["drill", str(tmp_path / "my.yaml"), "--types=hang,crash,byz_flip", *options]) == 0
    result = json.loads((tmp_path / "score.json").read_text())
    assert (result["hosts"], result["injected"], result["classified"]) == (1, 3, 3), result
    assert (result["ledger_closed"], result["weights_agree"], result["restarts"]) == (True, True, 1)


def test_a_drill_outlasts_a_short_stream(tmp_path, monkeypatch):
    monkeypatch.setattr("workflow.commands.drill.session.QUIET_S", 1)
    short = ("learners.count=1", "source.producer.last_step=4", "source.producer.pace_s=0")
    options = DrillOptions(types=["crash"], duration_s=1, seed=1)
    folder = run_drill(workload("direct", *short)[0], options, out=tmp_path / "run", progress=print)
    result = score(folder, billow.diagnose(folder))
    assert (result["status"], result["classified"], result["ledger_closed"]) == ("stopped", 1, True)


def test_network_faults_are_located_and_acted_on(tmp_path, namespaces):
    config, _ = workload("links", "learners.count=2", "learners.max_restarts=0")
    folder, before = make_run_folder(tmp_path / "run", ""), set(psutil.net_if_addrs())
    with Rig(config, folder, hosts=3, seed=0) as rig:
        await_steps(rig, 30)
        with rig.inject(Fault("corrupt", "host-2:eth0", "switch", {"corruption": 0.1})):
            await_incident(rig, "host-2:eth0", "corrupt")
        assert rig.wait(60, lambda: not any(i.ongoing for i in billow.diagnose(folder).incidents))
        assert not events(folder, "diagnosis/action")
        path = {"peer": "host-2:eth1", "delay_s": 0.03}
        with rig.inject(Fault("delay", "host-1:eth1", "switch", path)):
            await_incident(rig, "host-1:eth1 <-> host-2:eth1", "delay")
            assert main(["diagnose", str(folder), "--act"]) == 0
            assert rig.wait(60, lambda: events(folder, "reduce/group")[-1]["scheme"] == "gloo")
            (folder / ACT).unlink()
        assert host_of(rig, "learner-0") == "host-1"
        with rig.inject(Fault("cpu_slow", "host-1", "host", {"factor": 5})):
            await_incident(rig, "host-1", "cpu_slow")
            assert main(["diagnose", str(folder), "--act"]) == 0
            assert rig.wait(120, lambda: host_of(rig, "shard-0") not in (None, "host-1"))
            assert rig.wait(120, lambda: host_of(rig, "learner-0") not in (None, "host-1"))
            await_steps(rig, 10)
        started = [p for host in rig.network.hosts for p in rig.network.processes(host)]
    assert not psutil.wait_procs(started, timeout=60)[1]
    assert set(psutil.net_if_addrs()) == before
    summary = rig.summary()
    assert (summary["status"], summary["restarts"], summary["frames_lost"]) == ("stopped", 0, 0)
    same = (f"limits.max_steps={summary['training_steps']}", "source.producer.pace_s=0")
    healthy = billow.run(config, *same, out=tmp_path / "healthy", inline=True)
    assert summary["weights_digest"] == healthy.summary["weights_digest"]
