"""Whole runs in which tiles replace the producer's boxes."""

import pytest


@pytest.mark.medium
def test_the_ledger_closes_and_the_actor_count_does_not_matter(reference_run):
    one, three = (
        reference_run("source.tiles={x: 3, y: 2}", f"transforms.count={count}", light=True).summary
        for count in (1, 3)
    )
    assert one["ledger_closed"]
    assert three["ledger_closed"]
    assert one["samples"] == three["samples"] > 0
    assert one["weights_digest"] == three["weights_digest"]
