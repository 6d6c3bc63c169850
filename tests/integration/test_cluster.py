"""Runs on a real Slurm and on Ray Jobs, across hosts that are namespaces of this machine."""

import json
import os
import secrets
import shlex
import shutil
import signal
from pathlib import Path

import pytest
import yaml

import billow
from tests.support import parts
from tests.support.gpu import with_stand_in
from tests.support.pages import CHROMIUM
from tests.support.runs import SMALL, with_numpy_learner
from tests.support.slurm_site import ADDRESSES, LOCAL, Site, needs_slurm, wait_for
from workflow.state.journal import read_journal, run_file
from workflow.streams.sst.routes import writer_port

ROOT = Path(billow.__file__).parents[1]
SHIPPED = ROOT / "configs/picongpu-recording.yaml"
WARPX = os.environ.get("BILLOW_WARPX") or shutil.which("warpx.2d")
ENDLESS = ("limits.steps_after_end=1e9", "learners.checkpoint_every=20")
NODES = ("n1", "n2")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), needs_slurm]


@pytest.fixture
def site(tmp_path, request):
    """A new cluster, whose working folder has light.yaml: the shipped config without PyTorch."""
    with Site(tmp_path) as made:
        made.boot(getattr(request, "param", None))
        light = with_numpy_learner(SHIPPED.read_text())
        (made.cwd / "light.yaml").write_text(light.replace("data/", f"{ROOT}/configs/data/"))
        yield made
        for log in made.cwd.glob("*/job/*.log"):
            print(log, log.read_text(), sep="\n")


def submit(site, config, *options, name="run"):
    """Submit to Slurm; return the run folder and the job's ID."""
    said = site.billow("submit", config, "--slurm", "--out", name, *options)
    assert "ssh -t -L" in said
    return site.cwd / name, said.partition("submitted job ")[2].split()[0]


def events(folder, name):
    found = read_journal(run_file(folder), undone=True) if run_file(folder).exists() else ()
    return [event for event in found if event["event"] == name]


def wait_for_event(folder, name, *, start=1):
    """Wait for an event after the run's n-th start."""

    def there():
        assert not (folder / "job/exit_code").exists()
        text = run_file(folder).read_text() if run_file(folder).exists() else ""
        return any(f'"{name}"' in part for part in text.split('"run/start"')[start:])

    wait_for(there)


def hosts(folder, kind):
    """Return the host on which each actor of a kind last started, in order of their names."""
    last = {e.get("node") or e["learner"]: e["host"] for e in events(folder, f"{kind}/join")}
    return [last[name] for name in sorted(last)]


def finish(folder):
    file = folder / "job/exit_code"
    assert wait_for(lambda: file.exists() and file.read_text()) == "0\n"
    summary = billow.load_run(folder).summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    return summary


def assert_nothing_left(site, nodes=NODES):
    wait_for(lambda: not any(map(site.processes, nodes)))
    for host in nodes:
        assert "ray" not in site.run(host, "ls", f"{LOCAL}/tmp")
    assert os.listdir(site.folder / "home") == ["ray_bootstrap_config.yaml"]


def has_pending(process, number):
    mask = Path(f"/proc/{process.pid}/status").read_text().partition("ShdPnd:")[2].split()[0]
    return int(mask, 16) >> (number - 1) & 1


def test_a_shipped_config_is_requeued_and_ends_like_an_unbroken_run(site):
    name = """it's 100%j "a" $(run) #1"""
    folder, job = submit(site, SHIPPED, "--nodes", 2, "--time", 30, name=name)
    wait_for_event(folder, "learner/join")
    (driver,) = (p for p in site.processes("n1", "job_main")[0].children() if "run" in p.cmdline())
    wait_for_event(folder, "reduce/update")
    driver.suspend()  # so that it cannot finish before the warning arrives
    for host in NODES:
        modes = site.run(host, "sh", "-c", f"stat --format=%a {LOCAL}/tmp/ray*")
        assert {*modes.split()} == {"700"}
    site.run("login", "scancel", "--batch", "--signal=USR1", job)
    wait_for(lambda: has_pending(driver, signal.SIGUSR1))
    driver.resume()
    watch = site.start("login", "python", "-m", "billow", "watch", folder)
    site.billow("run", SHIPPED, "--inline", "--out", "unbroken")

    summary, unbroken = finish(folder), billow.load_run(site.cwd / "unbroken").summary
    assert summary["weights_digest"] == unbroken["weights_digest"]
    assert 0 < events(folder, "run/resume")[0]["step"] < summary["training_steps"]
    assert hosts(folder, "learner") == hosts(folder, "shard") == ["n2", "n1"]
    assert hosts(folder, "transform") == ["n1", "n1"]
    assert f"job {job}: COMPLETED" in watch.communicate()[0]
    assert "Restarts=1" in site.run("login", "scontrol", "show", "job", job)
    assert "resuming from step-" in site.billow("logs", folder)
    status = json.loads(site.billow("status", folder, "--json"))
    assert (status["job"]["exit_code"], status["run"]["state"]) == (0, "ended")
    assert_nothing_left(site)


