"""An export with the checksum of its arrays, and with a fixed normalisation."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import billow

FOLDER = Path(__file__).with_name("export-checksum-1")


@pytest.mark.parametrize("name", ["model.safetensors", "model.onnx"])
def test_it_loads_unless_any_array_is_damaged(tmp_path, name):
    arrays = load_file(FOLDER / "model.safetensors")
    x = np.linspace(290, 310, 16)[None, None]
    expected = (x - 280) * arrays["weights/weight"] + 25 * arrays["weights/bias"] + 280
    np.testing.assert_allclose(billow.load_model(FOLDER / name)(x), expected, atol=1e-3)
    for key in ("weights/bias", "moments/target/m2", "examples/input"):
        content = bytearray((FOLDER / name).read_bytes())
        content[content.index(arrays[key].tobytes())] ^= 1
        (tmp_path / name).write_bytes(content)
        with pytest.raises(billow.CheckpointError, match="do not match their checksum"):
            billow.load_model(tmp_path / name)


def test_its_self_check_of_version_2_notices_other_code(monkeypatch, caplog):
    assert billow.load_model(FOLDER / "model.safetensors").about["self_check"]["version"] == 2
    assert not caplog.text
    monkeypatch.setattr("torch.nn.Conv1d.forward", lambda self, x: 2 * x)
    with pytest.raises(billow.CheckpointError, match="another output"):
        billow.load_model(FOLDER / "model.safetensors")
