"""Transform actors that join and leave while the simulation runs: nothing is lost by it."""

import time

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_session")]

RUNS_ON = ("source.producer.last_step=128", "source.producer.pace_s=0.05")


def test_an_actor_that_comes_gets_boxes_and_one_that_leaves_hands_its_own_over(run_light):
    come, gone = [], []

    def on_turn(run):
        intake = run.ingest
        if not come and intake.iterations >= 5:
            come.append(intake.iterations)
            intake.admit("transform-2")
        newcomer = intake.readers.get("transform-2")
        if not gone and newcomer is not None and newcomer.in_sync:
            gone.append(intake.iterations)
            intake.dismiss("transform-0")
        if newcomer is not None and newcomer.call is not None and newcomer.call.method == "start":
            run.executor.wait([newcomer.call], 20)  # or the stream may end before it has started
        if come and not gone:
            time.sleep(0.25)  # the writer has to keep making steps to admit it

    finished = run_light(*RUNS_ON, inline=False, on_turn=on_turn)
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert summary["frames_lost"] == summary["restarts"] == 0
    assert [e["node"] for e in finished.events("transform/leave")] == ["transform-0"]
    deals = [
        {node for node, boxes in e["deal"].items() if boxes}
        for e in finished.events("stream/iteration")
    ]
    assert deals[0] <= {"transform-0", "transform-1"}
    assert deals[-1] == {"transform-1", "transform-2"}