@pytest.mark.release
def test_a_job_outlives_its_driver_its_head_its_restart_budget_and_a_neighbour(site):
    bad = ("submit", "light.yaml", "--slurm", "--out", "run")
    assert "Invalid partition name" in site.billow(*bad, "--partition", "absent", code=2)
    assert not (site.cwd / "run").exists()

    strict = "learners.max_restarts=0"  # so that the loss of a learner ends the run
    folder, _ = submit(site, "light.yaml", "--nodes", 2, "--cpus", 1, *ENDLESS, strict)
    neighbour = ("--slurm", "--nodes", 2, "--cpus", 1, "--doctor", "--wait", "--out", "doctor")
    report = site.billow("submit", "light.yaml", *neighbour)
    assert all(f"received 3 outputs from {host}" in report for host in NODES)
    assert "gloo between 2 CPU ranks on 2 nodes" in report
    assert "already has job" in site.billow(*bad, "--continue", code=2)
    for start, victim in enumerate(["billow run", "gcs/gcs_server"], 1):
        wait_for_event(folder, "checkpoint/written", start=start)
        site.kill("n1", victim)
    wait_for_event(folder, "checkpoint/written", start=3)
    site.kill("n2", "ray::")
    wait_for_event(folder, "reduce/update", start=4)
    again = ("run", "light.yaml", "--out", folder, "--continue", "--inline")
    assert "still running" in site.billow(*again, code=2)
    assert "CANCELLED" in site.billow("cancel", folder)
    steps = billow.load_run(folder).summary["training_steps"]
    assert events(folder, "checkpoint/written")[-1]["step"] == steps
    assert len(events(folder, "run/resume")) == 3
    assert_nothing_left(site)


@pytest.mark.release
def test_a_run_finishes_when_a_worker_host_loses_power(site):
    site.environment["RAY_health_check_failure_threshold"] = "2"
    settings = "source.producer.rate_hz=2", "replay.batches_per_sample=4"
    folder, _ = submit(site, SHIPPED, "--nodes", 2, "--no-check", *settings)
    wait_for_event(folder, "reduce/update")
    site.unplug("n2")  # its connections are never closed
    site.power_off("n2")
    summary = finish(folder)
    assert summary["restarts"] >= 2
    assert summary["weights_agree"]
    assert summary["loss_last"] < summary["loss_first"]
    assert hosts(folder, "shard") == ["n1", "n1"]
    assert_nothing_left(site, ["n1"])


@pytest.mark.skipif(not WARPX, reason="needs warpx.2d")
@pytest.mark.release
def test_warpx_on_one_node_trains_learners_on_the_other(site):
    warpx = [WARPX, str(ROOT / "examples/warpx/inputs")]
    site.run("login", *warpx)
    site.run("login", "sh", "-c", "python -m billow init --from diags/files > mine.yaml")
    warpx += ["diagnostics.diags_names=stream"]
    warpx += ["stream.adios2_engine.parameters.NetworkInterface={interface}"]
    options = ["--nodes", 2, "--simulation-nodes", 1, "--simulation", shlex.join(warpx)]
    options += ["source.contact=diags/stream/openpmd.sst", "replay.batches_per_sample=1"]
    folder, _ = submit(site, "mine.yaml", *options)
    contact = site.cwd / "diags/stream/openpmd.sst"
    wait_for(contact.exists)
    assert not contact.stat().st_mode & 0o077
    summary = finish(folder)
    assert (summary["iterations"], summary["frames_seen"], summary["frames_lost"]) == (12, 48, 0)
    assert summary["loss_last"] < summary["loss_first"]
    assert ({*hosts(folder, "transform")}, {*hosts(folder, "learner")}) == ({"n1"}, {"n2"})
    assert_nothing_left(site)


WAVE_SOLVER = """
import os, sys
if os.environ["SLURM_PROCID"] != "0":
    sys.exit()
sys.path.append({!r})
import billow
from tests.support.parts import wave

with billow.Writer("wave.sst") as writer:
    for step in range(80):
        writer.write(step, dict(u=wave(step)))
"""


