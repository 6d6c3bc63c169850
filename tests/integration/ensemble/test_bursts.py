"""A member's small outputs are computed in bursts and parsed once, which changes no frame."""

import math
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

import billow
from tests.integration.ensemble.test_generators import SIX, config, same_result
from tests.support.runs import use_single_steps
from tests.support.sources import generators
from transforms.fields import NextStep
from workflow.data.tiles import tiled
from workflow.ingest.actors import member_actor
from workflow.ingest.ensemble.design import MemberSpec
from workflow.ingest.ensemble.producer_feed import ProducerFeed
from workflow.ingest.messages import MemberRequest
from workflow.streams.openpmd import layout_opener
from workflow.streams.openpmd.bursts import MOST_OUTPUTS
from workflow.streams.openpmd.iteration import open_layout
from workflow.streams.openpmd.layout_opener import LayoutOpener
from workflow.streams.openpmd.step import StreamWarnings
from workflow.system.global_state import GlobalState


def feed_of(seed=3, **arguments):
    member = MemberSpec(index=0, parameters={}, seed=seed, held_out=False)
    return ProducerFeed({"use": "tests.support.sources.generators:changing", **arguments}, member)


def outputs_of(feed):
    with closing(feed):
        return list(iter(feed.poll, None))


def first_outputs(*makers):
    """Return the outputs of each feed that an actor reports in its first call."""
    chain = [NextStep(records=("u",))]
    settings = {"name": "transform-0", "normaliser": None, "seed": 0, "shards": 1, "tiles": None}
    with closing(member_actor.MemberActor(queue=2, chain=chain, **settings)) as actor:
        result = actor.exchange(MemberRequest(opens=dict(enumerate(makers))), 0.0)
    return [update.outputs for update in result.feeds.values()]


@pytest.fixture(autouse=True)
def _all_outputs_are_quick(monkeypatch):
    monkeypatch.setattr(member_actor, "QUICK_S", math.inf)


@pytest.mark.parametrize("tiles", [None, {"x": 2}])
def test_frames_equal_those_that_are_parsed_anew(tiles, monkeypatch):
    def read(arrival):
        arrival = tiled(arrival, tiles)
        frames = arrival.read(arrival.boxes, arrival.offers())
        arrival.release()
        values = [{n: (a.dtype, a.tolist()) for n, a in f.arrays.items()} for f in frames]
        return values, [vars(replace(f, arrays={})) | f.box.bounds_m for f in frames]

    parsed = []
    monkeypatch.setattr(
        layout_opener, "open_layout", lambda *a, **k: parsed.append(a) or open_layout(*a, **k)
    )
    opener = LayoutOpener("test")
    for output in outputs_of(feed_of()):
        anew = open_layout(output.content, "test", StreamWarnings("test"))
        assert read(opener(output.content)) == read(anew)
    assert len(parsed) < 20


def test_held_outputs_keep_the_values_that_were_yielded():
    with GlobalState(3).active():
        yielded = [(one["u"].copy(), one["time"], "v" in one) for one in generators.changing(3)]
    opener = LayoutOpener("test")
    held = [opener(output.content) for output in outputs_of(feed_of())]
    for arrival, (u, time, has_v) in zip(held, yielded, strict=True):
        (frame,) = arrival.read(arrival.boxes, arrival.offers())
        np.testing.assert_array_equal(frame.arrays["u"], u)
        assert (frame.time_s, "v" in frame.arrays) == (time, has_v)


def test_each_burst_has_the_random_state_of_its_member():
    before = np.random.get_state()
    bursts = first_outputs(partial(feed_of, 1), partial(feed_of, 2))
    np.testing.assert_equal(np.random.get_state(), before)
    for seed, burst in enumerate(bursts, 1):
        singly = outputs_of(feed_of(seed))[:MOST_OUTPUTS]
        assert [output.digest for output in burst] == [output.digest for output in singly]


def test_a_slow_output_is_reported_at_once(monkeypatch):
    monkeypatch.setattr(member_actor, "QUICK_S", 0.0)
    assert len(first_outputs(feed_of)[0]) == 1


def test_large_outputs_keep_to_the_queue():
    assert len(first_outputs(partial(feed_of, cells=2**14))[0]) == 2


@pytest.mark.medium
@pytest.mark.parametrize("learners", [1, 2])
def test_bursts_and_blocks_resume_to_the_weights_of_single_trips(tmp_path, monkeypatch, learners):
    settings, count = config(SIX, outputs=40), f"learners.count={learners}"
    billow.run(settings, count, "limits.max_steps=21", out=tmp_path / "a", inline=True)
    resumed = billow.resume(tmp_path / "a", "limits={}", inline=True)
    assert max(resumed.tables["reduce/block"]["value"]) == 8

    monkeypatch.setattr("workflow.streams.openpmd.bursts.MOST_OUTPUTS", 1)
    monkeypatch.setattr("workflow.ingest.scheduling.members.MOST_OUTPUTS", 1)
    use_single_steps(monkeypatch)
    singly = billow.run(settings, count, out=tmp_path / "b", inline=True)
    assert same_result(resumed.summary, singly.summary)
