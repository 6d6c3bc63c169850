"""Files of small iterations get one reader, unless the config says otherwise."""

import numpy as np
import pytest

import billow
from workflow.driver.launch import load_plan


@pytest.mark.parametrize(
    ("cells", "overrides", "expected"),
    [
        (8, [], (1, 32)),
        (8, ["transforms.count=2", "transforms.prefetch=3"], (2, 3)),
        (2**15, [], (2, 4)),
    ],
)
def test_readers_and_prefetch_follow_the_size_of_an_iteration(tmp_path, cells, overrides, expected):
    with billow.Writer(tmp_path / "u.bp5") as writer:
        for step in range(20):
            writer.write(step, {"u": np.ones(cells, "f4")})
    config = {
        "source": {"contact": str(tmp_path / "u.bp5")},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "learners": {
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": "torch.nn:PReLU"},
            },
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.1},
        },
    }
    transforms = load_plan(config, *overrides).config.transforms
    assert (transforms.count, transforms.prefetch) == expected
