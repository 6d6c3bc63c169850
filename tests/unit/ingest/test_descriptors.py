"""A descriptor has the logarithms of a sample's RMS change and of its standard deviation."""

import numpy as np
import pytest

from workflow.data.types import Box, Frame, Member, Sample
from workflow.data.windows.steps import EDGES, POSITIONS
from workflow.data.windows.tracks import NOW
from workflow.ingest import sketches
from workflow.ingest.descriptors import SketchHistory


def frame(fields, box=0):
    place = Box(index=box, offset=(box,), extent=(1,))
    return Frame(stream="s", iteration=0, time_s=0.0, dt_s=1.0, box=place, arrays={NOW: fields})


def sample(**arrays):
    place = Box(index=0, offset=(0,), extent=(1,))
    return Sample(stream="s", iteration=0, time_s=0.0, box=place, arrays=arrays)


def described(outputs, history=None):
    """Return the descriptor of each output of one box."""
    history, found = history or SketchHistory(), []
    for fields in outputs:
        history, descriptors = history.after(sketches.sketch(frame(fields), ()), None)
        found.append(descriptors.of(0))
    return found


def waves(outputs, cells=64):
    return [np.sin(0.3 * np.arange(cells) - 0.1 * t)[None] for t in range(outputs)]


@pytest.mark.parametrize("grid", [(7,), (64,), (40, 50), (300, 400), (48, 48, 48)])
@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e20])
def test_pace_and_spread_are_those_of_numpy(grid, scale):
    rng = np.random.default_rng(0)
    sizes = scale * np.array([1.0, 30.0, 0.2]).reshape(3, *[1] * len(grid))
    first = sizes * (100 + rng.normal(size=(3, *grid)))
    outputs = [(first + t * 0.01 * first[:, ::-1]).astype("f4") for t in range(2)]
    rows = [fields.reshape(3, -1).astype(float) for fields in outputs]
    pace = np.log2(np.sqrt(np.square(rows[1] - rows[0]).mean(1))).mean()
    found = described(outputs)[-1]
    assert found.pace == pytest.approx(pace, abs=0.4)
    assert found.spread == pytest.approx(np.log2(rows[1].std(1)).mean(), abs=0.05)


def test_invalid_cells_and_uniform_channels_are_left_out():
    land = np.where(np.arange(64) < 32, np.nan, 1.0)
    outputs = [np.vstack([land * fields, np.full((1, 64), 0.1)]) for fields in waves(6)]
    found = described(outputs)[-1]
    assert found.spread == pytest.approx(np.log2(np.nanstd(outputs[-1][0])), abs=0.1)
    assert found.pace == pytest.approx(described(waves(6))[-1].pace, abs=1)


def test_a_field_at_rest_has_no_pace():
    found = described([np.zeros((2, 8))] * 3)[-1]
    assert np.isnan(found).all()


def test_one_noisy_output_changes_no_descriptor_by_an_octave():
    quiet = waves(20)
    noisy = [*quiet]
    noisy[9] = quiet[9] + 300 * np.random.default_rng(0).normal(size=quiet[9].shape)
    np.testing.assert_allclose(described(noisy), described(quiet), atol=0.3)


def test_a_lasting_change_shows_from_its_third_output():
    outputs = [fields * (1 if t < 10 else 64) for t, fields in enumerate(waves(14))]
    spreads = [found.spread for found in described(outputs)]
    assert np.round(np.subtract(spreads, spreads[0])).tolist() == [0] * 12 + [6] * 2


def test_the_columns_of_particles_are_their_channels():
    particles = np.random.default_rng(0).normal([5, 0, 0], [1, 8, 64], (500, 3)).astype("f4")
    found = sketches.sketch(sample(particles=particles), ())
    assert found.spreads == pytest.approx([np.log2(particles.std(0)).mean()], abs=1e-4)


def test_the_geometry_of_a_mesh_does_not_count():
    values = np.random.default_rng(0).normal(0, 4, (2, 100)).astype("f4")
    mesh = {POSITIONS: 1e6 * values, EDGES: np.ones((2, 9), "f4")}
    found = sketches.sketch(sample(target=values, **mesh), ["target"])
    assert found.spreads == pytest.approx([np.log2(values.std(1)).mean()], abs=1e-4)


def test_a_change_is_taken_within_one_box_of_one_member():
    """The members alternate, and their boxes arrive in any order."""
    history, paces = SketchHistory(), {}
    for step, fields in enumerate(waves(6)):
        for index in (0, 1):
            boxes = [frame(8.0**box * 2**index * fields, box) for box in ((0, 1), (1, 0))[step % 2]]
            new = sketches.joined(sketches.sketch(box, ()) for box in boxes)
            member = Member(index=index, step=step, held_out=False, running=(0, 1))
            history, found = history.after(new, member)
            paces[index] = [found.of(box).pace for box in (0, 1)]
    alone = described(waves(6))[-1].pace
    assert [*paces[0], *paces[1]] == pytest.approx(alone + np.array([0, 3, 1, 4]))
    history, _ = history.after(new, Member(index=1, step=6, held_out=False, running=(1,)))
    assert [*history.simulations] == [1]


def test_a_restored_history_continues_alike():
    outputs = [2.0**t * fields for t, fields in enumerate(waves(9))]
    history = SketchHistory()
    for fields in outputs[:6]:
        history, _ = history.after(sketches.sketch(frame(fields), ()), None)
    restored = SketchHistory.from_state(history.state())
    assert described(outputs[6:], restored) == described(outputs)[6:]
