"""With `transforms.boxes_per_actor`, the boxes take turns and their time windows stay whole."""

from collections import Counter

import numpy as np
import openpmd_api as io
import pytest
import yaml

import billow
from workflow.commands.cli.app import main
from workflow.commands.suggestion.readers import choose_readers
from workflow.data.types import Box
from workflow.ingest.box_choice import BoxChoice
from workflow.state.journal import read_journal, run_file

BOXES, OUTPUTS = 24, 40


def simulate():
    """The value of `u` names its output and its cell. `depth` is written only once."""
    cells = np.arange(3.0 * BOXES)
    for step in range(OUTPUTS):
        yield {"u": 100 * step + cells} | ({} if step else {"depth": -cells})


def config(*, readers=2, per_reader=4, **window):
    stage = {"use": "transforms.fields:NextStep", "records": ["u"], **window}
    channels = window.get("history", 1) + len(window.get("given", ()))
    network = {
        "use": "torch.nn:Conv1d",
        "in_channels": channels,
        "out_channels": 1,
        "kernel_size": 1,
    }
    return {
        "source": {"producer": {"use": f"{__name__}:simulate"}, "tiles": {"x": BOXES}},
        "transforms": {"count": readers, "boxes_per_actor": per_reader, "chain": [stage]},
        "replay": {"batches_per_sample": 0.2},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:SGD", "lr": 0.01},
        },
    }


def deals(run):
    events = read_journal(run_file(run.folder))
    return [event["deal"] for event in events if event["event"] == "stream/iteration"]


@pytest.mark.parametrize(("boxes", "count"), [(512, 32), (100, 7), (9, 8)])
def test_every_box_has_the_same_chance_in_an_order_of_the_seed(boxes, count):
    choice = BoxChoice(per_reader=count, readers=1, seed=0)
    chosen = [choice.places(boxes, ordinal, None) for ordinal in range(1200)]
    assert {len(set(places)) for places in chosen} == {count}
    turns = Counter(place for places in chosen for place in places)
    assert [*turns.values()] == pytest.approx([1200 * count / boxes] * boxes, rel=0.1)
    assert chosen[0] != BoxChoice(per_reader=count, readers=1, seed=1).places(boxes, 0, None)


def test_boxes_of_one_host_go_to_other_readers_beyond_the_limit():
    boxes = [Box(index=i, offset=(i,), extent=(1,)) for i in range(4)]
    choice = BoxChoice(per_reader=2, readers=2, seed=0)
    found = choice.levelled({"near": boxes, "far": []})
    assert found == {"near": boxes[:2], "far": [boxes[3], boxes[2]]}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("window", "overrides"),
    [
        ({}, []),
        ({}, ["transforms.assignment=RoundRobin", "validation.every=10"]),
        ({}, ["transforms.assignment=Broadcast"]),
        ({}, ["source.ensemble={members: 3}"]),
        ({"history": 2, "given": ["depth"]}, []),
        ({"unroll": 2}, ["transforms.count=4", "transforms.boxes_per_actor=2"]),
    ],
)
def test_all_boxes_are_read_and_the_plan_counts_their_samples(tmp_path, window, overrides):
    run = billow.run(config(**window), *overrides, inline=True, out=tmp_path / "run")
    shares = [own for deal in deals(run)[1:] for own in deal.values()]
    assert max(map(len, shares)) <= 4
    assert {box for own in shares for box in own} == {*range(BOXES)}
    dropped = [why for why in run.summary["ledger"]["reasons"] if why.startswith("dropped")]
    assert all("boxes_per_actor" in why or "no time window" in why for why in dropped)
    assert run.summary["ledger_closed"]
    assert run.summary["held_out_samples"]
    assert run.summary["samples"] == billow.check(config(**window), *overrides)["samples"]


@pytest.mark.medium
def test_a_window_has_consecutive_outputs_of_one_box(tmp_path):
    settings = config(history=2, given=["depth"])
    settings["transforms"]["normaliser"] = None
    with billow.dataset(settings, out=tmp_path / "run") as data:
        rows = np.concatenate([np.hstack([batch["input"], batch["target"]]) for batch in data])
    older, newer, depth, target = rows.transpose(1, 0, 2)
    np.testing.assert_array_equal([newer - older, target - newer], 100)
    np.testing.assert_array_equal(target % 100, -depth)
    assert len(np.unique(depth)) == 3 * BOXES


