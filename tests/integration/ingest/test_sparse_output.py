"""Output with mostly vacuum, or with different periods for fields and particles."""

import numpy as np
import openpmd_api as io
import pytest

import billow
from tests.support.sources.foreign_series import config_for
from workflow.ingest.messages import IterationInfo
from workflow.ingest.scheduling.reconcile import ArrivalOrder
from workflow.state.ledger import Ledger

PARTICLES = 200


def store(component, array):
    component.reset_dataset(io.Dataset(array.dtype, array.shape))
    component.store_chunk(array)


@pytest.fixture
def learn(tmp_path):
    """Train on a beam in one sixteenth of the grid, written at the given iterations."""

    def run(*overrides, meshes=range(12), particles=range(12), first=()):
        series, rng = (
            io.Series(str(tmp_path / "s_%T.bp5"), io.Access.create),
            np.random.default_rng(0),
        )
        for number in range(12):
            iteration = series.iterations[number]
            if number in meshes:
                mesh = iteration.meshes["E"]
                mesh.axis_labels, mesh.grid_spacing = ["z", "x"], [1e-6, 1e-6]
                mesh.grid_global_offset = [0.0, 0.0]
                store(mesh["x"], np.ones((16, 16)))
            for axis in "xyz" if number in particles else ():
                beam = iteration.particles["e"]
                store(beam["position"][axis], np.linspace(1e-7, 3e-6, PARTICLES))
                store(beam["momentum"][axis], rng.normal(size=PARTICLES) * 1e-22)
            iteration.close()
        series.close()
        config = config_for(tmp_path / "s_%T.bp5")
        config["transforms"]["chain"][:0] = first
        common = ("learners.count=1", "transforms.count=1", "transforms.plasma_preview=false")
        return billow.run(config, *common, *overrides, out=tmp_path / "run", inline=True).summary

    return run


@pytest.mark.medium
def test_empty_tiles_do_not_count_against_the_drop_limit(learn):
    summary = learn("source.tiles={x: 4, z: 4}")
    assert (summary["samples"], summary["frames_dropped"]) == (9, 12 * 15)
    assert summary["bytes"]["read"] == 12 * PARTICLES * 8 * 5  # three momenta, two positions


def test_only_iterations_with_particles_count_for_validation(learn):
    summary = learn("validation.every=2", particles=range(0, 12, 2))
    assert (summary["samples"], summary["held_out_samples"]) == (3, 3)


def test_an_iteration_without_a_mesh_costs_a_region_only_that_iteration(learn, caplog):
    region = {"use": "transforms.select:Boxes", "unit": "cells", "region": [[0, 8], [0, 16]]}
    summary = learn("source.tiles={x: 2}", meshes=set(range(12)) - {5}, first=[region])
    assert (summary["ledger"]["transformed"], summary["frames_lost"]) == (11, 0)
    assert "only some outputs have a mesh" in caplog.text


def test_positions_without_a_grid_are_scaled_by_all_particles(learn):
    options = ("transforms.chain.0.ranges=1", "transforms.chain.1.position=[x]")
    summary = learn(*options, "learners.model.features=4", meshes=())
    assert summary["bytes"]["read"] >= 12 * PARTICLES * 8 * 4


def test_missed_steps_of_a_live_stream_are_counted_once():
    ledger, box = Ledger(), billow.Box(index=0, offset=(), extent=())
    order = ArrivalOrder("s", ledger, foreign=True)
    order.unreadable(1)  # step 2, the first after joining
    for step in (3, 4, 7):
        info = IterationInfo(
            number=step,
            time_s=0,
            boxes=[box],
            records=(),
            size_bytes=0,
            position=step,
            steps=[step],
        )
        order.report(info)
    fates = ledger.balance().fates
    assert (fates["before_join"], fates["lost"]) == (2, 3)
