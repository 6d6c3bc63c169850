"""One suite for every assignment: what is promised to whoever deals boxes to readers."""

import itertools
import math
import pickle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from workflow.data import plugins
from workflow.data.protocols import Assignment
from workflow.data.types import Box
from workflow.errors import ConfigError, DataError
from workflow.ingest.assignments import (
    Balanced,
    Broadcast,
    RoundRobin,
    SameHostFirst,
    Slabs,
    check_assignment,
)

EVERY = [SameHostFirst(), RoundRobin(), Balanced(), Slabs(axis="x"), Slabs(axis="y"), Broadcast()]
HOSTS = st.sampled_from([None, "n1", "n2", "far-away"])

every = pytest.mark.parametrize("assignment", EVERY, ids=repr)


@st.composite
def iterations(draw):
    """Boxes of 2-D or 3-D iterations, their hosts known or not, their particles told or not."""
    dims = draw(st.sampled_from([2, 3]))
    sizes = st.tuples(*[st.integers(1, 40)] * dims)
    places = st.tuples(*[st.integers(0, 300)] * dims)
    told = draw(st.booleans())
    count = draw(st.integers(0, 24))
    return [
        Box(
            index=i,
            offset=draw(places),
            extent=draw(sizes),
            host=draw(HOSTS),
            particles=draw(st.integers(0, 5000)) if told else None,
        )
        for i in range(count)
    ]


READERS = st.dictionaries(st.sampled_from([f"transform-{i}" for i in range(7)]), HOSTS, min_size=1)


def hands(dealt):
    return {name: [box.index for box in mine] for name, mine in dealt.items()}


@pytest.mark.medium
@every
@given(boxes=iterations(), readers=READERS, iteration=st.integers(0, 2**40))
def test_each_box_goes_to_one_reader_or_all_to_all(assignment, boxes, readers, iteration):
    dealt = hands(assignment.deal(boxes, readers, iteration=iteration))
    indices = [box.index for box in boxes]
    assert dealt.keys() <= readers.keys()
    if assignment == Broadcast():
        assert all(hand == indices for hand in dealt.values())
        assert dealt.keys() == readers.keys()
    else:
        assert sorted(itertools.chain(*dealt.values())) == indices
    assert all(hand == sorted(hand) for hand in dealt.values())
    check_assignment(assignment.deal(boxes, readers, iteration=iteration), boxes, assignment)


@pytest.mark.medium
@every
@given(boxes=iterations(), readers=READERS, data=st.data())
def test_the_order_of_boxes_and_readers_does_not_matter(assignment, boxes, readers, data):
    wanted = hands(assignment.deal(boxes, readers, iteration=7))
    shuffled = data.draw(st.permutations(boxes))
    others = dict(data.draw(st.permutations(list(readers.items()))))
    assert hands(assignment.deal(shuffled, others, iteration=7)) == wanted


@pytest.mark.medium
@every
@given(boxes=iterations(), readers=READERS)
def test_a_deal_is_told_by_nothing_but_its_arguments(assignment, boxes, readers):
    twin = plugins.build(plugins.spec(pickle.loads(pickle.dumps(assignment))), "here")
    once, again = (a.deal(boxes, readers, iteration=3) for a in (assignment, twin))
    assert hands(once) == hands(again)
    assert isinstance(twin, Assignment)


@every
def test_without_a_reader_the_error_says_so(assignment):
    with pytest.raises(DataError, match=r"no readers to assign boxes to"):
        assignment.deal([Box(index=0, offset=(0, 0), extent=(1, 1))], {}, iteration=0)


@every
def test_one_reader_takes_everything(assignment):
    boxes = [Box(index=i, offset=(i, 0, 0), extent=(1, 4, 4)) for i in range(5)]
    assert hands(assignment.deal(boxes, {"a": None}, iteration=9)) == {"a": [0, 1, 2, 3, 4]}


def even(count, *, particles=lambda i: None, hosts=(None,)):
    return [
        Box(
            index=i,
            offset=(0, 8 * i),
            extent=(16, 8),
            host=hosts[i % len(hosts)],
            particles=particles(i),
        )
        for i in range(count)
    ]