@pytest.mark.release
def test_readers_on_two_hosts_take_parts_and_train_a_model_of_the_whole(site):
    (site.cwd / "solver.py").write_text(WAVE_SOLVER.format(str(ROOT)))
    config = parts.config_of("wave.sst", {"x": 2, "y": 4})
    config["transforms"] |= {"count": 2, "boxes_per_actor": 1}
    (site.cwd / "parts.yaml").write_text(yaml.safe_dump(config))
    options = ["--nodes", 2, "--no-check", "--simulation", "python solver.py"]
    options += ["--simulation-tasks", 2]  # readers go to the nodes of the simulation
    options += ["limits.steps_after_end=200", "source.stream.open_timeout_s=200"]
    folder, _ = submit(site, "parts.yaml", *options)
    summary = finish(folder)
    assert sorted(hosts(folder, "transform")) == [*NODES]
    assert (summary["iterations"], summary["frames_lost"]) == (80, 0)
    assert f"{80 * 6} skipped on purpose" in site.billow("logs", folder)
    now, later = parts.wave(90), parts.wave(91)
    predicted = billow.load_model(folder)(now[None, None].astype("float32"))[0, 0]
    assert abs(predicted - later).mean() < abs(now - later).mean() / 2
    assert_nothing_left(site)


@pytest.mark.release
def test_the_job_starts_a_producer_on_two_hosts_and_the_members_of_an_ensemble(site):
    (site.cwd / "small.yaml").write_text(with_numpy_learner(SMALL))
    shared = ("small.yaml", "--nodes", 2, "--cpus", 1, "source.stream.open_timeout_s=200")
    split, _ = submit(site, *shared, "source.producer.hosts=2", name="split")
    members = "source.ensemble={parameters: {last_step: [30, 40]}, design: grid, concurrency: 2}"
    ensemble, _ = submit(site, *shared, members, name="ensemble")
    assert finish(split)["frames_seen"] == 60
    assert hosts(split, "transform") == ["n1", "n2"]
    assert finish(ensemble)["frames_seen"] == 2 * (11 + 16)
    assert "jobs.slots" in (ensemble / "config.yaml").read_text()
    assert_nothing_left(site)


MEMBER = """
import os, pathlib, socket, time, numpy as np, billow
name, folder = f"{os.environ['BILLOW_MEMBER']}-{os.environ['BILLOW_ATTEMPT']}", pathlib.Path({!r})
(folder / name).write_text(f"{socket.gethostname()} {os.environ['CUDA_VISIBLE_DEVICES']!r}")
while len(os.listdir(folder)) < 8:  # all must run at once
    time.sleep(0.2)
with billow.Writer() as writer:
    for step in range(80):  # more than are read ahead, so the member keeps its CPU
        writer.write(step, {"u": np.sin(np.arange(16.0) - writer.parameters["speed"] * step)})
        while step == 4 and not (folder / "../go").exists():
            time.sleep(0.2)
"""
WAVES = """
transforms: {count: 1, chain: [{use: "transforms.fields:NextStep", records: [u]}]}
learners:
  count: 2
  model:
    use: learners.supervised:Supervised
    network: {use: "torch.nn:Conv1d", in_channels: 1, out_channels: 1, kernel_size: 3, padding: 1}
  optimizer: {use: "learners.optimizers:Adam", lr: 0.01}
"""
RANK = """
import os, runpy
open(f"rank-{os.environ['SLURM_PROCID']}", "w").write(os.environ["HIP_VISIBLE_DEVICES"])
if os.environ["SLURM_PROCID"] == "0":
    import billow, numpy as np
    with billow.Writer("waves.sst") as writer:
        for step in range(40):
            writer.write(step, {"u": np.sin(np.arange(16.0) - step)})
"""


