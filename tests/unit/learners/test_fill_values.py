"""Which values of an exported model's input count as fill values."""

import numpy as np
import pytest

from learners.inference.fill_values import without_fills

NEXT = {"use": "transforms.fields:NextStep"}
MASK = {"use": "transforms.fields:Mask", "fill_value": 0}


@pytest.mark.parametrize(
    ("fill", "chain", "channel", "masked"),
    [
        (99999.0, [NEXT], [99999, 1, 2], True),
        (99999.0, [NEXT], [99999, 99000, 101000], False),  # a pressure
        (-9999.0, [NEXT], [-9999] * 3, False),  # a parameter
        (-9.999, [NEXT], [-9.999, 1, 2], True),  # stored in millimetres
        (0.0, [MASK, NEXT, {"use": "own:flip"}], [0, -1e-20, 1e-20], True),
        (0.0, [MASK, {"use": "own:fill"}, NEXT], [0, 1, 2], False),
    ],
)
def test_only_what_training_would_mask_is_a_fill_value(fill, chain, channel, masked):
    about = {"source": {"fill_values": [fill]}, "transforms": chain, "history": 1}
    found = without_fills(np.array([[channel]], np.float32), about["source"]["fill_values"], about)
    assert np.isnan(found[0, 0]).tolist() == [masked, False, False]
