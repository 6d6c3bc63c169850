"""A real Slurm on three hosts made of namespaces, on a bridge with no route out.

Each host has its own name, network, process table and /dev/shm, which also holds its temporary
files. No namespace has a name, and each host ends when its pipe from this process closes, so
no process outlives the tests even if they are killed.

As at many real sites, the shared file system keeps times in whole seconds, jobs get memory by the
CPU, and users submit from inside a job, such as a Jupyter server.
"""

import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.whole_seconds import whole_second_folder

ADDRESSES = {"n1": "10.77.0.1", "n2": "10.77.0.2", "login": "10.77.0.3"}
PATH = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
LOCAL = "/dev/shm"
TIMEOUT_S = 240
ISOLATE = ("--net", "--uts", "--ipc", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
IN_A_JOB = ("srun", "--quiet", "--partition=jupyter", "--mem=3G", "--cpus-per-task=2")
BOOT = """
hostname "$1"
mount --bind hosts /etc/hosts
if [ -e /etc/resolv.conf ]; then mount --bind resolv.conf /etc/resolv.conf; fi
mount -t tmpfs none /dev/shm
mkdir /dev/shm/tmp /dev/shm/state /dev/shm/spool
ip link set lo up
echo "$2" >/proc/sys/kernel/ns_last_pid
echo up
cat >/dev/null
exit
"""
CONFIG = """
ClusterName=billow
SlurmctldHost=login
SlurmUser=root
AuthInfo=socket={local}/munge.socket,cred_expire=10
StateSaveLocation={local}/state
SlurmdSpoolDir={local}/spool
TmpFS={local}/tmp
SlurmctldPidFile={local}/slurmctld.pid
SlurmdPidFile={local}/slurmd.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=1000
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
MessageTimeout=30
ReturnToService=2
{nodes}
NodeName=login CPUs=2 RealMemory=8000
PartitionName=all Nodes=n[1-2] Default=YES State=UP
PartitionName=jupyter Nodes=login State=UP
"""
PLAIN = "NodeName=n[1-2] CPUs=2 RealMemory=8000"
WITH_GPUS = "GresTypes=gpu\nNodeName=n[1-2] CPUs=8 RealMemory=8000 Gres=gpu:4"
GPU_FILES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random")  # Slurm only needs them to exist
AVAILABLE = os.geteuid() == 0 and shutil.which("slurmctld", path=PATH)
needs_slurm = pytest.mark.skipif(
    not (AVAILABLE or os.environ.get("BILLOW_REQUIRE_SLURM")), reason="needs root and Slurm"
)


def slurm_version():
    printed = subprocess.check_output([shutil.which("slurmctld", path=PATH), "-V"], text=True)
    return tuple(map(int, printed.split()[-1].split(".")[:2]))


def wait_for(condition, every_s=0.05):
    """Return the first true result of `condition()`."""
    until = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < until, "timed out"
        time.sleep(every_s)
    return result


class Site(ExitStack):
    """The compute nodes n1 and n2, and `login`, which is also Slurm's controller."""

    def __init__(self, folder):
        super().__init__()
        self.folder = self.cwd = folder
        self.command = ("python", "-m", "billow")
        self._inits = {}
        self.environment = {
            **{name: value for name, value in os.environ.items() if name.startswith("OPENBLAS_")},
            "PATH": PATH,
            "HOME": str(folder / "home"),
            "USER": "root",
            "LANG": "C.UTF-8",
            "TMPDIR": f"{LOCAL}/tmp",
            "PYTHONPATH": os.pathsep.join(
                filter(None, [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")])
            ),
            "SLURM_CONF": str(folder / "slurm.conf"),
            "OMP_NUM_THREADS": "1",
            "RAY_worker_niceness": "0",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": "disabled",
        }

    def boot(self, gpu_flags=None, *, nodes=None):
        """With flags of gres.conf, such as amd_gpu_env, each node has 8 CPUs and 4 fake GPUs.

        `nodes` replaces the lines of slurm.conf that describe the compute nodes.
        """
        nodes = nodes or (WITH_GPUS if gpu_flags else PLAIN)
        names = {"localhost": "127.0.0.1", **ADDRESSES}
        (self.folder / "home").mkdir()
        for name, text in {
            "home/ray_bootstrap_config.yaml": "{}",
            "hosts": "".join(f"{address} {name}\n" for name, address in names.items()),
            "resolv.conf": "nameserver 127.0.0.1\n",
            "slurm.conf": CONFIG.format(folder=self.folder, local=LOCAL, nodes=nodes),
            "gres.conf": "".join(
                f"NodeName=n[1-2] Name=gpu File={file} Flags={gpu_flags}\n"
                for file in GPU_FILES
                if gpu_flags
            ),
            "cgroup.conf": "CgroupPlugin=disabled\n" if slurm_version() >= (24, 11) else "",
            "munge.key": os.urandom(64).hex(),
        }.items():
            (self.folder / name).write_text(text)
        (self.folder / "munge.key").chmod(0o600)
        self.cwd = self.enter_context(whole_second_folder(self.folder / "work"))
        self._add_host("switch")
        self._ip("switch", "link add br0 up type bridge")
        for host, address in ADDRESSES.items():
            pid = self._add_host(host)
            self._ip("switch", f"link add to-{host} type veth peer name eth0 netns {pid}")
            self._ip("switch", f"link set to-{host} master br0 up")
            self._ip(host, f"address add {address}/24 dev eth0")
            self._ip(host, "link set eth0 up")
            assert "default" not in self.run(host, "ip", "route")
            files = [f"--{kind}-file={LOCAL}/munge.{kind}" for kind in ("pid", "log", "seed")]
            files += [f"--socket={LOCAL}/munge.socket", f"--key-file={self.folder}/munge.key"]
            self.run(host, "munged", "--force", *files)
        self.run("login", "slurmctld")
        for host in ADDRESSES:
            self.run(host, "slurmd")
        wait_for(self.idle, 0.5)

    def idle(self):
        return self.run("login", "sinfo", "-hNo%T", code=None).split() == ["idle"] * len(ADDRESSES)

    def run(self, host, *words, code=0):
        """Run a command, check its exit code unless that is None, and return its output."""
        done = subprocess.run(
            self._enter(host, words),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done.stdout + done.stderr

    def billow(self, *words, host="login", code=0):
        session = IN_A_JOB if "--slurm" in words else ()
        return self.run(host, *session, *self.command, *words, code=code)

    def start(self, host, *words):
        """Start a command with pipes for its input and output."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = self._enter(host, words)
        process = self.enter_context(subprocess.Popen(command, env=self.environment, **pipes))
        self.callback(self.power_off, host)
        return process

    def processes(self, host, containing=""):
        """Return a host's live processes, other than its daemons."""
        found, init = [], self._inits[host]
        own = self._namespace(init)
        for process in psutil.process_iter() if own else ():
            with suppress(psutil.Error):
                if self._namespace(process) == own and process != init:
                    daemon = process.name() in ("cat", "munged") or "slurm" in process.name()
                    line = " ".join(process.cmdline())
                    if line and containing in line and not daemon:
                        found.append(process)
        return found

    def kill(self, host, containing=""):
        for process in self.processes(host, containing):
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def power_off(self, host):
        with suppress(psutil.NoSuchProcess):
            self._inits[host].kill()

    def add_network(self, interface, prefix):
        """Join the compute nodes by a second link, with the addresses PREFIX.1 and PREFIX.2."""
        peer = f"peer name {interface} netns {self._inits['n2'].pid}"
        self._ip("n1", f"link add {interface} type veth {peer}")
        for number in (1, 2):
            self._ip(f"n{number}", f"address add {prefix}.{number}/24 dev {interface}")
            self._ip(f"n{number}", f"link set {interface} up")

    def unplug(self, host):
        self._ip("switch", f"link set to-{host} down")

    def _namespace(self, process):
        with suppress(OSError):
            return process.is_running() and os.readlink(f"/proc/{process.pid}/ns/pid")

    def _enter(self, host, words):
        enter = ["nsenter", f"--target={self._inits[host].pid}", "-n", "-u", "-i", "-m", "-p"]
        return [*enter, "env", f"--chdir={self.cwd}", *map(str, words)]

    def _ip(self, host, line):
        enter = ["nsenter", f"--target={self._inits[host].pid}", "--net"]
        subprocess.run([*enter, "ip", *line.split()], env=self.environment, check=True)

    def _add_host(self, name):
        first_pid = 7000 * len(self._inits) + 100  # SST confuses ranks with equal process IDs
        command = ["unshare", *ISOLATE, "bash", "-ec", BOOT, "boot", name, str(first_pid)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen(command, cwd=self.folder, env=self.environment, **pipes)
        assert self.enter_context(process).stdout.readline() == b"up\n"
        (self._inits[name],) = psutil.Process(process.pid).children()
        return self._inits[name].pid