@pytest.mark.medium
@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_resumed_run_reads_the_same_boxes(tmp_path, request, capsys, inline):
    if not inline:
        request.getfixturevalue("ray_session")
    settings = config(readers=4, per_reader=2)
    whole = billow.run(settings, inline=True, out=tmp_path / "whole")
    part = billow.run(settings, "limits.max_steps=13", inline=inline, out=tmp_path / "part")
    again = ["run", "--resume", str(part.folder), "limits.max_steps=null", *["--inline"] * inline]
    assert main(again) == 0
    printed = capsys.readouterr().out
    assert f"digest {whole.summary['weights_digest']}" in printed
    assert f"{OUTPUTS * (BOXES - 8)} skipped on purpose" in printed
    assert "\ndropped " not in printed


@pytest.mark.medium
@pytest.mark.parametrize(("tiles", "warns"), [(72, True), (8, False)])
def test_check_warns_of_many_small_boxes(caplog, tiles, warns):
    billow.check(config(per_reader=None), f"source.tiles.x={tiles}")
    assert ("transforms.fields:Assemble" in caplog.text) == warns


@pytest.mark.parametrize(
    ("ranks", "each", "expected"),
    [(64, 2**14, (2, 0)), (512, 2**14, (1, 16)), (512, 2**24, (8, 2))],
)
def test_init_limits_many_ranks_and_adds_readers_for_large_ones(ranks, each, expected):
    assert choose_readers(ranks, ranks * each) == expected


def write_beam(path, counts):
    """Write one table of particle patches for each row of `counts`."""
    series = io.Series(str(path), io.Access.create)
    rng, scalar = np.random.default_rng(0), io.Mesh_Record_Component.SCALAR
    for step, own in enumerate(counts):
        beam = series.iterations[step].particles["beam"]
        for axis in "xyz":
            values = rng.normal(size=own.sum()).astype("f4")
            beam["momentum"][axis].reset_dataset(io.Dataset(values.dtype, values.shape))
            beam["momentum"][axis].store_chunk(values)
        patches = beam.particle_patches
        for column, values in (
            (patches["numParticles"][scalar], own),
            (patches["numParticlesOffset"][scalar], own.cumsum() - own),
            (patches["offset"]["x"], np.arange(len(own), dtype="u8")),
            (patches["extent"]["x"], np.ones_like(own)),
        ):
            column.reset_dataset(io.Dataset(values.dtype, values.shape))
            for rank, value in enumerate(values):
                column.store(rank, value)
        series.iterations[step].close()
    series.close()


@pytest.mark.medium
def test_the_boxes_of_a_moving_beam_are_read_instead_of_the_empty_ones(tmp_path, capsys):
    counts = np.zeros((12, 128), "u8")
    for step, own in enumerate(counts):
        own[5 * step : 5 * step + 2] = 300
    write_beam(tmp_path / "beam.bp5", counts)
    assert main(["init", "--from", str(tmp_path / "beam.bp5")]) == 0
    settings = yaml.safe_load(capsys.readouterr().out)
    settings["replay"]["batches_per_sample"] = 0.5
    assert settings["transforms"]["boxes_per_actor"] == 16
    run = billow.run(settings, inline=True, out=tmp_path / "run")
    assert run.summary["samples"] + run.summary["held_out_samples"] == np.count_nonzero(counts)
    assert run.summary["samples"] == billow.check(settings)["samples"]


def test_boxes_with_particles_have_the_same_chance_wherever_they_lie():
    choice, filled = BoxChoice(per_reader=4, readers=1, seed=0), {*range(100, 110), 3, 200}
    empty = {*range(256)} - filled
    turns = Counter(p for ordinal in range(6400) for p in choice.places(256, ordinal, None, empty))
    assert turns.keys() == filled
    assert [*turns.values()] == pytest.approx([6400 * 4 / 12] * 12, rel=0.1)
