"""What a new user sees: warnings, the final block and its commands, Ctrl-C, and mistakes."""

import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

import billow
from tests.support.terminal import on_a_terminal
from workflow.commands.cli.app import _parse, _parser, main
from workflow.config.examples import example_names, example_text
from workflow.system.process.signals import REPEAT_S

CODE = """\
import contextlib, logging, time, warnings
import numpy as np

def network(channels=1, warn=False):
    from torch import nn
    net = nn.Sequential(nn.Conv2d(channels, 1, 1))
    if warn:
        net.register_forward_pre_hook(_warn)
    return net

def _warn(*_):
    warnings.warn("[red]from the network")
    logging.getLogger("torch").warning("from a library")

def simulate(seed, shape=(8, 8), alpha=1, warn=False, hang=False):
    open("starts", "a").close()
    if warn:
        logging.getLogger("solver").warning("from the solver")
    assert alpha != 2
    u = np.random.default_rng(seed).normal(size=shape)
    for i in range(20):
        u = np.roll(u, 1, axis=-1)
        yield {"u": np.where(np.arange(8) < 2, -9999.0, u) if warn else u}
    if hang:
        print("hanging")
        with contextlib.suppress(KeyboardInterrupt):  # as native code does not return for it
            time.sleep(300)
        time.sleep(300)
"""
CONFIG = """\
source: {producer: {use: "newcomer:simulate"}}
transforms: {count: 1, chain: [{use: "transforms.fields:NextStep", records: [u]}]}
replay: {batches_per_sample: 1, batch_size: 4}
learners:
  count: 1
  model: {use: "learners.supervised:Supervised", network: {use: "newcomer:network"}}
  optimizer: {use: "torch.optim:Adam", lr: 0.01}
"""
FOLDER = "my run's [b]"
RUN = ["run", "my.yaml", "--no-page", "--out", FOLDER]
WARN = ["source.producer.warn=true", "learners.model.network.warn=true"]


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "newcomer", raising=False)
    Path("newcomer.py").write_text(CODE)
    Path("my.yaml").write_text(CONFIG)


def final_block(text):
    return text[text.rindex("\nstatus ") + 1 :]


def commands(block):
    found = re.findall(r"^to ([a-z ]+?)  +(?:\S+ -m )?billow (.*)$", block, re.M)
    return {purpose: shlex.split(words) for purpose, words in found}


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*from the network")
@pytest.mark.no_forks  # PyTorch must get the stream of the live table for its log
def test_warnings_stay_on_a_terminal_and_ctrl_c_is_answered_while_the_run_is_busy():
    with on_a_terminal(*RUN, *WARN, "--inline", "source.producer.hang=true") as terminal:
        terminal.read_until("hanging")
        terminal.press_ctrl_c()
        terminal.read_until("Press Ctrl-C again")
        time.sleep(2 * REPEAT_S)  # a quicker signal counts as the same request
        terminal.press_ctrl_c()
        terminal.read_until()
        assert terminal.process.wait() == 130
    block = final_block(terminal.screen())
    above = terminal.screen().removesuffix(block)
    for text in ("from the solver", "[red]from the network", "-9999"):
        assert text in above
        assert text in block
    assert "from a library" in above
    assert "Stopping" in above
    assert "validation loss" not in above  # the live table has gone
    assert "aborted" in block
    assert (
        main(
            [
                *commands(block)["resume"],
                "source.producer.hang=false",
            ]
        )
        == 0
    )


@pytest.mark.slow
def test_warnings_of_actors_and_members_reach_the_terminal_and_the_summary():
    ensemble = "source.ensemble={parameters: {alpha: [1, 2, 3]}, retries: 0}"
    with on_a_terminal(*RUN, *WARN, ensemble) as terminal:
        terminal.read_until()
        assert terminal.process.wait() == 0, terminal.screen()
    above = terminal.screen().rpartition("\nstatus ")[0]
    kept = "\n".join(billow.load_run(FOLDER).summary["warnings"])
    solver = r"transform-\d: from the solver"  # each member has an actor, and any may be first
    for pattern in (solver, "learner-0: .*from the network", "alpha != 2"):
        assert re.search(pattern, above)
        assert re.search(pattern, kept)
    assert above.count("from the solver") == 1


def test_an_export_named_pt_names_its_format_and_loads(caplog):
    assert main([*RUN, "--inline"]) == 0
    assert main(["export", FOLDER, "--out", "model.pt", "--allow-failing"]) == 0
    assert caplog.text.count("safetensors, which torch.load cannot read") == 1
    assert billow.load_model("model.pt", trust="newcomer").network[0].in_channels == 1


@pytest.mark.medium
def test_a_run_whose_data_ends_at_its_step_limit_can_train_on(capsys):
    steps = billow.run("my.yaml", out="whole", inline=True).summary["training_steps"]
    assert main([*RUN, "--inline", f"limits.max_steps={steps}"]) == 0
    assert main(commands(final_block(capsys.readouterr().out))["train on"]) == 0
    assert billow.load_run(FOLDER).summary["training_steps"] == 2 * steps


