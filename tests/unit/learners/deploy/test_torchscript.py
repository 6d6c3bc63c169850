"""TorchScript files of other models than convolutions, against the models that they came from."""

import pytest
import torch

from tests.support.deploy_kit import Case, relative, supervised
from workflow.commands.evaluation.export import ExportOptions, export_contents
from workflow.errors import ConfigError

pytestmark = [pytest.mark.slow, pytest.mark.torchscript]
CHANNELS = {"use": "transforms.channel_normaliser:ChannelNormaliser"}


def exported(case, folder, **options):
    out = folder / "m.torchscript"
    samples = {"replayed": case.rows[:64], "held_out": case.rows[64:72]}
    export_contents(case.arrays, case.about, out, ExportOptions(**options), **samples)
    module = torch.jit.load(out)
    return torch.no_grad()(lambda values: module(torch.tensor(values)))


@pytest.mark.parametrize(
    ("network", "shape"), [("mlp", (64,)), ("Sequence", (3, 64)), ("fno", (2, 8, 12))]
)
def test_dense_recurrent_and_spectral_layers(network, shape, tmp_path):
    target = shape if network == "fno" else (64,)
    case = supervised(network, shape, target, *[CHANNELS] * (network == "fno"))
    x = case.held_out["input"]
    assert relative(exported(case, tmp_path)(x).numpy(), case.original(x)) < 1e-4


def test_a_cloud_model_takes_any_number_of_particles(tmp_path):
    case = Case({"use": "learners.mixture:CloudMixture"})
    clouds = {"particles": case.held_out["particles"][:3, :23]}
    reconstruction, latent = exported(case, tmp_path)(clouds["particles"])
    assert relative(reconstruction.numpy(), case.original.reconstruct(clouds)) < 1e-3
    assert relative(latent.numpy(), case.original.encode(clouds)) < 1e-3


def test_compression_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="cannot be compressed"):
        exported(supervised("mlp"), tmp_path, quantize="int8")
