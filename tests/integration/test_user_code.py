"""Ordinary user code trains, resumes, and works with the commands that follow a run."""

import json

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

import billow
from learners.replay import Shard
from tests.support import user_code
from tests.support.user_code import HERE, NEXT, wave_config
from workflow.commands.cli.app import main

# The compiler of torch triggers these warnings itself.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")
NETWORK = "learners.model.network"
EXECUTORS = [pytest.param(True, id="inline"), pytest.param(False, id="ray", marks=pytest.mark.slow)]


@pytest.fixture(params=EXECUTORS)
def inline(request):
    if not request.param:
        request.getfixturevalue("ray_session")
    return request.param


def command(*words):
    assert main([*map(str, words)]) == 0


def use_the_run(folder):
    """Evaluate, export and infer; return the exported model."""
    run, data = folder / "run", folder / "wave.bp5"
    command("evaluate", run, "--out", folder / "held-out")
    command("evaluate", run, "--on", data, "--out", folder / "all")
    command("export", run, "--out", folder / "model.safetensors", "--allow-failing")
    command("infer", run, "--on", data, "--out", folder / "predictions.bp5")
    return billow.load_model(folder / "model.safetensors", trust="tests")


@pytest.mark.medium
def test_batches_of_one_sample_are_recent_or_replayed(tmp_path, inline, monkeypatch):
    seen, batch = [], Shard.batch

    def watched(*arguments):
        seen.append((made := batch(*arguments))[1].gather())
        return made

    if inline:
        monkeypatch.setattr(Shard, "batch", watched)
    settings = ("replay.batch_size=1", "replay.recent=2", "learners.count=2")
    run = billow.run(wave_config(tmp_path), *settings, out=tmp_path / "run", inline=inline)
    assert run.summary["loss_last"] < run.summary["loss_first"] / 2
    assert run.summary["updates_skipped"] == 0
    if inline:
        assert {len(b.sample_keys) for b in seen} == {1}
        assert 0.3 < np.mean([b.from_now for b in seen]) < 0.8


@pytest.mark.slow
@pytest.mark.parametrize("how", ["whole", "layer", "nested", "method", "in place"])
def test_a_compiled_network_gives_the_results_of_the_plain_one(tmp_path, how):
    torch.compiler.reset()
    user_code.GRAPHS.clear()
    config = wave_config(tmp_path)
    plain = billow.run(config, out=tmp_path / "plain", inline=True).summary
    compiled = (f"{NETWORK}.compiled={how}", "limits.max_steps=20")
    billow.run(config, *compiled, out=tmp_path / "run", inline=True)
    assert user_code.GRAPHS
    summary = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=True).summary
    for key in ("weights_digest", "loss_first", "loss_last"):
        assert summary[key] == plain[key]
    use_the_run(tmp_path)
    assert not [name for name in load_file(tmp_path / "model.safetensors") if "_orig_mod" in name]
    command("evaluate", tmp_path / "plain", "--out", tmp_path / "expected")
    found, expected = ((tmp_path / f / "vrmse.json").read_text() for f in ("held-out", "expected"))
    assert found == expected


@pytest.mark.slow
def test_a_compiled_network_on_ray(tmp_path, ray_session):
    config = wave_config(tmp_path, count=2)
    plain = billow.run(config, out=tmp_path / "plain", inline=True).summary
    compiled = (f"{NETWORK}.compiled=whole", f"{NETWORK}.backend=eager")
    summary = billow.run(config, *compiled, out=tmp_path / "run").summary
    assert summary["weights_digest"] == plain["weights_digest"]


@pytest.mark.medium
@pytest.mark.parametrize(
    "functions", [[NEXT, {"use": f"{HERE}:doubled"}], [{"use": f"{HERE}:swapped"}]]
)
def test_functions_as_transforms(tmp_path, functions):
    chain = f"transforms.chain={json.dumps(functions)}"
    billow.run(wave_config(tmp_path), chain, out=tmp_path / "run", inline=True)
    use_the_run(tmp_path)
    results = json.loads((tmp_path / "all/vrmse.json").read_text())["one_step"]
    assert results["samples"] == 31 - len(functions)
    assert results["model"] < 0.7


@pytest.mark.medium
@pytest.mark.parametrize("smaller", ["padding=0", "channels=1"])
def test_a_loss_compares_a_smaller_output(tmp_path, smaller, inline):
    settings = (f"{NETWORK}.{smaller}", f"learners.model.loss={{use: '{HERE}:cropped_loss'}}")
    run = billow.run(wave_config(tmp_path), *settings, out=tmp_path / "run", inline=inline)
    assert run.summary["loss_last"] < run.summary["loss_first"] / 2
    use_the_run(tmp_path)
    losses = json.loads((tmp_path / "held-out/losses.json").read_text())["losses"]
    assert losses["total"] == pytest.approx(run.summary["loss_last"], rel=1e-4)


@pytest.mark.medium
def test_an_optimizer_keeps_the_state_of_its_groups(tmp_path, inline):
    optimizer = {"use": f"{HERE}:Adaptive", "lr": 0.1}
    config = wave_config(tmp_path, optimizer=optimizer, count=2, checkpoint_every=20)
    whole = billow.run(config, out=tmp_path / "run", inline=True).summary["weights_digest"]
    start = tmp_path / "run/checkpoints/step-000020"
    faults = [] if inline else ["faults=[{actor: learner-1, at_step: 25}]"]
    resumed = billow.resume(start, *faults, out=tmp_path / "resumed", inline=inline).summary
    assert resumed["weights_agree"]
    assert resumed["weights_digest"] == whole


@pytest.mark.medium
def test_annotations_may_name_types_that_are_not_imported(tmp_path):
    use = "tests.support.plugins.annotated:{}".format
    model = {"network": {"use": use("Net"), "width": 8}, "loss": {"use": use("loss")}}
    model["use"] = "learners.supervised:Supervised"
    config = wave_config(tmp_path, model=model, schedule={"use": use("Halving")})
    summary = billow.run(config, out=tmp_path / "run", inline=True).summary
    assert summary["loss_last"] < summary["loss_first"]
    assert use_the_run(tmp_path).network.first.out_channels == 8
