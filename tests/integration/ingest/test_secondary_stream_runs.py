"""Whole runs that learn from two streams of one simulation, against the same from one stream."""

import threading

import numpy as np
import pytest
import yaml

from tests.support import secondary_stream_kit as kit
from workflow.commands.evaluation import evaluate
from workflow.errors import ConfigError
from workflow.state.checkpoint import read_checkpoint
from workflow.system.progress import Progress

RADIATION = "2:30:2,34:60:4"
SPECTRUM = {"use": "transforms.spectrum:LogSpectrum", "frequencies": 16}


@pytest.fixture
def learn(run_small, small_yaml):
    """learn(contact, partners, ...): the small workflow on streams that others write."""

    def _learn(
        contact, partners=None, *more, inline=False, spectrum=SPECTRUM, name="run", **source
    ):
        config = yaml.safe_load(small_yaml)
        config["source"] = {"name": "khi", "contact": str(contact), **source}
        if partners:
            config["source"]["secondary_streams"] = partners
        config["transforms"]["chain"].append(spectrum)
        config["learners"]["count"] = 1  # what is learnt from is of interest here
        return run_small(*more, inline=inline, text=yaml.safe_dump(config), name=name)

    return _learn


def state(finished):
    """Weights and moments of normalisation, which know every number of every sample."""
    weights, moments, _ = read_checkpoint(*(finished.folder / "checkpoints").iterdir())
    return {**weights, **moments}


def assert_bytes_add_up(finished):
    """What the journal told of all streams, which `billow watch` shows, is in the summary."""
    moved = finished.summary["bytes"]
    told = [event["terms"] for event in finished.events("stream/bytes")]
    assert {name: sum(terms[name] for terms in told) for name in moved} == moved
    assert 0 < moved["kept"] < moved["read"] < moved["offered"]


def assert_same(one, two):
    for finished in (one, two):
        assert finished.summary["status"] == "ended", finished.explain()
        assert finished.summary["ledger_closed"], finished.summary["ledger"]["open"]
        assert_bytes_add_up(finished)
    assert one.summary["weights_digest"] == two.summary["weights_digest"]
    assert one.summary["samples"] == two.summary["samples"]
    wanted, got = state(one), state(two)
    assert wanted.keys() == got.keys()
    assert any("spectrum" in name for name in wanted)
    for name, array in wanted.items():
        np.testing.assert_array_equal(got[name], array, err_msg=name)


@pytest.fixture
def one_stream(learn, tmp_path):
    """The run on a recording in which every iteration has particles and radiation."""
    options = ["--engine", "bp5", "--streams", "all"]
    plasma = kit.start(tmp_path, *options, "--particles", RADIATION, "--radiation", RADIATION)
    assert plasma.wait(60) == 0
    stream = {"engine": "bp5"}
    return learn(tmp_path / "all.bp5", inline=True, name="one", stream=stream)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_two_live_streams_teach_what_one_teaches(learn, one_stream, tmp_path):
    plasma = kit.start(tmp_path, "--late", "--radiation", RADIATION)
    try:
        two = learn(tmp_path / "particles.sst", {"radiation": str(tmp_path / "radiation.sst")})
    finally:
        plasma.kill()
        plasma.wait()
    assert_same(one_stream, two)
    alone = 2 * (30 - len(kit.numbers(RADIATION)))
    reason = "dropped: partner: 'radiation' has no such iteration"
    assert two.summary["frames_dropped"] == alone
    assert sum(two.summary["ledger"]["reasons"].values()) == alone, reason
    assert two.summary["partners"]["radiation"]["unmatched"] == 0


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_recorded_run_keeps_its_partner_too_and_is_learnt_from_again(learn, tmp_path):
    plasma = kit.start(tmp_path, "--recorded", "--radiation", RADIATION)
    partners = {"radiation": str(tmp_path / "radiation.sst")}
    try:
        live = learn(tmp_path / "particles.sst", partners, record=True)
    finally:
        plasma.kill()
        plasma.wait()
    particles, radiation = live.summary["recording"]
    assert (particles["iterations"], particles["end"]) == (30, "ended"), live.explain()
    assert (radiation["iterations"], radiation["end"]) == (22, "ended"), live.explain()
    trained, screen = evaluate.find_trained_run(live.folder), Progress(plain=True)
    (samples,) = evaluate.make_samples([live.folder], trained, screen, seeds=[1])
    assert len(samples) == 2 * 22
    partners = {"radiation": str(live.folder / radiation["archive"])}
    archive, stream = live.folder / particles["archive"], {"engine": "zarr"}
    assert_same(live, learn(archive, partners, inline=True, name="again", stream=stream))


