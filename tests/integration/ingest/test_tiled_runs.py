"""Whole runs in which tiles replace the producer's boxes."""


def test_the_ledger_closes_and_the_actor_count_does_not_matter(run_light):
    one, two = (
        run_light("source.tiles={x: 3}", f"transforms.count={count}", inline=True).summary
        for count in (1, 2)
    )
    assert one["ledger_closed"]
    assert two["ledger_closed"]
    assert one["samples"] == two["samples"] > 0
    assert one["loss_last"] == two["loss_last"]
