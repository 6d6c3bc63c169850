"""A .pt2 export of format 1 still loads, and predicts what its run did."""

import json
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch

FOLDER = Path(__file__).with_name("pt2-1")


@pytest.mark.medium
def test_it_predicts_the_same():
    files = {"billow.json": ""}
    with warnings.catch_warnings(action="ignore"):
        program = torch.export.load(FOLDER / "model.pt2", extra_files=files)
    assert json.loads(files["billow.json"])["format"] == "billow pt2 1"
    predicted = program.module()(300 + torch.arange(16.0)[None, None])
    np.testing.assert_allclose(predicted.detach(), np.load(FOLDER / "predicted.npy"), rtol=1e-6)
