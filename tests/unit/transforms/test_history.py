"""The last steps of each box, and a model that learns from them."""

import numpy as np
import pytest

from transforms.history import History
from transforms.spectrum import LogSpectrum
from workflow.commands.evaluation import evaluate
from workflow.config.loader import read_config
from workflow.data.types import Box, Frame
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError
from workflow.ingest import chain
from workflow.system.progress import Progress


def frame(iteration, value, box=0):
    return Frame(
        stream="s",
        iteration=iteration,
        time_s=0.0,
        dt_s=1.0,
        box=Box(index=box, offset=(0,), extent=(1,)),
        arrays={"x": np.full(2, value, np.float32)},
        units={},
    )


def seen(stage, *frames):
    return [stage.apply(f, None).arrays["history"][:, 0].tolist() for f in frames]


def test_a_history_ends_with_now_and_begins_with_the_oldest_that_is_known():
    stage = History(of="x", length=2, steps=3)
    assert seen(stage, *(frame(10 * i, i) for i in (1, 2, 3, 4))) == [
        [1, 1, 1],
        [1, 1, 2],
        [1, 2, 3],
        [2, 3, 4],
    ]


def test_boxes_have_histories_of_their_own_and_a_gap_starts_one_anew():
    stage = History(of="x", length=2, steps=3)
    seen(stage, frame(1, 1), frame(1, 7, box=1), frame(2, 2), frame(3, 3))
    assert seen(stage, frame(2, 8, box=1), frame(6, 6), frame(7, 7)) == [
        [7, 7, 8],
        [6, 6, 6],
        [6, 6, 7],
    ]


def test_a_gap_at_the_start_of_a_history_is_not_taken_for_the_period():
    stage = History(of="x", length=2, steps=2)
    seen(stage, frame(0, 0), frame(0, 0, box=1), frame(10, 1, box=1))
    assert seen(stage, frame(20, 2), frame(50, 5), frame(60, 6)) == [[2, 2], [5, 5], [5, 6]]
    stage = History(of="x", length=2, steps=2, period=10)
    assert seen(stage, frame(0, 0), frame(20, 2), frame(30, 3)) == [[0, 0], [2, 2], [2, 3]]


def test_a_stage_that_lacks_what_it_works_on_is_refused_before_the_start():
    spectrum = LogSpectrum(frequencies=8)
    chain.check([spectrum, History(of="spectrum", length=8, steps=3)], None)
    with pytest.raises(ConfigError, match=r"'spectrum' of shape \(9,\), .* produce shape \(8,\)"):
        chain.check([spectrum, History(of="spectrum", length=9, steps=3)], None)
    with pytest.raises(ConfigError, match="the preceding transforms produce nothing"):
        chain.check([History(of="spectrum", length=8, steps=3), spectrum], None)


LIGHT = """
    - {use: "transforms.spectrum:LogSpectrum", frequencies: 8}
    - {use: "transforms.history:History", of: spectrum, length: 8, steps: 5}
  normaliser:"""


@pytest.mark.medium
def test_a_run_learns_how_particles_move_from_the_light_of_the_last_steps(run_small, small_yaml):
    finished = run_small(
        "source.record=true",
        "source.producer.radiation={frequencies: 8, directions: [[1, 0, 0]]}",
        "learners.model={use: 'learners.temporal:CloudFromHistory', steps: 5, values: 8, order: 3}",
        inline=True,
        text=small_yaml.replace("\n  normaliser:", LIGHT),
    )
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["loss_last"] < summary["loss_first"]
    trained, screen = evaluate.find_trained_run(finished.folder), Progress(plain=True)
    twice = evaluate.make_samples([finished.folder], trained, screen, seeds=(1, 2))
    (once,) = evaluate.make_samples([finished.folder], trained, screen, seeds=(1,))
    for one, other, alone in zip(*twice, once, strict=True):
        np.testing.assert_array_equal(one.arrays["history"], alone.arrays["history"])
        np.testing.assert_array_equal(one.arrays["history"], other.arrays["history"])


@pytest.mark.parametrize("assignment", ["RoundRobin", "Balanced"])
def test_boxes_that_change_their_actor_have_no_history(small_yaml, tmp_path, assignment):
    path = tmp_path / "small.yaml"
    path.write_text(small_yaml.replace("\n  normaliser:", LIGHT))
    light = "source.producer.radiation={frequencies: 8, directions: [[1, 0, 0]]}"
    deal = f"transforms.assignment={assignment}"
    with pytest.raises(ConfigError, match=f"{assignment} gives a box to another actor"):
        plan(read_config(path, [light, deal]))
    plan(read_config(path, [light, deal, "transforms.count=1"]))