@pytest.mark.parametrize("site", ["nvidia_gpu_env"], indirect=True)
@pytest.mark.release
def test_eight_members_and_learners_on_gpus_outlive_a_node(site):
    site.environment = with_stand_in(site.environment)
    site.environment["RAY_health_check_failure_threshold"] = "2"
    (started := site.cwd / "started").mkdir()
    (site.cwd / "member.py").write_text(MEMBER.replace("{!r}", repr(str(started))))
    members = {"command": ["python", "member.py"], "concurrency": 8, "design": "grid"}
    members["parameters"] = {"speed": [0.1 * i for i in range(1, 9)]}
    (site.cwd / "waves.yaml").write_text(yaml.safe_dump({"source": {"ensemble": members}}) + WAVES)
    options = ["--nodes", 2, "--gpus", 4, "--no-check", "replay.batches_per_sample=0.5"]
    folder, _ = submit(site, "waves.yaml", *options)
    wait_for(lambda: any(len(group["devices"]) == 2 for group in events(folder, "reduce/group")), 1)
    assert sorted(file.read_text() for file in started.iterdir()) == 4 * ["n1 ''"] + 4 * ["n2 ''"]
    steps = site.run("login", "squeue", "--steps", "--noheader", "--format=%j %N").splitlines()
    assert [step for step in steps if step.startswith("ray")] == ["ray n[1-2]"]
    group = events(folder, "reduce/group")[-1]
    assert group["scheme"] == "nccl"
    assert sorted(device.split()[3] for device in group["devices"]) == ["n1", "n2"]
    wait_for(lambda: "owes its next output" in site.billow("status", folder), 2)

    site.power_off("n2")
    site.run("login", "scontrol", "update", "nodename=n2", "state=down", "reason=power")
    (site.cwd / "go").touch()
    summary = finish(folder)
    assert (summary["iterations"], summary["weights_agree"]) == (8 * 80, True)
    assert '"ensemble/queued"' in (folder / "journal/ensemble.jsonl").read_text()
    assert_nothing_left(site, ["n1"])


@pytest.mark.parametrize("site", ["amd_gpu_env"], indirect=True)
@pytest.mark.release
def test_amd_gpus_are_divided_between_ranks_and_learners_without_being_asked_for(site):
    site.environment = with_stand_in(site.environment) | {"STAND_IN_MAKE": "amd"}
    (site.cwd / "rank.py").write_text(RANK)
    (site.cwd / "waves.yaml").write_text("source: {contact: waves.sst}" + WAVES)
    options = ["--nodes", 2, "--no-check", "--simulation", "python rank.py", "learners.count=3"]
    options += ["--simulation-tasks", 4, "limits.steps_after_end=60", "replay.batch_size=2"]
    summary = finish(submit(site, "waves.yaml", *options, "source.stream.open_timeout_s=200")[0])
    assert sorted(file.read_text() for file in site.cwd.glob("rank-*")) == ["0", "0", "1", "1"]
    places = {tuple(device.split()[1:4:2]) for device in summary["devices"]}
    assert len(places) == len(summary["devices"])
    assert {gpu for gpu, _ in places} <= {"2", "3"}
    assert {*hosts(site.cwd / "run", "learner")} == {*NODES}
    assert (summary["scheme"], summary["weights_agree"]) == ("nccl", True)

    doctor = ("--slurm", "--nodes", 2, "--doctor", "--wait", "--out", "doctor")
    report = site.billow("submit", "waves.yaml", "--no-check", "--gpus", 1, "--cpus", 2, *doctor)
    assert all(f"GPU 0 of {host} (stand-in) computes" in report for host in NODES)
    assert "nccl between 2 GPUs on 2 nodes: 32 MiB at" in report
    assert_nothing_left(site)


PLUGIN = """
import os
from benchmarks.faults.mean_learner import Learner

class Own(Learner):
    def __init__(self, **arguments):
        assert os.environ["CUDA_VISIBLE_DEVICES"] == "0"
        super().__init__(**arguments)
"""


@pytest.mark.release
def test_an_existing_cluster_with_code_that_only_one_host_has(site):
    site.environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(16)}
    head, url = f"{ADDRESSES['n1']}:6379", f"http://{ADDRESSES['n1']}:8265"
    start = "ray start --num-cpus=1 --num-gpus=1 --object-store-memory=100000000"
    site.run("n1", "sh", "-c", f"{start} --head --dashboard-host={ADDRESSES['n1']} >n1.log 2>&1")
    # With this label the stream has to cross hosts, as the producer runs on n1.
    site.run("n2", "sh", "-c", f"{start} --address={head} --labels=billow-role=shared >n2.log 2>&1")
    shared, site.cwd = site.cwd, Path(LOCAL, "tmp")
    (shared / "own.py").write_text(PLUGIN)
    config = yaml.safe_load((shared / "light.yaml").read_text())
    config["learners"]["use"] = "own:Own"
    config["replay"] |= {"batches_per_sample": 1, "memory_mb": 0.005}
    (shared / "own.yaml").write_text(yaml.safe_dump(config))
    for host in ("login", "n1"):
        site.run(host, "cp", shared / "own.py", shared / "own.yaml", ".")

    direct = ("own.yaml", "--address", head)
    assert "login is not a node" in " ".join(site.billow("run", *direct, code=3).split())
    assert "on n2: No module named 'own'" in site.billow("run", *direct, host="n1", code=3)
    report = site.billow("doctor", *direct, host="n1", code=3).splitlines()
    failed = [line.split()[1:3] for line in report if line.startswith("FAILS")]
    assert failed == [["n2", "plug-ins"], ["n2", "run"], ["n1", "GPU"], ["n2", "GPU"]]

    out = f"{LOCAL}/volume/run"  # on each host another folder
    site.billow("submit", "own.yaml", "--address", url, "--out", out, "--wait")
    assert "SUCCEEDED" in site.billow("status", out, "--address", url)
    site.run("n1", "cp", "-r", out, shared)
    assert billow.load_run(shared / "run").summary["frames_seen"] == 52
    assert hosts(shared / "run", "transform") == ["n2", "n2"]
    assert sorted(hosts(shared / "run", "learner")) == ["n1", "n2"]
    assert site.run("n2", "find", f"{out}/replay", code=1).count("\n") == 1


