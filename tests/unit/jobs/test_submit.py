"""Settings and scripts of `billow submit`, without a scheduler."""

import subprocess
from pathlib import Path

import pytest

from tests.support.runs import SMALL, with_numpy_learner
from workflow.commands.cli.app import main
from workflow.commands.jobs.settings import load_settings, time_limit_s
from workflow.commands.jobs.slurm import batch_script
from workflow.errors import ConfigError

RANKS = ("--simulation=a", "--simulation-tasks=4")


@pytest.fixture(autouse=True)
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my.yaml").write_text(with_numpy_learner(SMALL))


def test_times_follow_sbatch():
    times = ["5", "5:01", "2:00:03", "1-2", "1-0:30", "1-0:0:7"]
    assert [*map(time_limit_s, times)] == [300, 301, 7203, 93600, 88200, 86407]
    assert [load_settings(None, {"time": t}).warning_s for t in ("2", "60", "0")] == [30, 120, 120]


def test_flags_replace_values_and_extend_lists_of_a_profile(tmp_path):
    profile = tmp_path / "site.yaml"
    profile.write_text("partition: a\ntime: 2:00:00\naccount: 12\nsetup: one\n")
    got = load_settings(profile, {"partition": "b", "setup": ["two"]})
    assert (got.partition, got.time, got.account) == ("b", "2:00:00", "12")
    assert got.setup == ["one", "two"]
    profile.write_text("partiton: a")
    with pytest.raises(ConfigError, match="partition"):
        load_settings(profile, {})


def test_the_shell_passes_user_text_unchanged(tmp_path):
    python = tmp_path / "my python"
    python.write_text('#!/bin/sh\nprintf "%s\\n" "$@"')
    python.chmod(0o755)
    text = """a "b's" $(touch x); `touch y` #*"""
    settings = load_settings(None, {"python": str(python), "simulation": text})
    script = batch_script(settings, tmp_path / text, "name")
    words = subprocess.check_output(["bash", "-c", script], text=True).splitlines()
    assert words[3:] == [str(tmp_path / text), "--nodes=1", f"--simulation={text}"]


def test_a_dry_run_writes_nothing(tmp_path, capsys):
    assert main(["submit", "my.yaml", "--slurm", "--gpus=4", "--option=qos=a", "--dry-run"]) == 0
    assert {"#SBATCH --gpus-per-node=4", "#SBATCH --qos=a"} < {*capsys.readouterr().out.split("\n")}
    assert [path.name for path in tmp_path.iterdir()] == ["my.yaml"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--nodes=0"], "--nodes: must"),
        (["--time=soon"], "time must be"),
        (["--time=1", "--warning=60"], "shorter than --time"),
        (["--account=a\nb"], "one line"),
        (["--option=output=x"], "conflict"),
        (["--simulation-nodes=1"], "less than --nodes"),
        (["--nodes=3", "--simulation-nodes=2"], "source.producer.hosts"),
        (["--simulation=warpx"], "source.contact"),
        (["--simulation-option=relative=1"], "conflict"),
        (["--simulation-option=ntasks=many"], "positive whole number"),
        (["--simulation-option=ntasks=2"], "no MPI ranks"),
        ([*RANKS, "--simulation-option=ntasks=3"], "is 4, but srun's --ntasks is 3"),
        ([*RANKS, "--simulation-option=ntasks-per-node=2"], "needs 2 nodes"),
        (["--simulation=a", "--simulation-option=ntasks-per-gpu=1"], "needs --simulation-tasks"),
        (["--continue"], "needs --out"),
        (["--out=."], "no run to continue"),
        ([], "Cannot run sbatch"),
    ],
)
def test_bad_input_is_named(options, message, capsys, monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert main(["submit", "my.yaml", "--slurm", *options]) == 2
    assert message in capsys.readouterr().err


def test_a_stored_job_is_not_confused_with_another_that_has_its_id(monkeypatch, capsys):
    monkeypatch.setattr(
        "workflow.commands.jobs.slurm.command", lambda *_: "17|RUNNING|n1|1:00|/other.sbatch"
    )
    assert main(["status", str(Path(__file__).parents[2] / "released/job-format-1")]) == 0
    assert "job 17: FINISHED (exit code 3)" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (["--nodes=4", "--gpus=a100:4"], "16 GPUs, but the learners use 2. Set learners.count=16"),
        (["--nodes=3", "--option=gres=gpu:2", "--simulation-nodes=1"], "learners.count=4"),
        (["--nodes=2", "--gpus=4", "learners.count=8"], ""),
        (["--nodes=4"], ""),
    ],
)
def test_a_job_with_more_gpus_than_learners_says_so(options, advice, capsys):
    assert main(["submit", "my.yaml", "--slurm", "--dry-run", "--no-check", *options]) == 0
    said = capsys.readouterr().err
    assert advice in said
    assert ("GPUs" in said) == bool(advice)


def test_a_ray_job_uploads_all_that_a_run_records(tmp_path, monkeypatch, capsys):
    sources = {
        "uploaded_net.py": "import numpy\ndef Learner():\n    from uploaded_parts import layers",
        "uploaded_parts/layers.py": "import uploaded_kernel",
        "uploaded_kernel.so": "\0",
        "not_imported.py": "",
    }
    (tmp_path / "src/uploaded_parts").mkdir(parents=True)
    for name, text in sources.items():
        (tmp_path / "src" / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "src")
    monkeypatch.setattr("workflow.state.plugin_code.MAX_FILES", 1)
    options = ["--address=http://127.0.0.1:1", "--dry-run", "--no-check"]
    assert main(["submit", "my.yaml", "learners.use=uploaded_net:Learner", *options]) == 0
    names = ["uploaded_kernel.so", "uploaded_net.py", "uploaded_parts"]
    uploads = capsys.readouterr().out.splitlines()[:-1]
    assert uploads == [f"# uploads '{tmp_path}/src/{name}'" for name in names]
