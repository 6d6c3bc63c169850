"""What is seen of the plasma in passing: on streams that have all of it, and on others."""

import math

import numpy as np
import pytest

from producers import survey
from producers.survey import PlasmaSurvey, relative_density
from workflow.data.types import Box, Frame, Grid, Series, Unit
from workflow.monitor.thumbnails import decode_thumbnail, momentum_thumbnails
from workflow.streams.memory import MemoryStream

CELLS = (32, 8)  # x, y
RATE = 4e13  # [1/s]


@pytest.fixture(autouse=True)
def at_leisure(monkeypatch):
    """Every iteration is looked at, however long the last look took."""
    monkeypatch.setattr(survey, "SHARE", math.inf)
    monkeypatch.setattr(survey, "PICTURES_S", 0.0)


def frames(iteration, arrays):
    """Two boxes, one above the other."""
    time_s = iteration * 1e-15
    boxes = [Box(index=i, offset=(0, 4 * i), extent=(CELLS[0], 4)) for i in (0, 1)]
    return [
        Frame(
            stream="s",
            iteration=iteration,
            time_s=time_s,
            dt_s=1e-15,
            box=box,
            arrays=(made := arrays(time_s, box)),
            units=dict.fromkeys(made, Unit(si=1.0)),
        )
        for box in boxes
    ]


def events_of(arrays, iterations=range(0, 200, 10)):
    grid = Grid(shape=CELLS, spacing_m=(1.0, 1.0))
    series = Series(grid=grid, dt_s=1e-15, software="test", meshes=frozenset("EB"))
    stream = MemoryStream(name="s", series=series)
    reader, looks = stream.reader(), PlasmaSurvey(["e"])
    found = []
    for iteration in iterations:
        stream.put(frames(iteration, arrays))
        arrival = reader.poll()
        looks.look(arrival)
        arrival.release()
        found += looks.events()
    return found


def growing(time_s, box):
    """The second wave of B_z grows, in a constant field E."""
    wave = np.sin(2 * math.pi * 2 * np.arange(CELLS[0]) / CELLS[0])
    shape = box.extent[::-1]
    still = {f"{name}/{axis}": np.zeros(shape) for name in "EB" for axis in "xyz"}
    grown = min(math.exp(RATE * time_s), 200.0) * wave
    return {**still, "E/x": np.full(shape, 3e8), "B/z": np.broadcast_to(grown, shape)}


def test_a_growing_wave_is_told_with_its_rate_and_the_energy_of_the_fields():
    told = [fields for name, fields in events_of(growing) if name == "physics/fields"]
    assert told[0]["terms"]["electric"] == pytest.approx(0.5 * 8.8541878e-12 * 9e16)
    assert told[0]["terms"]["magnetic"] == pytest.approx(0.25 / 1.25663706e-6)
    growth = told[-1]["growth"]
    assert (growth["mode"], growth["rate_per_s"]) == (2, pytest.approx(RATE))
    for step, height in zip(growth["steps"], growth["line_T"], strict=True):
        assert height == pytest.approx(math.exp(RATE * step * 1e-15))


def test_a_stream_without_fields_and_places_says_once_what_cannot_be_shown():
    told = events_of(lambda t, box: {"e/momentum/x": np.zeros(5)}, range(3))
    assert {name for name, _ in told} == {"physics/missing"}
    why = {fields["value"]: fields["why"] for _, fields in told}
    assert len(told) == len(why)
    assert why["energy"] == "the stream has no E and no B"
    assert why["density"] == "the stream has no particle positions"


def test_a_density_is_one_on_average_and_high_where_particles_are():
    def crowded(time_s, box):
        x = np.full(100, 3.5)  # all in one column of cells
        y = np.linspace(box.offset[1], box.offset[1] + 3.9, 100)
        return {
            "e/position/x": x % 1,
            "e/position/y": y % 1,
            "e/weighting": np.ones(100),
            "e/positionOffset/x": x.astype(int),
            "e/positionOffset/y": y.astype(int),
        }

    (picture, *_) = [f for name, f in events_of(crowded, [0]) if name == "physics/picture"]
    density = decode_thumbnail(picture)
    assert density.shape == CELLS[::-1]
    assert density.mean() == pytest.approx(1.0, rel=0.01)
    assert set(np.flatnonzero(density.sum(axis=0))) == {3}
    assert np.array_equal(density, decode_thumbnail(dict(picture)))
    assert relative_density(frames(0, crowded), "e")[1] == CELLS[::-1]


@pytest.mark.parametrize("how", ["lengths", "an x-z plane"])
def test_fields_are_told_of_a_stream_whose_particles_have_no_cells(how):
    def metres(time_s, box):
        z = np.linspace(0, 1e-6, 100)
        axes = "xz" if how == "an x-z plane" else "xy"
        first = np.zeros(100, int if how == "an x-z plane" else float)
        places = {f"e/position/{a}": z for a in axes} | {
            f"e/positionOffset/{a}": first for a in axes
        }
        return {**growing(time_s, box), **places, "e/weighting": np.ones(100)}

    told = events_of(metres, [0])
    why = {fields["value"]: fields["why"] for name, fields in told if name == "physics/missing"}
    pictures = [fields["name"] for name, fields in told if name == "physics/picture"]
    assert any(name == "physics/fields" for name, _ in told)
    assert pictures == (["field", "density"] if how == "an x-z plane" else ["field"])
    assert ("density" in why) == (how != "an x-z plane")


def test_what_is_too_big_is_read_in_part_and_not_pictured(monkeypatch):
    monkeypatch.setattr(survey, "LIMIT", 1000)
    told = events_of(growing, range(3))
    assert {name for name, _ in told} == {"physics/fields", "physics/missing"}
    assert {f["value"] for name, f in told if name == "physics/missing"} >= {"waves", "field"}


def test_truth_and_model_have_the_same_axes():
    truth = np.random.default_rng(1).normal(size=(4, 100, 6))
    one, other = momentum_thumbnails(truth, truth + 0.1, window="khi/10", way="drawn")
    assert (one["x"], one["y"]) == (other["x"], other["y"])
    assert decode_thumbnail(one).sum() == pytest.approx(100, abs=3)  # [%]
    assert decode_thumbnail({**one, "pixels": [10**9, 10**9]}) is None


@pytest.mark.parametrize("scale", [1e-25, 1e25])
def test_the_shapes_of_clouds_do_not_depend_on_their_unit(scale):
    cloud = np.random.default_rng(1).normal(size=(4, 100, 3)).astype(np.float32)
    plain, scaled = (
        momentum_thumbnails(one, one, window="", way="", shapes=True)[0]
        for one in (cloud, cloud * scale)
    )
    np.testing.assert_allclose(decode_thumbnail(scaled), decode_thumbnail(plain))


def test_a_stream_that_cannot_be_looked_at_is_still_learnt_from():
    class Odd:
        """An arrival that only has what learning needs."""

        iteration, boxes = 1, ()

        def offers(self):
            return ("E", "B")

        def read(self, boxes, records, draw=None):
            raise ZeroDivisionError

    looks = PlasmaSurvey()
    looks.look(Odd())
    assert [name for name, _ in looks.events() if name != "physics/missing"] == []