@pytest.mark.slow
def test_two_recordings_teach_what_one_teaches(learn, one_stream, tmp_path):
    assert kit.start(tmp_path, "--engine", "bp5", "--radiation", RADIATION).wait(60) == 0
    partners = {"radiation": str(tmp_path / "radiation.bp5")}
    stream = {"engine": "bp5"}
    two = learn(tmp_path / "particles.bp5", partners, inline=True, stream=stream)
    assert_same(one_stream, two)


@pytest.mark.medium
def test_radiation_in_hdf5_belongs_to_the_particles_of_its_iteration(learn, picongpu):
    """Output of PIConGPU: two ranks, and the running total of the radiation that is all ranks'."""
    finished = learn(
        picongpu / "khi2d_range_varbased.bp5",
        {"radiation": str(picongpu / "radiation_h5")},
        "transforms.chain.1.change=never",
        "learners.model.features=3",
        "transforms.normaliser.groups={particles: [[0, 1, 2]]}",
        inline=True,
        stream={"engine": "bp5"},
        spectrum={**SPECTRUM, "record": "Amplitude", "frequencies": 64},
    )
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert_bytes_add_up(finished)
    assert [e["step"] for e in finished.events("frame/dropped")] == [1200]
    assert summary["ledger"]["transformed"] == summary["ledger"]["dropped"] == 2
    assert summary["partners"]["radiation"] == {
        "state": "ended",
        "iterations": 2,
        "matched": 1,
        "unmatched": 1,
    }


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_simulation_that_is_started_again_brings_both_streams_again(learn, tmp_path):
    """The first one dies without a goodbye."""
    plasmas = [kit.start(tmp_path, "--die", 22)]

    def start_again():
        plasmas[0].wait()
        plasmas.append(kit.start(tmp_path, "--radiation", "2:58:2"))

    thread = threading.Thread(target=start_again)
    thread.start()
    try:
        finished = learn(
            tmp_path / "particles.sst",
            {"radiation": str(tmp_path / "radiation.sst")},
            on_lost="wait",
        )
    finally:
        thread.join()
        for plasma in plasmas:
            plasma.kill()
            plasma.wait()
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert summary["restarts"] == 1
    seen = {(e["stream"], e["step"]) for e in finished.events("stream/iteration")}
    assert seen >= {("khi#2", i) for i in range(2, 61, 2)}
    alone = [e for e in finished.events("frame/dropped") if e["stream"] == "khi#2"]
    assert [e["step"] for e in alone] == [2, 60]  # the first spectrum may be partial
    assert summary["partners"]["radiation"]["matched"] >= 29


def test_two_live_streams_are_refused_where_there_is_one_thread(learn):
    with pytest.raises(ConfigError, match=r"for each of 2 SST streams.*without --inline"):
        learn("particles.sst", {"radiation": "radiation.sst"}, inline=True)


@pytest.mark.serial  # the actors have to start within a short timeout
@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_partner_that_is_not_there_is_named(learn, tmp_path):
    plasma = kit.start(tmp_path, "--readers", 2)
    try:
        finished = learn(
            tmp_path / "particles.sst",
            {"radiation": str(tmp_path / "elsewhere.sst")},
            stream={"idle_timeout_s": 1, "open_timeout_s": 3},
        )
    finally:
        plasma.kill()
        plasma.wait()
    assert finished.summary["status"] == "failed"
    assert "secondary stream 'radiation' is not connected" in finished.summary["reason"]
    assert "elsewhere.sst" in finished.summary["reason"]
