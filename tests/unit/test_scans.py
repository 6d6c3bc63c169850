"""The compiled pass over large fields agrees with NumPy, and no frame is copied needlessly."""

import tracemalloc
from dataclasses import dataclass, replace

import numpy as np
import pytest

from transforms import meshes
from transforms.fields import Mask, NextStep
from workflow.data.arrays import scans, stored
from workflow.data.types import Box, Frame, Unit
from workflow.data.windows import NOW
from workflow.ingest import chain as chains

SIDES = (12, 301)  # for NumPy, and for the kernel with a remainder
STEP = NextStep(records=("u",))


def noise(side=301, dtype="f4"):
    return np.random.default_rng(0).normal(size=(side, side)).astype(dtype)


def frame_of(values, si=1.0):
    box = Box(index=0, offset=(0, 0), extent=values.shape[::-1])
    units = {"u": Unit(si=si)}
    return Frame(
        stream="s", iteration=0, time_s=0, dt_s=1, box=box, arrays={"u": values}, units=units
    )


def stacked(values, si=1.0, before=(), **options):
    return chains.stacked([*before, STEP], frame_of(values, si), seed=0, **options)


@pytest.mark.parametrize(
    ("dtype", "offset", "scale"),
    [
        ("f4", 0, 1),
        ("f4", 0, 1e37),
        ("f4", 3e4, 1),
        ("f8", 1e9, 1e-2),
        ("f8", 0, 1e-140),
        ("f8", 0.1, 0),
    ],
)
@pytest.mark.parametrize("masked", [False, True])
def test_extremes_and_moments_equal_those_of_extended_precision(dtype, offset, scale, masked):
    values = (offset + scale * noise(dtype="f8")).astype(dtype).ravel()
    if masked:  # every cell from which the mean is first estimated
        values[:: len(values) // scans.SAMPLED | 1] = np.nan
    valid = values[~np.isnan(values)].astype(np.longdouble)
    assert scans.extremes(values) == (valid.min(), valid.max(), len(values) - len(valid))
    found = scans.measure(values)[1]
    assert found.mean == pytest.approx(float(valid.mean()), rel=1e-12, abs=0)
    assert found.variance == pytest.approx(float((valid - valid[0]).var()), rel=1e-10, abs=0)


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("bad", [[np.nan], [np.inf], [np.inf, -np.inf, np.nan]])
def test_non_finite_values_are_counted(side, bad):
    values = noise(side)
    values[-1, -len(bad) :] = bad
    assert stored.count_non_finite(stored.in_memory(values[None], measured=True)) == len(bad)
    assert scans.extremes(values)[:2] == (np.nanmin(values), np.nanmax(values))
    assert np.isnan(scans.extremes(values * np.nan)[:2]).all()


@pytest.mark.medium
@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("dtype", ["f4", "f8", ">f4", "i2"])
@pytest.mark.parametrize(("si", "result"), [(1, "f4"), (-3.7, "f4"), (1e-45, "f8"), (1e40, "f8")])
@pytest.mark.parametrize("before", [(), (Mask(fill_value=-9999, detect=False),)])
def test_units_and_fill_values_give_the_bits_of_the_plain_formula(side, dtype, si, result, before):
    values = (20 * noise(side)).astype(dtype)
    values[:2] = -9999
    made = stacked(values, si, before)
    expected = np.where(values == -9999, np.nan, values.astype("f8") * si).astype(result)
    np.testing.assert_array_equal(made.arrays[NOW][0], expected, strict=True)
    assert made.summaries["u"].invalid == 2 * side


@pytest.mark.parametrize(("si", "fill", "frames"), [(1, 0, 0), (3.7, 0, 1), (1, -9999, 1)])
def test_at_most_one_frame_is_allocated(si, fill, frames):
    values = noise()
    values[0] = fill
    stacked(values, si)  # loads the kernel
    tracemalloc.start()
    try:
        stacked(values, si, borrow=True)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert round(peak / values.nbytes) == frames


@dataclass
class Doubling:
    buffer: np.ndarray

    def needs(self):
        return ("u",)

    def makes(self):
        return {}

    def apply(self, frame, rng):
        return replace(frame, arrays={"u": np.multiply(frame.arrays["u"], 2, out=self.buffer)})


def test_only_the_memory_of_the_reader_is_borrowed():
    values = noise()
    stage = Doubling(np.empty_like(values))
    assert not np.shares_memory(stacked(values).arrays[NOW], values)
    made = stacked(values, before=[stage], borrow=True)
    assert not np.shares_memory(made.arrays[NOW], stage.buffer)


def test_only_the_given_arrays_are_measured_once(monkeypatch):
    read, own = noise(), noise()
    kernel, calls = scans.kernels().scan, []
    monkeypatch.setattr(scans.kernels(), "scan", lambda *a: calls.append(1) or kernel(*a))
    with scans.once_for([read]):
        stored.in_memory(stacked(read, borrow=True).arrays[NOW], measured=True)
        assert len(calls) == 1
        scans.extremes(own)
        own[0, 0] = 99
        assert scans.extremes(own).high == 99
    read[0, 0] = 99
    assert scans.extremes(read).high == 99


def piece_of(values, si):
    made = stacked(values, si, borrow=True)
    [piece] = stored.in_memory(made.arrays[NOW], measured=True).pieces
    return piece.moments, piece.non_finite, made.summaries, made.arrays[NOW].tobytes()


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("si", [1, -3.7, 1e40, 0])
@pytest.mark.parametrize("offset", [0, 300])
@pytest.mark.parametrize(("fill", "outlier"), [(0, 0), (np.nan, 0), (-9999, 0), (1e20, -1e9)])
def test_measuring_during_the_conversion_changes_no_bit(dtype, si, offset, fill, outlier):
    values = offset + noise(dtype=dtype)
    values[:9] = fill
    values[20, 20] += outlier
    if offset:  # every cell from which the mean is first estimated
        values.flat[:: values.size // scans.SAMPLED | 1] = fill
    expected = piece_of(values, si)
    with scans.once_for([values]):
        assert piece_of(values, si) == expected


@pytest.mark.parametrize(("dtype", "si", "fill"), [("f4", 3.7, 0), ("f8", 1, 0), ("f4", 1, -9999)])
def test_a_converted_copy_needs_no_pass_of_its_own(monkeypatch, dtype, si, fill):
    values = noise(dtype=dtype)
    values[0] = fill
    kernel, read = scans.kernels().scan, []
    monkeypatch.setattr(scans.kernels(), "scan", lambda *a: read.append(a[0]) or kernel(*a))
    with scans.once_for([values]):
        piece_of(values, si)
    assert [np.shares_memory(array, values) for array in read] == [True, True]


def test_joined_channels_keep_their_measurements(monkeypatch):
    fields = [noise(), 3 * noise() + 1]
    with scans.once_for(fields):
        highest = [scans.extremes(field).high for field in fields]
        monkeypatch.setattr(scans.kernels(), "scan", None)
        joined = meshes.narrowed([(field[None], 1.0) for field in fields])
        variances = [scans.measure(channel)[1].variance for channel in joined]
    assert highest == joined.max(axis=(1, 2)).tolist()
    assert variances == pytest.approx(joined.var(axis=(1, 2), dtype="f8"))


def test_a_plugin_may_change_the_channels_that_it_has_stacked():
    values = noise()
    with scans.once_for([values]):
        own = meshes.stack(frame_of(values, 3.7), ["u"])
        own[0, 0, 0] = 99
        assert scans.extremes(own).high == 99


def test_a_freed_copy_is_not_taken_for_the_next_array_at_its_address():
    values = noise()
    memory = bytearray(values.nbytes)
    with scans.once_for([values]):
        scans.convert(values.ravel(), np.frombuffer(memory, "f4"), scale=2, final=True)
        successor = np.frombuffer(memory, "f4")
        successor[0] = 99
        assert scans.extremes(successor).high == 99