WRITER = """
import sys
from tests.support.backpressure_kit import main
from workflow.streams.sst import tuning
tuning.LOST_HOST_S = 3
main(*sys.argv[1:])
"""
READER = """
from workflow import streams
from tests.support.stream_kit import wait_for
reader = streams.open_reader("sst", "s", name="remote")
while True:
    arrival = wait_for(reader.poll, "iteration")
    arrival.release()
    print(arrival.iteration, flush=True)
"""


@pytest.mark.release
def test_a_writer_waits_when_its_reader_on_another_host_is_killed(site):
    kit = ("python", "-c", WRITER, "s", 1, '{"spool": "spool"}', "{}")
    writer = site.start("n1", "BILLOW_INTERFACE=eth0", *kit)
    print("put 0 1", file=writer.stdin, flush=True)
    first = site.start("n2", "python", "-c", READER)
    assert first.stdout.readline() == "0\n"
    site.kill("n2")
    first.wait()
    print("put 1 3", file=writer.stdin, flush=True)
    second = site.start("n2", "python", "-c", READER)
    assert [second.stdout.readline() for _ in range(3)] == ["1\n", "2\n", "3\n"]

    site.unplug("n2")
    print("put 4 10", file=writer.stdin, flush=True)
    third = site.start("login", "python", "-c", READER)
    assert "13\n" in third.stdout


@pytest.mark.release
@pytest.mark.parametrize(("interface", "is_reached"), [("lo", False), ("eth0", True)])
def test_only_a_stream_with_an_interface_answers_another_host(site, interface, is_reached):
    solver = "import billow; billow.Writer('s.sst')"
    site.start("n1", f"BILLOW_INTERFACE={interface}", "python", "-c", solver)
    port = wait_for(lambda: writer_port(site.cwd / "s.sst"))
    client = f"import socket; socket.create_connection(('n1', {port}), 2)"
    site.run("n2", "python", "-c", client, code=0 if is_reached else 1)


@pytest.mark.skipif(not CHROMIUM, reason="needs Chromium")
@pytest.mark.release
def test_a_browser_follows_a_job_through_a_proxy_from_the_queue_to_its_end(site):
    def set_nodes(state):
        site.run("login", "scontrol", "update", f"nodename={','.join(NODES)}", *state.split())

    def shown_until(wanted):
        for line in browser.stdout:
            print(line, end="")
            assert line.split()[0] not in ("lost", "failed"), line
            if line.startswith(wanted):
                return line
        raise AssertionError(f"the page never showed '{wanted}'")

    set_nodes("state=drain reason=test")
    said = site.billow("submit", "light.yaml", "--slurm", "--out", "run", "--time", 30)
    folder, job = site.cwd / "run", said.partition("submitted job ")[2].split()[0]
    (tunnel,) = (line for line in said.splitlines() if "ssh -t -L" in line)
    url = site.start("login", *shlex.split(shlex.split(tunnel)[-1])).stdout.readline().split()[1]
    assert len(url.split("/")[3]) > 20  # the token
    program = "python", "-m", "tests.support.programs.proxied_browser", url
    browser = site.start("login", "env", f"PYTHONPATH={ROOT}", *program)
    assert f"job {job} is PENDING (" in shown_until("queued")

    set_nodes("state=resume")
    wait_for_event(folder, "run/heartbeat")
    set_nodes("state=drain reason=test")
    wait_for_event(folder, "learner/join")
    site.run("login", "scancel", "--batch", "--signal=USR1", job)
    shown_until("running")
    shown_until("requeued")
    set_nodes("state=resume")
    shown_until("ended")
    shown_until("drawn")
    assert finish(folder)["status"] == "ended"
