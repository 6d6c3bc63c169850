"""Python does what the command line does, and its advice can be pasted into Python."""

import os
import re
import signal
import sys

import psutil
import pytest
import torch

import billow
from tests.support.sources.studies import study
from workflow.streams.openpmd.step import StreamWarnings
from workflow.system.commands import billow_command


def interrupt(model, samples, step):
    if step == 10 and not os.path.exists("interrupted"):
        os.mkdir("interrupted")
        signal.raise_signal(signal.SIGINT)


def test_a_terminal_shows_a_stopped_run_and_calls_that_work(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    config = study() | {"callbacks": [interrupt], "validation": {"every": 2, "evaluate_every": 5}}
    run = billow.run(config, out="it's", inline=True)
    printed = capsys.readouterr()
    assert "speed: any values from 0.2 to 1" in printed.out
    assert "stopped (by SIGINT)" in printed.out
    assert "Stopping" in printed.err
    calls = re.findall(r"billow\.\w+\(.*\)", printed.out.partition("to view")[2])
    scores, file, resumed = (eval(call, {"billow": billow}) for call in calls)
    assert scores["one_step"]["model"] == pytest.approx(run.summary["baselines"]["value"], 1e-3)
    assert billow.load_model(file).about["step"] == run.summary["training_steps"]
    assert resumed.state == "ended"
    assert "--resume" in billow_command("run", "--resume", "a")


def test_a_run_stands_for_its_folder_and_errors_have_no_flags(tmp_path, capsys):
    StreamWarnings("an earlier cell").warn("", "has read a bad stream")
    run = billow.run(study(), out=tmp_path / "a", inline=True)
    assert not run.summary["warnings"]
    assert not capsys.readouterr().out
    assert f"validation loss {run.summary['loss_last']:.4g}" in repr(billow.load_run(run))
    assert "VRMSE" in repr(run)
    billow.check(study(init_from=run))
    bare = study()
    bare["learners"]["model"] = torch.nn.Linear(1, 1)
    for call, advice in [
        (lambda: billow.run(study(), out=run), r"billow\.resume\("),
        (lambda: billow.check(bare), '"network": network'),
        (lambda: billow.load_model(run, trust=True), 'trust="__main__"'),
        (lambda: billow.evaluate(run, rollout=0), "`rollout` must"),
        (lambda: billow.export(run, tmp_path / "m", format="pt"), "must be one of"),
        (lambda: billow.export(run, tmp_path / "m.safetensors", method="draw"), "format='onnx'"),
    ]:
        with pytest.raises(billow.ConfigError, match=advice) as error:
            call()
        assert " --" not in f" {error.value}"


def test_a_run_serves_its_page(tmp_path, capsys):
    billow.run(study(), "limits.max_steps=2", out=tmp_path, inline=True, page=True)
    (server,) = (
        p
        for p in psutil.Process().children()
        if p.status() != "zombie" and str(tmp_path) in p.cmdline()
    )
    try:
        port = server.net_connections()[0].laddr.port
        url = (tmp_path / "page.url").read_text()
        assert url.startswith(f"http://127.0.0.1:{port}/")
        assert capsys.readouterr().out == f"page: {url}"
    finally:
        server.kill()
