"""A run on sampled neighbourhoods resumes exactly, and its model predicts the whole mesh."""

import numpy as np
import pytest
import zarr

import billow
from benchmarks.learning.large_mesh import write_case
from learners.graph_network import GraphNetwork
from tests.integration.test_layouts import command, read
from workflow.errors import ConfigError

pytestmark = pytest.mark.slow


def test_on_ray_with_a_resume_and_all_commands(tmp_path, ray_session, monkeypatch):
    at_once = GraphNetwork._at_once
    nodes_at_once = []

    def counting(network, values, *graph):
        nodes_at_once.append(values.shape[1])
        return at_once(network, values, *graph)

    monkeypatch.setattr(GraphNetwork, "_at_once", counting)
    config = write_case(tmp_path, 60, seeds=64)  # large enough to be stored, and for two chunks
    whole = billow.run(config, out=tmp_path / "whole", inline=True)
    billow.run(config, "limits.max_steps=20", out=tmp_path / "run", inline=True)
    run = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=False)
    assert run.summary["weights_digest"] == whole.summary["weights_digest"]

    recording = tmp_path / "mesh.zarr"
    values = zarr.load(recording / "u")
    mesh_bytes = 4 * (2 + 2 * 6) * 60**2  # two axes and nearly six edges for each node
    frames = max(run.folder.glob("checkpoints/*/frames"))
    saved_bytes = sum(file.stat().st_size for file in frames.iterdir())
    assert mesh_bytes < saved_bytes < mesh_bytes + values.nbytes

    model = tmp_path / "model.safetensors"
    assert command("export", run.folder, "--out", model, "--allow-failing") == 0
    assert command("infer", model, "--on", recording, "--out", tmp_path / "out.bp5") == 0
    errors = np.array(read(tmp_path / "out.bp5", "prediction/target"))[:, 0] - values[1:]
    assert errors.std() < 0.3 * np.diff(values, axis=0).std()
    assert command("evaluate", run.folder) == 0
    assert max(nodes_at_once) <= 64 * 19 + 1  # two rings around each seed, and never the whole mesh


def test_a_small_mesh_that_replay_copies_resumes_exactly(tmp_path):
    config = write_case(tmp_path, 8, seeds=4)
    config["replay"]["batches_per_sample"] = 2
    whole = billow.run(config, out=tmp_path / "whole", inline=True)
    billow.run(config, "limits.max_steps=5", out=tmp_path / "run", inline=True)
    resumed = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=True)
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]


def loss_with_context(output, target, context):
    return (output - target).square().mean()


@pytest.mark.parametrize(
    "override",
    [
        "transforms.chain.0.seeds=0",
        "transforms.normaliser={use: 'transforms.graph:ChannelNormaliser', history: 1}",
        "learners.model.inputs=[input, edges, positions]",
        "learners.model.network={use: 'learners.unet:UNet', channels: 1}",
        f"learners.model.loss={{use: '{__name__}:loss_with_context'}}",
    ],
)
def test_settings_that_would_be_inexact_are_refused(tmp_path, override):
    with pytest.raises(ConfigError, match=r"Graph\.seeds"):
        billow.run(write_case(tmp_path, 4), override, out=tmp_path / "run", inline=True)
