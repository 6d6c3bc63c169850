"""The rule by which outputs are paired, on streams whose outputs and silence are given."""

import math

from workflow.streams.join import Join, JoinInput


def live(*numbers, window=2):
    stream = JoinInput(window=window, live=True)
    for number in numbers:
        stream.add(number, number)
    return stream


def test_an_early_output_that_the_main_stream_has_too_is_kept():
    join = Join(live(2, 1, 4), [live(1, 4)])
    assert [*iter(join.poll, None)] == [(2, [None]), (1, [1]), (4, [4])]


def test_a_silent_stream_costs_only_the_outputs_beyond_the_window():
    main, other = live(1, 2, 3, 4), live()
    join = Join(main, [other], grace_s=0.0)
    assert join.poll() is None
    other.empty_at = math.inf
    assert [*iter(join.poll, None)] == [(1, [None]), (2, [None])]


def test_a_dense_stream_does_not_block_its_writer_while_another_is_awaited():
    main, dense, late = live(1), live(1, 2, 3, 4), live()
    main.empty_at = math.inf
    join = Join(main, [dense, late], grace_s=0.0)
    assert join.poll() is None
    assert [waiting.number for waiting in dense.outputs] == [1, 3, 4]
    late.add(1, 1)
    assert join.poll() == (1, [1, 1])
