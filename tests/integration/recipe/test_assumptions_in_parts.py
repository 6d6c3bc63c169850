"""A run checks its assumptions about a domain of which no process holds a whole output."""

import re

import numpy as np
import pytest

import billow
from tests.integration.contract.kit import run, write
from tests.integration.recipe.test_assumptions import QUICK, assuming_all, simulate
from tests.support.parts import wave, write_blocks

pytestmark = pytest.mark.medium
GRID = (24, 32)
CONSERVED = r"does not keep the integral .* learners\.model\.conserved=\[\]"
COMPLAINTS = {
    "conserved": CONSERVED,
    "pulse": CONSERVED,
    "periodic": r"not periodic along x.* learners\.model\.network\.periodic=\[",
    "repeated": r"along x are no copies .* learners\.model\.repeated=\[",
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_parts(source, axes=2, tiles=None, *, readers=1, per_reader=1, **options):
    settings = assuming_all(source | {"tiles": tiles or {"x": 2, "y": 3}}, axes, **options)
    settings["transforms"] |= {"count": readers, "boxes_per_actor": per_reader}
    settings["learners"]["optimizer"]["lr"] = 1e-4
    settings["replay"]["augment"] = [{"use": "transforms.fields:Patch", "size": 4}]
    return settings


def file_of(outputs):
    return {"contact": write("u.bp5", ({"u": u} for u in outputs))}


def heated(outputs, onset, where=np.s_[20:, 28:]):
    """The heater lies in one tile."""
    for time in range(outputs):
        u = wave(time, GRID)
        u[where] += 0.2 * max(0, time - onset)
        yield u


def reported(failure):
    found = re.search(r"changed by (\S+) at iteration (\d+)", str(failure.value))
    return float(found[1]), int(found[2])


def member(seed, odd, **arguments):
    return simulate(seed, **arguments | ({} if odd else {"change": ""}))


@pytest.mark.parametrize("seed", range(20))
def test_a_change_is_a_failure_however_the_domain_is_divided(seed):
    rng = np.random.default_rng(seed)
    change = ["", "conserved", "pulse", "periodic", "repeated"][seed % 5]
    shape = [(48,), (12, 24), (8, 8, 16)][rng.integers(3)]
    tiles = {axis: int(rng.integers(1, 3)) for axis in "xyz"[: len(shape)]} | {"x": 3}
    ghosts = int(rng.integers(change == "repeated", 3))
    arguments = {"shape": shape, "change": change, "ghosts": ghosts}
    arguments["onset"] = int(rng.integers(1, 16))
    source = {"producer": {"use": simulate, **arguments}}
    if seed % 3 == 1:
        members = [{"odd": 0}, {"odd": 1}]
        source = {"producer": {"use": member, **arguments}, "ensemble": {"members": members}}
    reading = {"readers": int(rng.integers(1, 3)), "per_reader": [1, 1, None][rng.integers(3)]}
    settings = in_parts(source, len(shape), tiles, ghosts=ghosts, **reading)
    if not change:
        assert run(settings, *QUICK)["status"] == "ended"
        return
    with pytest.raises(billow.RunFailed, match=COMPLAINTS[change]):
        run(settings, *QUICK)


@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("onset", "found_at"), [(9, 16), (28, 29)])
def test_a_heater_in_an_unread_tile_is_measured(request, inline, onset, found_at):
    if not inline:
        request.getfixturevalue("ray_session")
    outputs = [*heated(30, onset)]
    settings = in_parts(file_of(outputs), readers=2)
    settings["learners"]["model"]["network"]["periodic"] = False
    with pytest.raises(billow.RunFailed, match=CONSERVED) as failure:
        billow.run(settings, out="run", inline=inline)
    drift = outputs[found_at].mean() - outputs[0].mean()
    assert reported(failure) == (pytest.approx(drift, rel=0.05), found_at)
    with pytest.raises(billow.RunFailed, match=CONSERVED):
        billow.resume("run", inline=inline)
    summary = billow.resume("run", "learners.model.conserved=[]", inline=inline).summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)


def test_a_pulse_before_a_resume_is_found_after_it():
    outputs = (wave(time, GRID) + 0.05 * (time > 9) for time in range(30))
    settings = in_parts(file_of(outputs))
    first = run(settings, "limits.max_steps=8", "transforms.prefetch=1", QUICK[1])
    assert first["status"] != "failed"
    with pytest.raises(billow.RunFailed) as failure:
        billow.resume("run", "limits.max_steps=null", inline=True)
    assert reported(failure) == (0.05, 16)


