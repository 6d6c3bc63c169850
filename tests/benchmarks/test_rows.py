"""The rows that benchmarks print and write as JSON."""

import pytest

from benchmarks.common.rows import row


@pytest.mark.parametrize(
    ("ours", "theirs", "ratio"), [(2.0, 3.0, 1.5), (2.0, None, None), (0.0, 0.0, None)]
)
def test_a_row_has_a_ratio_only_if_it_is_defined(ours, theirs, ratio):
    assert row("case", "ms", ours, "peer", theirs)["ratio"] == ratio
