"""Every iteration is used and counted, in whatever order its number arrives."""

import subprocess
import sys
import time
from dataclasses import dataclass

import pytest

import billow
from producers.recording import Recording
from tests.support.sources import foreign_series
from tests.support.sources.foreign_series import BOXES, config_for, write_series
from tests.support.sources.recordings import read_frames
from workflow.driver.launch import load_plan
from workflow.ingest.scheduling.coordinator import IngestCoordinator

SHUFFLED = [10, 20, 40, 30, 50, 90, 60, 70, 80]
ORDERS = pytest.mark.parametrize(
    "numbers", [SHUFFLED, sorted(SHUFFLED, reverse=True)], ids=["shuffled", "falling"]
)


def used(run):
    return sum(run.summary["ledger"][fate] for fate in ("trained", "held_out", "untrained"))


def replaying(path, use="producers.recording:Recording"):
    return config_for(path) | {
        "source": {"producer": {"use": use, "path": str(path), "rate_hz": 0}}
    }


@pytest.fixture(scope="module")
def shuffled(tmp_path_factory):
    return write_series(tmp_path_factory.mktemp("series") / "s.bp5", SHUFFLED)


@pytest.mark.medium
@ORDERS
@pytest.mark.parametrize("readers", [1, 2])
def test_all_iterations_are_used_in_order_of_arrival(tmp_path, numbers, readers):
    config = config_for(write_series(tmp_path / "s.bp5", numbers))
    run = billow.run(config, f"transforms.count={readers}", out=tmp_path / "run", inline=True)
    assert used(run) == run.summary["ledger"]["produced"] == 9 * BOXES
    held_out = [40] if numbers is SHUFFLED else numbers[2::4]  # 60 may repeat a trained time
    assert list(run.sample.insert.step) == [n for n in numbers if n not in held_out]


@pytest.mark.slow
def test_a_resumed_run_equals_the_unbroken_run(tmp_path, shuffled):
    whole = billow.run(config_for(shuffled), out=tmp_path / "whole", inline=True)
    for steps in (1, 3, 7):
        folder = tmp_path / str(steps)
        billow.run(config_for(shuffled), f"limits.max_steps={steps}", out=folder, inline=True)
        resumed = billow.resume(folder, "limits.max_steps=null", inline=True)
        for key in ("weights_digest", "ledger", "iterations"):
            assert resumed.summary[key] == whole.summary[key], (steps, key)
        assert list(resumed.stream.iteration.step) == SHUFFLED


@pytest.mark.slow
def test_a_shuffled_sst_stream_on_ray_equals_the_inline_run(tmp_path, shuffled, ray_session):
    inline = billow.run(replaying(shuffled), out=tmp_path / "inline", inline=True)
    remote = billow.run(replaying(shuffled), out=tmp_path / "ray")
    assert used(remote) == 9 * BOXES
    assert remote.summary["weights_digest"] == inline.summary["weights_digest"]


def test_a_recording_keeps_iterations_that_follow_its_last_step(tmp_path, shuffled):
    limits = ("source.producer.last_step=70", "source.producer.repeat=2")
    run = billow.run(replaying(shuffled), *limits, out=tmp_path / "run", inline=True)
    assert used(run) == 2 * 7 * BOXES


@pytest.mark.medium
@ORDERS
def test_two_streams_in_the_same_order_are_joined(tmp_path, numbers):
    main = write_series(tmp_path / "a.bp5", numbers, records=("momentum", "mass"))
    other = write_series(tmp_path / "b.bp5", numbers, records=("weighting",))
    run = billow.run(
        config_for(main), f"source.secondary_streams.w={other}", out=tmp_path / "run", inline=True
    )
    assert used(run) == 9 * BOXES
    frames = list(read_frames([main, other], load_plan(run.folder / "config.yaml").chain))
    assert [frame.iteration for frame in frames if "e/weighting" in frame.arrays][
        ::BOXES
    ] == numbers


@dataclass(frozen=True, kw_only=True)
class Restarted(Recording):
    """Writes two iterations again, like a simulation restarted from its checkpoint."""

    def iterations(self, seed, *, hosting):
        frames = list(super().iterations(seed, hosting=hosting))
        return iter(frames[:5] + frames[3:])


@pytest.mark.medium
@pytest.mark.parametrize("readers", [1, 2])
def test_repeated_iterations_are_counted_as_dropped(tmp_path, shuffled, readers, caplog):
    config = replaying(shuffled, f"{__name__}:Restarted")
    run = billow.run(config, f"transforms.count={readers}", out=tmp_path / "run", inline=True)
    ledger = run.summary["ledger"]
    assert (used(run), ledger["dropped"], ledger["produced"]) == (18, 4, 22)
    assert "was repeated" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("make_config", [config_for, replaying])
def test_an_iteration_that_vanishes_in_the_driver_fails_the_run(
    tmp_path, shuffled, monkeypatch, make_config
):
    on_polled = IngestCoordinator._record_poll

    def forgetful(self, reader, polled, *payloads):
        vanishes = polled and polled.iteration and polled.iteration.number == 60
        on_polled(self, reader, None if vanishes else polled, *payloads)

    monkeypatch.setattr(IngestCoordinator, "_record_poll", forgetful)
    with pytest.raises(billow.RunFailed, match="counted 18 boxes, but the ledger has 16") as error:
        billow.run(make_config(shuffled), "transforms.count=1", out=tmp_path / "run", inline=True)
    assert billow.load_run(error.value.folder).summary["ledger_closed"] is False


def test_boxes_left_at_a_clean_stop_are_unread(tmp_path, shuffled):
    limits = ("limits.max_steps=1", "source.stream.queue=4", "transforms.prefetch=1")
    run = billow.run(replaying(shuffled), *limits, out=tmp_path / "run", inline=True)
    ledger = run.summary["ledger"]
    assert ledger["unread"] == ledger["produced"] - ledger["received"] > 0
    assert ledger["lost"] == 0


@pytest.mark.medium
def test_iterations_before_joining_a_foreign_stream_are_counted(tmp_path):
    command = [sys.executable, foreign_series.__file__, tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as writer:
        try:
            while not (tmp_path / "started").exists():
                assert writer.poll() is None
                time.sleep(0.05)
            run = billow.run(config_for(tmp_path / "live.sst"), out=tmp_path / "run", inline=True)
            written = int(writer.communicate()[0])
        finally:
            writer.kill()
    ledger = run.summary["ledger"]
    assert ledger["before_join"] == BOXES * run.stream.iteration.step[0] >= BOXES * 5
    assert ledger["produced"] == BOXES * written
    assert ledger["lost"] == 0
