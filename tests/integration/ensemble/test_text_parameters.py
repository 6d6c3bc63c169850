"""A model gets the number that a member's simulation got as text, as from a CSV file."""

import numpy as np
import pytest

import billow

pytestmark = pytest.mark.medium


def decay(rate=0.5, case="none"):
    for step in range(4):
        yield {"u": np.linspace(1, 2, 8) * (1 - float(rate)) ** step}


def config_of(source, names):
    network = {"use": "torch.nn:Conv1d", "in_channels": 2, "out_channels": 1, "kernel_size": 1}
    return {
        "source": {"producer": {"use": decay}} | source,
        "transforms": {
            "chain": [
                {"use": "transforms.fields:NextStep", "records": ["u"]},
                {"use": "transforms.fields:Parameters", "names": names, "append_to": "input"},
            ]
        },
        "replay": {"batch_size": 1, "batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:Adam"},
        },
    }


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ({"ensemble": {"members": [{"rate": "0.1"}, {"rate": " 2e-1"}]}}, ["rate"]),
        ({"ensemble": {"parameters": {"rate": ["0.1", "0.2"]}}}, None),
        ({"ensemble": {"parameters": {"rate": [0.1, 0.2], "case": ["007"]}}}, None),
        ({"producer": {"use": decay, "rate": "0.1"}}, ["rate"]),
    ],
)
def test_the_model_gets_what_was_simulated(tmp_path, source, names):
    run = billow.run(config_of(source, names), out=tmp_path / "run", inline=True)
    examples = billow.load_model(run, trust=("tests", "torch")).examples
    (u, given), (following,) = examples["input"][0], examples["target"][0]
    np.testing.assert_allclose(given, 1 - following / u, rtol=1e-4)
