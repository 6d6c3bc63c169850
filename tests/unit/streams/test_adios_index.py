"""The index that our writers put into a step: it says what the engine would, or nothing."""

import numpy as np
import pytest

from tests.support import stream_kit as kit
from workflow.streams.adios.index import MOST, IndexCache, build_index, encode_changed
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import PATCHES
from workflow.streams.sst.tuning import BLOCKS, CACHE, TUNABLES, reader_environment


def variables(iteration):
    return build_layout(kit.series(), kit.frames(iteration), "variable_based").variables


def learnt(recall, arrays):
    recall.learn({n: a.dtype for n, a in arrays.items()}, {n: a.shape for n, a in arrays.items()})
    return recall


def test_an_index_gives_shapes_and_small_values_of_a_later_step():
    recall, later = learnt(IndexCache(), variables(10)), variables(50)
    recall.turn(7, None)
    shapes, small = recall.read(build_index(7, later))
    assert shapes == {name: array.shape for name, array in later.items()}
    assert small.keys() == {name for name in later if PATCHES in name}
    for name, values in small.items():
        assert values.dtype == later[name].dtype
        assert values.tolist() == [int(block[0]) for _, block in later[name].blocks]


@pytest.mark.parametrize("other", ["another step", "other variables", "none"])
def test_an_index_of_something_else_is_not_believed(other):
    recall = learnt(IndexCache(), variables(10))
    recall.turn(7, None)
    index = {
        "another step": build_index(6, variables(10)),
        "other variables": build_index(7, variables(20)),  # without ions
        "none": None,
    }
    assert recall.read(index[other]) is None


def test_values_of_too_many_boxes_are_left_to_a_transfer():
    arrays = variables(10)
    name = next(n for n in arrays if PATCHES in n)
    many = np.arange(MOST + 1, dtype=np.uint64)
    arrays[name] = type(arrays[name])(dtype=many.dtype, shape=many.shape, blocks=(((0,), many),))
    recall = learnt(IndexCache(), arrays)
    recall.turn(0, None)
    shapes, small = recall.read(build_index(0, arrays))
    assert shapes[name] == many.shape
    assert small == {}


def test_what_was_said_is_forgotten_where_it_changed_and_after_a_gap():
    recall = IndexCache()
    recall.turn(0, encode_changed(["/data/time", "/software"]))
    recall.attribute_values |= {"/data/time": 1.0, "/software": "x"}
    recall.turn(1, encode_changed(["/data/time"]))
    assert recall.attribute_values == {"/software": "x"}
    recall.turn(3, encode_changed(["/data/time"]))  # nobody knows what step 2 changed
    assert recall.attribute_values == {}
    recall.attribute_values["/software"] = "x"
    recall.turn(4, None)  # of a writer that keeps no index
    assert recall.attribute_values == {}


def test_a_step_is_alike_if_only_times_sizes_and_the_same_groups_are_new():
    recall = IndexCache()
    marks = ["__openPMD_groups/", "__openPMD_groups/data"]
    passing = [*marks, "/data/time", "/data/particles/e/mass/shape"]
    seen = []
    steps = (passing, passing, marks, [*marks, "/data/particles/e/momentum/x/unitSI"], marks[:1])
    for number, names in enumerate(steps):
        recall.turn(number, encode_changed(names))
        seen.append(recall.alike)
    assert seen == [False, False, True, False, False]  # the first two have nothing to compare with


def test_a_reader_starts_with_room_for_its_variables_unless_somebody_chose():
    assert reader_environment({})[TUNABLES] == f"{CACHE}={BLOCKS}"
    other = reader_environment({TUNABLES: "glibc.malloc.check=1", "HOME": "/"})
    assert other == {TUNABLES: f"glibc.malloc.check=1:{CACHE}={BLOCKS}", "HOME": "/"}
    assert reader_environment({TUNABLES: f"{CACHE}=7"}) == {TUNABLES: f"{CACHE}=7"}


def test_attributes_that_a_late_readers_empty_step_lacked_are_asked_for_again():
    cache = IndexCache()
    cache.turn(7, None)
    cache.attribute_values["/openPMD"] = None
    cache.turn(8, "/data/time")
    assert "/openPMD" not in cache.attribute_values
