"""The collector pauses for imports, and always comes back."""

import gc
import pickle

import pytest

from workflow.system.garbage import (
    PausingCollection,
    collection_paused,
    collections_spaced,
    resume_collection,
)


class Witness:
    def __reduce__(self):
        return gc.isenabled, ()


def test_a_value_is_unpickled_without_collections():
    try:
        assert pickle.loads(pickle.dumps(PausingCollection([Witness(), 7]))) == [False, 7]
    finally:
        resume_collection()
    assert gc.isenabled()


def test_a_pause_ends_after_an_error_and_keeps_an_outer_pause():
    with pytest.raises(KeyError), collection_paused():
        raise KeyError
    assert gc.isenabled()
    with collection_paused():
        with collection_paused():
            pass
        assert not gc.isenabled()


def test_spaced_collections_are_rarer_and_end_with_the_body():
    def collections():
        before = gc.get_stats()[0]["collections"]
        kept = [[] for _ in range(15_000)]
        return gc.get_stats()[0]["collections"] - before, kept

    with collections_spaced():
        assert collections()[0] <= 1
    assert collections()[0] > 1


def test_objects_that_the_program_froze_stay_frozen_and_are_not_counted_again(monkeypatch):
    with collections_spaced():  # conftest.py has frozen them
        pass
    frozen = gc.get_freeze_count
    monkeypatch.delattr(gc, "get_freeze_count")
    with collections_spaced(), collection_paused():
        pass
    assert frozen() > 10_000
