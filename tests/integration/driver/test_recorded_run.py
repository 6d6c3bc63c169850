"""A run that keeps its own stream: learnt from again, it gives the same weights."""

import os
import signal

import pytest

from tests.support import stream_kit as kit
from tests.support.runs import SMALL, small_config
from workflow import streams
from workflow.data.types import StreamState
from workflow.driver.folder import describe_run
from workflow.driver.planning.plan import plan
from workflow.driver.source.recording import SubprocessRecorders, make_recorders
from workflow.state.journal import Journal, read_journal
from workflow.streams.sst.contact import Contact


def learn_from(archive):
    """The small workflow on a recording."""
    start, end = SMALL.index("  producer:"), SMALL.index("transforms:")
    source = f"  contact: {archive}\n  stream: {{engine: zarr}}\n"
    return SMALL[:start] + source + SMALL[end:]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_run_on_ray_learnt_from_again_out_of_its_recording_ends_with_the_same_weights(
    run_small, reference_run
):
    first = run_small("source.record=true", inline=False, name="first")
    (told,) = first.summary["recording"]
    assert (told["iterations"], told["end"], told["why"]) == (30, "ended", ""), first.explain()
    assert told["gaps"] == told["missed_before_join"] == 0
    archive = first.folder / told["archive"]
    assert told["bytes_on_disk"] < told["bytes"]
    again = run_small(inline=True, text=learn_from(archive), name="again")
    assert again.summary["status"] == "ended", again.explain()
    assert again.summary["frames_seen"] == first.summary["frames_seen"] == 60
    assert again.summary["weights_digest"] == first.summary["weights_digest"]
    assert first.summary["weights_digest"] == reference_run().summary["weights_digest"]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_killed_recorder_is_told_and_the_run_ends_as_if_there_had_been_none(
    run_light, reference_run
):
    fault = "faults=[{at_step: 5, actor: recorder}]"
    slowly = "source.producer.pace_s=0.1"  # a recorder that has seen the end cannot be lost
    done = run_light("source.record=true", slowly, fault, inline=False)
    assert done.summary["status"] == "ended", done.explain()
    assert done.summary["ledger_closed"]
    (told,) = done.summary["recording"]
    assert told["end"] == "recorder_lost"
    assert "killed by signal 9" in told["why"]
    assert [e["epoch"] for e in done.events("recorder/lost")] == [1]
    reader = streams.open_reader("zarr", done.folder / told["archive"], name="khi")
    seen = kit.collect(reader)
    assert reader.state() is StreamState.PRODUCER_LOST
    reader.close()
    assert 0 < told["iterations"] <= len(seen) < 30
    assert done.summary["weights_digest"] == reference_run(light=True).summary["weights_digest"]


@pytest.mark.medium
def test_a_run_in_one_thread_records_the_same_and_stops_where_it_stops(run_small):
    done = run_small("source.record=true", "limits.max_steps=9", inline=True)
    assert done.summary["status"] == "stopped"
    (told,) = done.summary["recording"]
    assert told["end"] == "stopped"
    assert told["iterations"] >= done.summary["iterations"] > 0
    again = run_small(
        "limits.max_steps=9", inline=True, text=learn_from(done.folder / told["archive"]), name="b"
    )
    assert again.summary["weights_digest"] == done.summary["weights_digest"]


@pytest.mark.medium
def test_a_recorder_that_stands_still_is_taken_down_and_before_the_stream_begins_replaced(tmp_path):
    built = plan(small_config(tmp_path, "source.record=true"))
    describe_run(tmp_path, built, inline=False, command=["test"])
    with Journal(tmp_path / "journal" / "run.jsonl", source="run") as journal:
        recorders = SubprocessRecorders(tmp_path, journal, "", silent_s=0.2)
        source, contact = type("Epoch", (), {"epoch": 1}), Contact(path=str(tmp_path / "s.sst"))
        recorders.watch(source, contact, begun=False)
        first = recorders.pid
        os.kill(first, signal.SIGSTOP)

        def replaced():
            recorders.watch(source, contact, begun=False)
            return recorders.pid != first

        kit.wait_for(replaced, "new recorder")
        os.kill(recorders.pid, signal.SIGKILL)
        kit.wait_for(lambda: recorders._processes[1].exit_code() is not None, "death")
        recorders.watch(source, contact, begun=True)
        recorders.finish(None)
    lost = [e["why"] for e in read_journal(tmp_path / "journal") if e["event"] == "recorder/lost"]
    assert ["killed by signal 9" in why for why in lost] == [True, True]
    (told,) = recorders.summary()
    assert (told["iterations"], told["end"]) == (0, "recorder_lost")


def test_nothing_is_recorded_unless_asked_for(run_small, tmp_path):
    built = plan(small_config(tmp_path))
    assert make_recorders(built, tmp_path, None, inline=True) == {}
    assert not (tmp_path / "recording").exists()