def test_the_boxes_of_ranks_show_a_wall_across_them():
    def between_walls(time):
        return wave(time, GRID) + np.linspace(0, 2, GRID[0])[:, None]

    settings = in_parts({"contact": str(write_blocks("u.bp5", map(between_walls, range(30))))})
    del settings["source"]["tiles"]
    with pytest.raises(billow.RunFailed, match=r"not periodic along y.*periodic=\[false,true\]"):
        run(settings, *QUICK, "transforms.boxes_per_actor=null")


def on_land(time):
    u = wave(time, GRID)
    u[:8, :16] = np.nan  # one whole tile
    return u - np.nanmean(u)


def layered(time):
    """One interface lies at the edge, and the other far from it."""
    return wave(time, GRID) + 5 * (np.arange(GRID[0]) < 12)[:, None]


def corrupt(time):
    u = wave(time, GRID)
    u[16:, 16:] *= 1e9 if time == 16 else 1
    return u


@pytest.mark.parametrize("per_reader", [1, None])
@pytest.mark.parametrize("field", [on_land, layered, corrupt])
def test_true_assumptions_pass_until_a_heater_starts(field, per_reader):
    outputs = (field(time) + 0.1 * (time >= 24) for time in range(30))
    with pytest.raises(billow.RunFailed, match=CONSERVED) as failure:
        run(in_parts(file_of(outputs), per_reader=per_reader), *QUICK)
    assert reported(failure) == (0.1, 24)


@pytest.mark.parametrize("place", [0, 1], ids=["before", "after"])
def test_coarsened_tiles_are_weighted_by_their_place(place):
    sizes = np.linspace(1, 3, GRID[0] // 2)
    weights = sizes.repeat(2)[:, None] * np.ones(GRID)

    def field(time):
        u = wave(time, GRID) + np.sin(time) * np.cos(2 * np.pi * np.arange(24) / 24 + 1)[:, None]
        return u - np.average(u, weights=weights) + 0.1 * (time >= 24)

    settings = in_parts(file_of(map(field, range(30))))
    settings["transforms"]["chain"].insert(place, {"use": "transforms.fields:Coarsen", "factor": 2})
    settings["learners"]["model"]["cell_sizes"] = [sizes.tolist(), None]
    with pytest.raises(billow.RunFailed, match=CONSERVED) as failure:
        run(settings, *QUICK)
    assert reported(failure) == (0.1, 24)


@pytest.mark.parametrize("heating", [0, 0.01])
def test_a_stream_with_gaps_is_compared_only_between_them(heating):
    with billow.Writer("u.bp5") as writer:
        for time in (time for time in range(60) if time % 7 != 6):
            writer.write(time, {"u": wave(time, GRID) + time // 7 + heating * max(0, time - 20)})
    settings = in_parts({"contact": "u.bp5"})
    if not heating:
        assert run(settings, *QUICK)["status"] == "ended"
        return
    with pytest.raises(billow.RunFailed, match=CONSERVED):
        run(settings, *QUICK)


def test_the_main_stream_is_checked_beside_a_secondary_one():
    forcing = write("f.bp5", ({"f": wave(-time, GRID)} for time in range(30)))
    settings = in_parts(file_of(heated(30, 9)) | {"secondary_streams": {"f": {"contact": forcing}}})
    settings["transforms"]["chain"][0]["given"] = ["f"]
    settings["learners"]["model"]["network"] |= {"extra_channels": 1, "periodic": False}
    with pytest.raises(billow.RunFailed, match=CONSERVED):
        run(settings, *QUICK)


def test_a_setting_that_the_parts_cannot_show_is_refused():
    forcing = write("f.bp5", ({"f": wave(-time, GRID)} for time in range(30)))
    settings = in_parts({"contact": forcing, "secondary_streams": {"u": file_of(heated(30, 99))}})
    settings["transforms"]["chain"][0]["given"] = ["f"]
    settings["learners"]["model"]["network"]["extra_channels"] = 1
    with pytest.raises(billow.RunFailed, match=r"conserved cannot be checked.*Assemble"):
        run(settings, *QUICK)


def test_few_outputs_of_a_long_stream_are_read_whole():
    summary = run(in_parts(file_of(heated(400, 999)), tiles={"x": 4, "y": 4}), *QUICK)
    whole = len({0, 1, 4, *range(0, 128, 8), *range(128, 256, 16), *range(256, 400, 32), 399})
    planes = 2 / 5 / 16  # that show where the field changes
    share = summary["bytes"]["read"] / summary["bytes"]["offered"]
    assert share == pytest.approx(1 / 16 + planes + whole / 400 * 15 / 16, abs=0.01)
