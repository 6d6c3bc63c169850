"""What `billow submit` shows, refuses and records before a job waits."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.runs import SMALL, with_numpy_learner
from workflow.commands.cli.app import main
from workflow.commands.jobs import slots
from workflow.commands.jobs.command_checks import check_commands
from workflow.commands.jobs.settings import SlurmSettings
from workflow.commands.jobs.submitted_code import changed_code
from workflow.config.loader import read_config
from workflow.errors import ConfigError

RELEASED = Path(__file__).parents[2] / "released"
EXTERNAL = "source={contact: state.sst}"
MEMBERS = "source.ensemble={parameters: {last_step: [30, 40, 50]}}"
PROGRAMS = {
    "solver.sh": "echo solver\n",
    "windows.sh": "#!/bin/sh\r\n",
    "elsewhere.py": "#!/absent/python\n",
    "bin/sbatch": "#!/bin/sh\nenv >variables; echo 8\n",
}


@pytest.fixture(autouse=True)
def study(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    Path("my.yaml").write_text(with_numpy_learner(SMALL))
    Path("bin").mkdir()
    for name, text in PROGRAMS.items():
        Path(name).write_text(text)
        Path(name).chmod(0o755)


def submit(*options):
    assert main(["submit", "my.yaml", "--slurm", "--out=run", *options]) == 0


def warnings(**settings):
    config = read_config(Path("my.yaml"))
    return "\n".join(check_commands(SlurmSettings(**settings), config, Path("run").absolute()))


def test_the_nodes_and_the_plan_are_shown_beside_the_script(capsys):
    submit("--dry-run", "--nodes=3", "--simulation-nodes=1", "learners.count=4")
    script, said = capsys.readouterr()
    assert script.startswith("#!/bin/bash")
    assert "node 1: 1 driver, 1 producer, 2 transform actors\nnodes 2-3, each: 2 learners\n" in said
    assert "training samples" in said
    assert "idle" not in said


@pytest.mark.parametrize(
    ("options", "idle"),
    [
        ([], 61),
        ([MEMBERS], 61),
        (["learners.count=63"], 0),
        ([EXTERNAL, "--simulation=solver.sh", "--simulation-tasks=256"], 0),
        ([EXTERNAL, "--simulation=solver.sh", "--simulation-nodes=60"], 2),
    ],
)
def test_idle_nodes_are_counted(options, idle, capsys):
    submit("--dry-run", "--no-check", "--nodes=64", *options)
    said = capsys.readouterr().err
    assert (f"{idle} of the job's 64 nodes would be idle" in said) if idle else "idle" not in said


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("absent inputs", "'absent' was not found"),
        ("./my.yaml", "not executable"),
        ("./bin", "not executable"),
        ("./windows.sh", "Windows line endings"),
        ("./elsewhere.py", "interpreter /absent/python"),
        ("sh absent.sh", "script 'absent.sh'"),
        ("./solver.sh > log", "'>' is shell syntax"),
        ("./solver.sh 2>&1 | tee log", "'2>&1' is shell syntax"),
        ("cd case && ./solver.sh", "'&&' is shell syntax"),
        ("OMP_NUM_THREADS=1 ./solver.sh", "No shell"),
        ("$HOME/solver", "No shell"),
    ],
)
def test_a_command_that_cannot_start_is_refused(line, message):
    with pytest.raises(ConfigError, match=f"--simulation: .*{message}"):
        warnings(simulation=line)


@pytest.mark.parametrize("argument", ["$SCRATCH/inputs", '"$SCRATCH"', "~/inputs", "*.in", ">log"])
def test_what_a_shell_would_change_gets_a_warning(argument):
    assert "is shell syntax" in warnings(simulation=f"./solver.sh {argument}")


@pytest.mark.parametrize(
    "line", ["solver.sh n=2*x {interface} '>' '$a'", 'bash -c "./solver.sh $A | tee log"']
)
def test_an_ordinary_command_passes(line):
    assert not warnings(simulation=line)


def test_a_module_can_provide_a_program_but_not_a_path():
    setup = ["module load warpx"]
    assert "unless its set-up lines" in warnings(simulation="absent", setup=setup)
    with pytest.raises(ConfigError, match="not found"):
        warnings(simulation="./absent", setup=setup)


def test_the_python_of_the_nodes_must_exist():
    with pytest.raises(ConfigError, match="--python: '/absent/python' was not found"):
        warnings(python="/absent/python")
    with pytest.raises(ConfigError, match="--container cannot run Billow with 'absent'"):
        warnings(container="env", python="absent")


@pytest.mark.parametrize("in_a_job", [True, False])
def test_a_job_inherits_nothing_of_the_job_that_submits_it(monkeypatch, in_a_job):
    kept = {"SLURM_CONF": "site.conf", "SLURM_MPI_TYPE": "pmix", "RAY_TMPDIR": "/local/1777"}
    outer = {"SLURM_MEM_PER_NODE": "9", "CUDA_VISIBLE_DEVICES": "3", "TMPDIR": "/local/job.77"}
    for name, value in (kept | outer | {"SLURM_JOB_ID": "77" * in_a_job}).items():
        monkeypatch.setenv(name, value)
    submit("--no-check")
    passed = {line.partition("=")[0] for line in Path("variables").read_text().splitlines()}
    assert passed & {*kept, *outer} == ({*kept} if in_a_job else {*kept, *outer})


def test_changes_to_plug_ins_their_imports_and_the_solver_are_found(tmp_path):
    Path("queued_learner.py").write_text("import queued_helper")
    Path("queued_helper.py").write_text("")
    own = "learners.use=queued_learner:Learner"
    submit("--no-check", "--simulation=./solver.sh my.yaml", EXTERNAL, own)
    assert changed_code(Path("run")) == []
    for name in ("queued_helper.py", "solver.sh", "my.yaml"):
        Path(name).write_text("# new")
    assert changed_code(Path("run")) == [f"{tmp_path}/queued_helper.py", f"{tmp_path}/solver.sh"]


def test_a_stored_job_is_compared():
    assert changed_code(RELEASED / "job-code-1") == []
    Path("solver.sh").write_text("")
    assert changed_code(RELEASED / "job-code-1") == ["solver.sh"]


def test_a_program_gets_its_share_outside_the_container(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    Path("solver.sh").write_text('echo "$1,$PLACE,$CUDA_VISIBLE_DEVICES"; env -i nproc')
    prefix = slots.entering("1", 2, 4, container=["env", "PLACE=container"])
    printed = subprocess.check_output([*prefix, "solver.sh", "a b"], text=True)
    assert printed == f"a b,,6,7\n{max(1, len(os.sched_getaffinity(0)) // 2)}\n"


def test_the_command_of_members_is_checked_too():
    source = 'source={ensemble: {command: [sh, absent.sh, ">", log], members: 2}}'
    found = check_commands(SlurmSettings(), read_config(Path("my.yaml"), [source]), Path.cwd())
    assert "'>' is shell syntax" in next(found)
    with pytest.raises(ConfigError, match=r"script 'absent\.sh' was not found"):
        next(found)


@pytest.mark.no_forks
@pytest.mark.parametrize(
    ("wrapper", "lacks"),
    [
        ('echo Welcome; exec "$@"', None),
        ('exec "$@" </dev/null', "standard input"),
        ('exec "$@" >/dev/null', "standard output"),
        pytest.param('"$@"; exit', "signals", marks=pytest.mark.medium),
    ],
)
def test_a_container_must_pass_on_input_output_and_signals(wrapper, lacks):
    Path("wrapper.sh").write_text(wrapper)
    settings = {"container": "bash wrapper.sh", "python": sys.executable}
    if lacks is None:
        assert not warnings(**settings)
        return
    with pytest.raises(ConfigError, match=f"must pass on {lacks}"):
        warnings(**settings)