@pytest.mark.medium
def test_the_commands_of_a_finished_run_work_and_a_plain_resume_simulates_nothing(capsys):
    assert main([*RUN, "--inline"]) == 0
    block = final_block(capsys.readouterr().out)
    assert len(block.splitlines()) <= 21
    assert "dropped" not in block
    steps = billow.load_run(FOLDER).summary["training_steps"]
    Path("starts").unlink()
    for change in ([], ["limits.max_steps=1000", "learners.optimizer.lr=0.1"]):
        assert main(["run", "--resume", FOLDER, "--inline", *change]) == 0
        said = capsys.readouterr().out
        assert "already finished" in said
        assert final_block(said) == block
    assert not Path("starts").exists()
    printed = commands(block)
    assert _parse(printed["view"]).folders == [Path(FOLDER)]
    assert [main(printed[name]) for name in ("evaluate", "export", "train on")] == [0, 0, 0]
    assert billow.load_run(FOLDER).summary["training_steps"] == 2 * steps
    assert main(RUN) == 2
    assert "--resume" in capsys.readouterr().err
    assert billow.load_model(FOLDER, trust="newcomer").about["step"] == 2 * steps


def test_the_final_block_names_a_failed_member(capsys):
    assert main([*RUN, "--inline", "source.ensemble.parameters.alpha=[1, 2, 3]"]) == 0
    assert "1 failed: member 1 (alpha=2)" in final_block(capsys.readouterr().out)


def test_a_failed_network_shows_its_line_and_shapes_but_no_traceback(capsys, caplog):
    assert main([*RUN, "--inline", "learners.model.network.channels=3"]) == 3
    block = final_block(capsys.readouterr().out)
    for text in ('newcomer.py", line 4', "input (1, 8, 8)", "Conv2d(3, 1"):
        assert text in block
    assert [*commands(block)] == ["view"]
    assert "Traceback" not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        ("learners.batch_size=4", "replay.batch_size"),
        ("learners.model.batch_size=4", "replay.batch_size"),
        ("trainer.max_epochs=4", "limits.steps_after_end"),
        ("learners.patience=4", "validation.patience"),
        ("learners.optimizer.learning_rate=1", "learners.optimizer.lr"),
        ("learners.optimizer.lr=fast", "learners.optimizer.lr: must be a plain number"),
        ("learners.optimizer.betas=(0.9, 0.99)", "[0.9, 0.99]"),
        ("learners.optimizer=adam", "torch.optim:Adam"),
        ("learners.model.device=cuda", "GPU"),
        ("learners.model={use: newcomer:network, channels: 2}", "Supervised"),
        ("learners.model={use: torch.nn:Identity}", "Supervised"),
        ("learners.model.network.channels=two", "network.channels is the text 'two'"),
        ("source.producer.shape=[2, 8, 8]", "tuple(u)"),
        ("transforms.chain.0.records=u", "[u]"),
        ("source.ensemble.members=[{alpha: 1}, {alpha: 0,5}]", "member 1 has a decimal comma"),
        ("source.ensemble.members=[{alpha: 1}, {alpha: '3'}]", "without quotes"),
        ("source.ensemble.members=[{alpha: 1}, {Alpha: 3}]", "member 1 has ['Alpha']"),
        ("limits=max_steps:\xa05", "no-break space"),
    ],
)
def test_a_mistake_in_the_config_names_the_right_form(mistake, advice, capsys):
    assert main(["check", "my.yaml", mistake]) == 2
    assert advice in capsys.readouterr().err


def test_check_accepts_other_spellings_and_shows_the_measured_shapes(capsys):
    assert (
        main(["check", "my.yaml", "learners.optimizer.lr='0.1'", "source.stream.engine=SST"]) == 0
    )
    said = capsys.readouterr().out
    assert "samples: input (1, 8, 8)" in said
    assert "not known" not in said


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("", "start here"),
        ("resume first", "billow run --resume"),
        ("run my.yaml --learners.optimizer.lr 0.1", "learners.optimizer.lr=0.1"),
        ("run my.yaml --batch-size 4", "replay.batch_size"),
        ("run my.yaml --resume first", "billow run --resume first"),
        ("run configs/khi-laptop.yaml", "init --example khi-laptop"),
    ],
)
def test_a_mistake_in_the_command_names_the_right_form(line, advice, capsys):
    with pytest.raises(SystemExit, match="2"):
        sys.exit(main(line.split()))
    assert advice in capsys.readouterr().err


@pytest.mark.medium
def test_examples_can_be_pasted_without_a_checkout():
    parsers = _parser()._subparsers._group_actions[0].choices.values()
    text = "\n".join([*(p.epilog for p in parsers), *map(example_text, example_names())])
    lines = sorted(set(re.findall(r"^#? +billow (.*)", text.replace("\\\n", " "), re.M)))
    assert len(lines) > 40
    assert " configs/" not in text
    subprocess.run(["bash", "-n", "-c", "\n".join(lines)], check=True)
    for line in lines:
        options = _parse(shlex.split(re.split("[>&|]", line)[0], comments=True))
        assert all("=" in word for word in getattr(options, "overrides", ())), line
