"""Samples to shards, parts to learners."""

from collections import Counter

from workflow.ingest import partition
from workflow.ingest.holding_out import HeldOutSelector


def test_every_shard_sees_every_box_and_equally_often():
    seen = Counter(
        (partition.shard_of("khi", it, place, 3), place) for it in range(600) for place in range(4)
    )
    assert len(seen) == 12
    assert min(seen.values()) > 150
    for it in range(50):  # within an iteration as even as can be
        per_shard = Counter(partition.shard_of("khi", it, place, 2) for place in range(4))
        assert set(per_shard.values()) == {2}


def test_a_learner_takes_every_part_in_turn():
    names = ["c", "a", "b"]
    taken = [partition.assign_micro_batches(step, names, 3) for step in range(3)]
    assert all(sorted(parts.values()) == [0, 1, 2] for parts in taken)
    assert {parts["b"] for parts in taken} == {0, 1, 2}


def test_with_a_learner_missing_the_parts_take_turns_to_wait():
    left_out = {
        ({0, 1, 2} - set(partition.assign_micro_batches(step, ["a", "b"], 3).values())).pop()
        for step in range(3)
    }
    assert left_out == {0, 1, 2}


def test_one_iteration_of_every_few_is_held_out():
    held = [i for i in range(18) if partition.is_held_out(i, 6)]
    assert held == [3, 9, 15]


def test_iterations_that_come_again_stay_held_out_or_not():
    """The simulation died after 50 iterations, and began again with other numbers in between."""
    held_out = HeldOutSelector(5)
    first = {number: held_out.choose(number) for number in range(0, 100, 2)}
    assert sum(first.values()) == 10
    again = {number: held_out.choose(number) for number in range(100)}
    assert all(again[number] == was for number, was in first.items())
    assert sum(held_out.choose(number) for number in range(100, 200)) == 20


def test_a_resumed_run_holds_out_what_it_had():
    held_out, resumed = HeldOutSelector(5), HeldOutSelector(5)
    chosen = [held_out.choose(number) for number in range(33)]
    resumed.load_state(held_out.state(ahead=3))
    assert [resumed.choose(number) for number in range(30, 33)] == chosen[30:]
    assert [resumed.choose(number) for number in range(33, 60)] == [
        held_out.choose(number) for number in range(33, 60)
    ]