@given(count=st.integers(0, 40), readers=READERS, iteration=st.integers(0, 10**6))
def test_equal_boxes_are_shared_as_evenly_as_can_be(count, readers, iteration):
    for assignment in (SameHostFirst(), RoundRobin(), Balanced(), Slabs(axis="y")):
        dealt = assignment.deal(even(count), readers, iteration=iteration)
        shares = [len(dealt.get(name, ())) for name in readers]
        assert max(shares) - min(shares) <= 1, assignment


@given(boxes=iterations(), readers=READERS)
def test_loads_differ_by_one_box_at_most(boxes, readers):
    told = all(box.particles is not None for box in boxes)
    cells = {box.index: math.prod(box.extent) for box in boxes}
    particles = {box.index: box.particles if told else cells[box.index] for box in boxes}
    biggest = max(particles.values(), default=0)
    dealt = hands(Balanced().deal(boxes, readers, iteration=0))
    loads = [sum(particles[i] for i in dealt[name]) for name in readers]
    assert max(loads) - min(loads) <= biggest
    fair = sum(cells.values()) / len(readers)
    slabs = hands(Slabs(axis="y").deal(boxes, readers, iteration=0))
    biggest = max(cells.values(), default=0)
    assert all(abs(sum(cells[i] for i in hand) - fair) <= biggest for hand in slabs.values())


def load(weights, owners, reader):
    return sum(w for w, owner in zip(weights, owners, strict=True) if owner == reader)


@settings(max_examples=40)
@given(weights=st.lists(st.integers(1, 50), max_size=7), count=st.integers(1, 3))
def test_the_fullest_reader_has_at_most_four_thirds_of_the_best_deal(weights, count):
    boxes = even(len(weights), particles=lambda i: weights[i])
    readers = {f"r{i}": None for i in range(count)}
    dealt = hands(Balanced().deal(boxes, readers, iteration=0))
    fullest = max(sum(weights[i] for i in hand) for hand in dealt.values())
    deals = itertools.product(range(count), repeat=len(weights))
    best = min(max(load(weights, owners, r) for r in range(count)) for owners in deals)
    assert fullest <= (4 / 3 - 1 / (3 * count)) * best + 1e-9


@pytest.mark.medium
@given(boxes=iterations(), readers=READERS)
def test_slabs_do_not_interleave(boxes, readers):
    for assignment, axis in ((Slabs(axis="x"), 0), (Slabs(axis="y"), 1)):
        dealt = assignment.deal(boxes, readers, iteration=0)
        spans = [[box.offset[axis] for box in dealt[name]] for name in sorted(dealt)]
        spans = [span for span in spans if span]
        for lower, upper in itertools.pairwise(spans):
            assert max(lower) <= min(upper)


def test_a_box_stays_on_its_host_where_a_reader_is():
    boxes = even(6, hosts=("n1", "n2", "n3"))
    dealt = SameHostFirst().deal(boxes, {"a": "n1", "b": "n2", "c": "n2"}, iteration=0)
    assert hands(dealt) == {"a": [0, 3], "b": [1, 2], "c": [4, 5]}


def test_round_robin_gives_the_one_box_more_to_another_reader_each_time():
    readers = {"a": None, "b": None, "c": None}
    more = set()
    for iteration in range(20):
        dealt = hands(RoundRobin().deal(even(4), readers, iteration=iteration))
        more.add(max(dealt, key=lambda name: len(dealt[name])))
    assert more == {"a", "b", "c"}


def test_the_heaviest_box_is_dealt_first():
    boxes = even(4, particles=lambda i: (10, 40, 20, 10)[i])
    assert hands(Balanced().deal(boxes, {"a": None, "b": None}, iteration=0)) == {
        "a": [1],
        "b": [0, 2, 3],
    }


def test_slabs_across_an_axis_that_boxes_do_not_have_are_refused_in_words():
    with pytest.raises(DataError, match=r"Slabs across z.*box 0 has the offset \(0, 0\)"):
        Slabs(axis="z").deal(even(2), {"a": None}, iteration=0)


@pytest.mark.parametrize("dealt", [[[0], [0, 1]], [[0], []], [[0, 1], [2]]])
def test_a_deal_that_forgets_or_repeats_a_box_is_refused(dealt):
    boxes = even(3)
    wrong = {f"r{i}": [boxes[j] for j in hand] for i, hand in enumerate(dealt)}
    with pytest.raises(ConfigError, match=r"each of the boxes \[0, 1\] once.*assigned \["):
        check_assignment(wrong, boxes[:2], SameHostFirst())
