"""Samples made from openPMD-api's files, compared with the physical values that were written."""

from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise, product

import numpy as np
import openpmd_api as io
import pytest

from tests.support import stream_kit as kit
from tests.support.sources.recordings import read_frames
from transforms.columns import Columns
from transforms.normalise import RunningNormaliser
from transforms.phase_space import PhaseSpace
from transforms.select import Boxes
from transforms.subsample import Subsample, draw, draw_by_weight
from workflow import streams
from workflow.data.tiles import tiled
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.ingest.messages import TransformRequest
from workflow.streams.memory import MemoryStream
from workflow.streams.openpmd.layout import build_layout

M_E, C = 9.1093837139e-31, 299792458.0
SCALAR = io.Record_Component.SCALAR
MOMENTA = PhaseSpace(change="never")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "s.bp5"


@contextmanager
def writing(path, *, picongpu=False):
    series = io.Series(str(path), io.Access.create, '{"iteration_encoding": "variable_based"}')
    if picongpu:
        series.set_attribute("picongpuIOVersionMajor", 3)
    yield series.write_iterations()[0]
    series.close()


def put(component, array, blocks=(), si=1.0):
    """Store SI values in units of `si`, with so many blocks along each leading axis."""
    component.reset_dataset(io.Dataset(array.dtype, array.shape))
    component.unit_SI = si
    counts = [*blocks, 1, 1, 1]
    cuts = [np.arange(k + 1) * n // k for n, k in zip(array.shape, counts, strict=False)]
    for ends in product(*map(pairwise, cuts)):
        part = (array[tuple(slice(*end) for end in ends)] / si).copy()
        component.store_chunk(part, [int(low) for low, _ in ends], list(part.shape))


def species(iteration, u, *, weights=None, mass=M_E, chunks=1, **positions):
    e = iteration.particles["e"]
    for axis, column in zip("xyz", u.T, strict=True):
        put(e["momentum"][axis], column * M_E * C, [chunks])
    if mass is not None:
        put(e["mass"][SCALAR], np.full(len(u), mass), [chunks])
    if weights is not None:
        put(e["weighting"][SCALAR], weights, [chunks])
    for axis, values in positions.items():
        put(e["position"][axis], values, [chunks])
    return e


def mesh(iteration, name, values, axes, blocks, spacing=None, origin=None):
    made = iteration.meshes[name]
    made.axis_labels = list(axes)
    if spacing is not None:
        made.grid_spacing, made.grid_global_offset = list(spacing), list(origin)
    put(made[SCALAR], values, blocks)
    return made


def open_file(path):
    return streams.open_reader("bp5", path, name="s", follow=False)


def samples(path, chain, tiles=None, actors=1):
    made = []
    for i in range(actors):
        actor = TransformActor(
            name="t",
            make_reader=lambda *_: open_file(path),
            chain=chain,
            normaliser=None,
            seed=1,
            shards=1,
            tiles=tiles,
        )
        actor.open("s", None)
        boxes = actor.poll().iteration.boxes
        shards = dict.fromkeys(range(len(boxes)), 0)
        request = TransformRequest(iteration=0, boxes=boxes[i::actors], shards=shards)
        made += actor.transform(request)[1]
        actor.close()
    return sorted(made, key=lambda sample: sample.key)


def frames(reader, tiles=None):
    arrival = tiled(reader.poll(), tiles)
    found = arrival.read(arrival.boxes, arrival.offers())
    reader.close()
    return found


def cloud(count):
    return np.random.default_rng(0).normal(0.2, 0.01, (count, 3))


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(30))
def test_samples_follow_random_weights_units_origins_axes_and_chunks(path, seed):
    rng, count, wanted = np.random.default_rng(seed), 900, 400
    axes = rng.permutation(list("xyz"))[: rng.integers(1, 4)].tolist()
    shape, blocks = 6 * rng.integers(1, 3, len(axes)), rng.integers(1, 3, len(axes))
    cell = 10 ** rng.uniform(-7, -5, len(axes))
    origin = rng.uniform(-30, 30, len(axes)) * cell
    fraction, field = rng.random((count, len(axes))), rng.random(shape)
    u, weights = rng.normal(size=(count, 3)), rng.lognormal(0, 2, count)
    u[:, 0] = np.arange(count)  # identifies the particle
    mass, metres = M_E * rng.choice([1, 1836]), origin + fraction * shape * cell
    parts = rng.integers(1, 4, len(axes)) if seed % 3 else blocks
    tiles = dict(zip(axes, parts.tolist(), strict=True)) if seed % 3 else None
    chunks = [rng.integers(1, 7) if tiles else blocks.prod()]
    with writing(path) as iteration:
        unit, order = 10 ** rng.uniform(-6, 0), rng.choice([1, -1])
        geometry = (cell / unit)[::order], (origin / unit)[::order]
        rho = mesh(iteration, "rho", field, axes[::order], blocks, *geometry)
        rho.set_attribute("gridUnitSI", unit)
        rho.set_attribute("dataOrder", "C" if order == 1 else "F")
        e, offsets = iteration.particles["e"], rng.normal(size=metres.shape) * cell
        records = {
            "momentum": ("xyz", u.T * mass * C, 1.0),
            "mass": ([SCALAR], [np.full(count, mass)], 1.0),
            "position": (axes, (metres - offsets).T, 0.0),
            "positionOffset": (axes, offsets.T, 0.0),
        }
        put(e["weighting"][SCALAR], weights, chunks, rng.uniform(1, 9))
        for name, (labels, columns, power) in records.items():
            macro = int(rng.integers(2))
            for label, column in zip(labels, columns, strict=True):
                stored = column * weights ** (power * macro)
                put(e[name][label], stored, chunks, 10 ** rng.uniform(-9, 0))
            e[name].set_attribute("macroWeighted", macro)
            e[name].set_attribute("weightingPower", power)
    chain = [
        Subsample(particles=wanted, short="repeat", ranges=8 if seed % 2 else None),
        replace(MOMENTA, position=tuple(axes)),
        Columns(records=(f"position/{axes[0]}", "momentum/y", "weighting"), name="si"),
    ]
    made = samples(path, chain, tiles, actors=2)
    recorded = read_frames([path], chain, tiles, name=made[0].stream)
    evaluated = [chains.run(chain, frame, seed=1) for frame in recorded]
    region, inside = np.divmod(fraction * parts, 1)
    seen = set()
    for sample, again, frame in zip(made, evaluated, frames(open_file(path), tiles), strict=True):
        got = sample.arrays["particles"]
        np.testing.assert_array_equal(got, again.arrays["particles"])
        drawn = np.rint(got[:, 0]).astype(int)
        np.testing.assert_allclose(got, np.c_[u, inside][drawn], rtol=1e-6, atol=1e-6)
        si = np.c_[metres[:, 0], u[:, 1] * mass * C, weights]
        np.testing.assert_allclose(sample.arrays["si"], si[drawn], rtol=1e-6)
        (here,) = np.unique(region[drawn], axis=0).astype(int)
        seen.add(tuple(here))
        share = weights * (region == here).all(axis=1)
        excess = np.bincount(drawn, minlength=count) - wanted * share / share.sum()
        assert np.abs(excess.cumsum()).max() <= 1  # the bound of stratified resampling
        cells = field[tuple(map(slice, here * shape // parts, (here + 1) * shape // parts))]
        np.testing.assert_array_equal(frame.arrays["rho"], cells.transpose(np.argsort(axes)[::-1]))
    assert len(seen) == parts.prod()


def test_a_sparse_draw_equals_the_inverse_of_the_cumulative_weight():
    weights = np.random.default_rng(0).integers(3, size=50_001)
    chosen, total = draw_by_weight(weights, 40, np.random.default_rng(1))
    targets = (np.arange(40) + np.random.default_rng(1).random(40)) * total / 40
    np.testing.assert_array_equal(chosen, np.searchsorted(weights.cumsum(), targets))


@pytest.mark.parametrize("bad", [-1.0, np.nan, np.inf])
def test_invalid_weights_are_refused(bad):
    with pytest.raises(DataError, match="finite and non-negative"):
        draw_by_weight(np.array([5.0, bad]), 1, np.random.default_rng(0))


def test_weights_count_once_however_they_are_applied(path):
    with writing(path) as iteration:
        u = np.repeat([[0.0] * 3, [1.0] * 3], 2000, axis=0)
        species(iteration, u, weights=np.repeat([3.0, 1.0], 2000))
    for stages in (
        [Subsample(particles=1000, ranges=1)],
        [Subsample(particles=1000, by="uniform")],
        [Subsample(particles=2000), Subsample(particles=1000)],
    ):
        got = samples(path, [*stages, replace(MOMENTA, weight=True)])[0].arrays["particles"]
        assert (got[:, 0] * got[:, 3]).mean() == pytest.approx(0.25, abs=0.04)


@pytest.mark.parametrize("mass", [M_E, 0.0, None])
@pytest.mark.parametrize("weights", [np.full(99, 7.0), np.zeros(99), None])
def test_photons_and_species_without_mass_or_weighting_are_drawn_uniformly(path, mass, weights):
    with writing(path) as iteration:
        species(iteration, cloud(99), mass=mass, weights=weights)
    chain = [Subsample(particles=16), MOMENTA]
    chains.check(chain, ["e/momentum"])
    (sample,) = samples(path, chain)
    chosen = draw(99, 16, chains.frame_rng(1, sample.key))
    np.testing.assert_allclose(sample.arrays["particles"], cloud(99)[chosen], rtol=1e-6)


def test_one_wild_particle_is_reported_and_does_not_set_the_scale(path, caplog):
    u = cloud(64)
    u[3, 0] = 1e12
    with writing(path) as iteration:
        species(iteration, u)
    (sample,) = samples(path, [Subsample(particles=64), MOMENTA])
    normaliser = RunningNormaliser()
    (normal,) = normaliser.normalise("particles", u[None], normaliser.measure(sample))
    assert np.delete(normal, 3, axis=0).std() == pytest.approx(1, rel=1e-3)
    assert normal[3, 0] == 1000
    assert "1 outlier row" in caplog.text


def test_a_mesh_with_the_default_grid_spacing_is_divided(path):
    field = np.arange(24.0).reshape(4, 6)
    with writing(path) as iteration:
        species(iteration, cloud(8), chunks=2)
        mesh(iteration, "rho", field.T, "xy", [2])
    got = [frame.arrays["rho"] for frame in frames(open_file(path))]
    np.testing.assert_array_equal(got, np.hsplit(field, 2))


@pytest.mark.parametrize("wrong_patches", [False, True])
def test_the_empty_half_of_a_domain_has_no_particles(path, wrong_patches):
    with writing(path) as iteration:
        e = species(iteration, cloud(40), chunks=2, z=np.linspace(0.1, 1.9, 40))
        mesh(iteration, "rho", np.zeros(8), "z", [2], [0.5], [-2.0])
        columns = {"numParticles": (20, 20), "numParticlesOffset": (0, 20)}
        columns |= {"offset": (-4, 0), "extent": (4, 4)}
        for name, values in columns.items() if wrong_patches else ():
            column = e.particle_patches[name][SCALAR if name.startswith("num") else "z"]
            column.reset_dataset(io.Dataset(np.dtype("int64"), [2]))
            for i, value in enumerate(values):
                column.store(i, np.int64(value))
    got = frames(open_file(path))
    assert [frame.particles["e"] for frame in got] == [0, 40]
    for lower in (
        Boxes(region=((0, 0.5),), unit="fraction", grid=(8,)),
        Boxes(region=((-1.5, 0),), unit="m"),
    ):
        assert [lower.selects(frame.box) for frame in got] == [True, False]


@pytest.mark.parametrize("writer", ["with a mesh", "without a mesh", "PIConGPU"])
@pytest.mark.parametrize("misplaced", ["none", "all", "middle"])
def test_patches_that_contradict_the_positions_are_named(path, writer, misplaced, caplog):
    z = np.linspace(0.1, 3.9, 200)
    swapped = {"none": [], "all": np.arange(200), "middle": [50, 149]}[misplaced]
    z[swapped] = z[swapped][::-1]
    with writing(path, picongpu=writer == "PIConGPU") as iteration:
        e = species(iteration, cloud(200), chunks=2, z=z)
        if writer != "without a mesh":
            mesh(iteration, "rho", np.zeros(8), "z", [2], [0.5], [0.0])
        columns = {"numParticles": (100, 100), "numParticlesOffset": (0, 100)}
        for name, values in (columns | {"offset": (0, 4), "extent": (4, 4)}).items():
            column = e.particle_patches[name][SCALAR if name in columns else "z"]
            column.reset_dataset(io.Dataset(np.dtype("int64"), [2]))
            column.unit_SI = 1.0 if name in columns else 0.5
            for i, value in enumerate(values):
                column.store(i, np.int64(value))
    assert [frame.particles["e"] for frame in frames(open_file(path))] == [100, 100]
    assert ("particlePatches of e contradict" in caplog.text) == (misplaced != "none")
    if writer != "without a mesh":  # the remedy that the warning gives
        lower, upper = (f.arrays["e/position/z"] for f in frames(open_file(path), {"z": 2}))
        assert lower.max() < 2 < upper.min()


@pytest.mark.parametrize("axes", ["rz", "zr"])
def test_azimuthal_modes_and_particles_are_divided_by_radius(path, axes):
    field = np.arange(48.0).reshape(3, 4, 4)
    with writing(path) as iteration:
        x = np.array([-1.5, 1.0, 2.0])
        species(iteration, cloud(3), x=x, y=x, z=np.ones(3))
        mesh(iteration, "rho", field, axes, [3], [1, 1], [0, 0]).geometry = io.Geometry.thetaMode
    got = frames(open_file(path), {"r": 2})
    assert [frame.arrays["e/position/x"].tolist() for frame in got] == [[1.0], [-1.5, 2.0]]
    halves = np.split(field, 2, axis=1 + axes.index("r"))
    np.testing.assert_array_equal([frame.arrays["rho"] for frame in got], halves)


def test_a_finer_level_is_divided_like_the_base_level(path):
    with writing(path) as iteration:
        mesh(iteration, "rho", np.arange(4.0), "x", [2], [1.0], [-2.0])
        mesh(iteration, "rho_lvl1", np.arange(8.0), "x", [4], [0.5], [-2.0])
    got = [frame.arrays["rho_lvl1"].tolist() for frame in frames(open_file(path))]
    assert got == [[0, 1, 2, 3], [4, 5, 6, 7]]


def test_tiles_without_a_mesh_span_the_particles(path):
    with writing(path) as iteration:
        species(iteration, cloud(4), x=np.array([-4.0, -3.0, 2.0, 4.0]))
    made = samples(path, [Subsample(particles=2), replace(MOMENTA, position=("x",))], {"x": 2})
    assert [s.arrays["particles"][:, 3].tolist() for s in made] == [[0, 0.25], [0.5, 1]]
    assert "no position along y" in frames(open_file(path), {"y": 2})[0].reason


def test_tiles_of_a_memory_stream_equal_those_of_a_file(path):
    memory = MemoryStream(name="s", series=kit.series())
    for writer in (memory, streams.open_writer("bp5", path, kit.series())):
        writer.put(kit.frames(10))
        writer.close()
    tiles = {"x": 3, "y": 2}
    for a, b in zip(frames(memory.reader(), tiles), frames(open_file(path), tiles), strict=True):
        assert (a.box, a.box.domain) == (b.box, b.box.domain)
        np.testing.assert_equal(a.arrays, b.arrays)


def test_overlapping_boxes_are_refused():
    first, second, _ = kit.frames(10)
    both = [first, replace(second, box=replace(second.box, offset=(0, 2)))]
    with pytest.raises(DataError, match=r"Boxes 0 .* and 1 .* overlap"):
        build_layout(kit.series(), both, "variable_based")
    with pytest.raises(DataError, match="overlap"):
        MemoryStream(name="s", series=kit.series()).put(both)
