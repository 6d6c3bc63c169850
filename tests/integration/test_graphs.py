"""A model with `collate` trains on samples of different sizes and types, without padding."""

import numpy as np
import pytest

import billow
from tests.support.plugins import graphs
from workflow.commands.cli.app import main

pytestmark = pytest.mark.slow


@pytest.mark.torchscript
def test_a_graph_network_learns_and_is_exported(tmp_path, capsys):
    config, exported = graphs.write_config(tmp_path), tmp_path / "model.safetensors"
    assert main(["check", str(config)]) == 0
    assert "dry run passed" in capsys.readouterr().out
    run = billow.run(config, "limits.steps_after_end=60", out=tmp_path / "run", inline=True)
    assert run.summary["ledger_closed"]
    assert run.summary["loss_last"] < 0.01 * run.summary["loss_first"]

    assert main(["export", str(run.folder), "--out", str(exported), "--allow-failing"]) == 0
    unseen = [graphs.graph(graphs.positions(99, least)) for least in (5, 300)]
    inputs = [{name: sample[name] for name in ("x", "edge_index")} for sample in unseen]
    predicted = billow.load_model(exported, trust="tests").predict(inputs)["y"]
    np.testing.assert_allclose(predicted, np.concatenate([s["y"] for s in unseen]), atol=0.05)

    for words in (
        ("evaluate", run.folder),
        ("export", run.folder, "--out", tmp_path / "model.onnx", "--allow-failing"),
        ("infer", run.folder, "--on", tmp_path / "particles.bp5", "--out", tmp_path / "p.bp5"),
    ):
        assert main([*map(str, words)]) == 2
        assert "'collate'" in capsys.readouterr().err


@pytest.mark.parametrize(("least", "stored"), [(20, False), (6000, True)])
@pytest.mark.torchscript
def test_a_resumed_run_ends_with_the_same_weights(tmp_path, least, stored):
    config = graphs.write_config(tmp_path, least)
    whole = billow.run(config, out=tmp_path / "whole", inline=True).summary
    first = billow.run(config, "limits.max_steps=15", out=tmp_path / "run", inline=True)
    assert any(first.folder.glob("checkpoints/*/frames/*")) is stored
    resumed = billow.resume(first.folder, "limits.max_steps=null", inline=True).summary
    for key in ("weights_digest", "ledger", "loss_last"):
        assert resumed[key] == whole[key]


@pytest.mark.parametrize("cells", [16, 2**15], ids=["copied", "stored"])
def test_fields_are_scaled_before_they_lose_their_precision(tmp_path, cells):
    signal = 1e-3 * np.random.default_rng(0).normal(size=cells)
    with billow.Writer(tmp_path / "u.bp5") as writer:
        for i in range(12):  # the first output fits into float32
            writer.write(i, {"u": 1e6 + signal * (-1) ** i * bool(i)})
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    collating = {"collate": f"{graphs.__name__}:stacked", "arrays": ["input", "target", "counts"]}
    chain = [
        {"use": "transforms.fields:NextStep", "records": ["u"]},
        {"use": f"{graphs.__name__}:with_counts", "outputs": ["counts"]},
    ]
    config = {
        "source": {"contact": str(tmp_path / "u.bp5")},
        "transforms": {"chain": chain},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network, **collating},
            "optimizer": {"use": "learners.optimizers:SGD", "lr": 0.3},
        },
        "limits": {"steps_after_end": 20},
    }
    whole = billow.run(config, out=tmp_path / "whole", inline=True).summary
    billow.run(config, "limits.max_steps=3", out=tmp_path / "run", inline=True)
    resumed = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
    assert (
        main(
            [
                "export",
                str(tmp_path / "run"),
                "--out",
                str(tmp_path / "m.safetensors"),
                "--allow-failing",
            ]
        )
        == 0
    )
    model = billow.load_model(tmp_path / "m.safetensors", trust="tests")
    predicted = model.predict([{"input": 1e6 + signal[None], **graphs.with_counts({})}])["target"]
    np.testing.assert_allclose(predicted[0, 0] - 1e6, -signal, atol=2e-4)
