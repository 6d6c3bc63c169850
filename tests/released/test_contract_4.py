"""An export with a contract of version 4, which says that it holds for one cell size."""

from pathlib import Path

import numpy as np
import pytest

import billow


def test_it_refuses_a_file_with_another_cell_size(tmp_path):
    model = billow.load_model(Path(__file__).with_name("contract-4") / "model.safetensors")
    for spacing in (0.25, 0.5):
        with billow.Writer(tmp_path / f"{spacing}.bp5", spacing=spacing) as writer:
            writer.write(0, {"u": np.sin(np.arange(8.0))})
    assert model.predict(tmp_path / "0.25.bp5")["target"].shape == (1, 1, 8)
    with pytest.raises(
        billow.ConfigError, match=r"spacing is 0\.5 m in x, but the model uses 0\.25"
    ):
        model.predict(tmp_path / "0.5.bp5")


def test_it_keeps_a_date_and_the_areas_of_latitudes():
    contract = billow.load_model(
        Path(__file__).with_name("contract-4") / "dated.safetensors"
    ).contract
    assert contract.date == "2020-01-01"
    latitude = next(one for one in contract.dimensions["u"] if one.kind == "latitude")
    edges = np.radians([-90, -10, 10, 40, 90])
    np.testing.assert_allclose(latitude.sizes, np.diff(np.sin(edges)))


def test_it_only_warns_of_a_file_that_states_no_cell_size(tmp_path, caplog):
    model = billow.load_model(Path(__file__).with_name("contract-4") / "model.safetensors")
    with billow.Writer(tmp_path / "plain.bp5") as writer:
        writer.write(0, {"u": np.sin(np.arange(8.0))})
    assert model.predict(tmp_path / "plain.bp5")["target"].shape == (1, 1, 8)
    assert "The grid spacing is 1 m in x" in caplog.text
