"""Each member computes with its own settings, wherever its solver keeps them."""

import os
from contextlib import closing
from itertools import islice
from pathlib import Path

import psutil
import pytest

import billow
from workflow.ingest.ensemble.history import read_history
from workflow.ingest.ensemble.multiplexer import Multiplexer

HEATINGS = [1, 2, 3, 4, 5]
medium = pytest.mark.medium


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def published(limit=None, **arguments):
    """Return the heating, the step, the value and the process of each output of the ensemble."""
    source = {
        "producer": {"use": "tests.support.sources.shared_state:heated", **arguments},
        "ensemble": {"parameters": {"heating": HEATINGS}, "concurrency": 3, "retries": 0},
    }
    unused = {"use": "a:B"}
    rest = {"transforms": {"chain": [unused]}, "learners": {"model": unused, "optimizer": unused}}
    config = billow.load_config({"source": source, **rest})

    def outputs(members):
        while not members.done:
            if one := members.poll():
                ((_, block),) = next(iter(one.output.content.variables.values())).blocks
                known = one.parameters
                yield known["heating"], one.position, block.flat[0], known["process"]

    with closing(Multiplexer(config, Path(), inline=True)) as members:
        return [*islice(outputs(members), limit)]


@pytest.fixture(params=["short", pytest.param("long", marks=medium)])
def length(request, monkeypatch):
    monkeypatch.setattr("workflow.ingest.ensemble.member_isolation.AHEAD_S", 1e9)
    if request.param == "long":
        monkeypatch.setattr("workflow.ingest.ensemble.member_isolation.AHEAD_BYTES", 100)
    return request.param


@pytest.mark.parametrize("place", ["module", "class", "library"])
def test_members_take_turns_with_their_own_settings(place, length):
    children = psutil.Process().children()
    outputs = published(place=place)
    assert [value for _, _, value, _ in outputs] == [h * step for h, step, _, _ in outputs]
    assert [heating for heating, *_ in outputs[:6]] == [1, 2, 3, 1, 2, 3]
    assert len(outputs) == 40 * len(HEATINGS)
    helpers = {process for *_, process in outputs} - {os.getpid()}
    assert len(helpers) == (2 if length == "long" else 0)
    assert psutil.Process().children() == children


def test_short_members_may_use_one_scratch_file():
    assert all(value == heating * step for heating, step, value, _ in published(place="file"))


@medium
def test_endless_members_begin_and_are_closed(monkeypatch):
    monkeypatch.setattr("workflow.ingest.ensemble.member_isolation.AHEAD_S", 0.0)
    outputs = published(9, place="module", outputs=10**12)
    assert [value for _, _, value, _ in outputs] == [0, 0, 0, 1, 2, 3, 2, 4, 6]
    assert sorted(map(str, Path().glob("closed-*"))) == ["closed-1", "closed-2", "closed-3"]


def test_a_member_that_fails_keeps_its_earlier_outputs(length, caplog):
    outputs = published(place="module", ending="error")
    assert [value for heating, _, value, _ in outputs if heating == 2] == [0, 2, 4]
    assert [member.state for member in read_history(Path()).members].count("done") == 4
    assert "it has blown up" in caplog.text


@medium
def test_a_crash_of_a_helper_fails_only_its_member(monkeypatch, caplog):
    monkeypatch.setattr("workflow.ingest.ensemble.member_isolation.AHEAD_BYTES", 100)
    assert len(published(place="module", ending="crash")) == 4 * 40 + 3
    assert "member 1 failed: its process has ended (exit code 7)" in caplog.text
