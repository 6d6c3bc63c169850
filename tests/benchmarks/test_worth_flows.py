"""The solvers that `billow bench worth` compares with."""

from itertools import islice

import numpy as np
import pytest

from benchmarks.learning import large_case, worth, worth_chart, worth_flows


def test_the_compiled_solver_gives_the_flow_of_the_large_simulation():
    start, *later = islice(large_case.turbulence(48, 2), 5)
    np.testing.assert_allclose([*islice(worth_flows.solve_gas(start, 1), 4)], later, atol=1e-5)


def test_a_ring_of_waves_only_decays():
    """Waves of one length do not interact, so that only the viscosity changes them."""
    y, x = np.meshgrid(*[np.arange(32) * 2 * np.pi / 32] * 2, indexing="ij")
    start = np.array([np.sin(5 * x) + 4 * np.cos(3 * y + 4 * x), -3 * np.cos(3 * y + 4 * x)])
    *_, last = islice(worth_flows.solve_vortices(start, 1), 5)
    decay = np.exp(-25 * worth_flows.VORTEX_VISCOSITY * 5 * worth_flows.VORTEX_INTERVAL)
    np.testing.assert_allclose(last, decay * start, atol=1e-4)


@pytest.mark.parametrize(("name", "cells"), [("gas", 48), ("vortices", 96)])
def test_a_coarser_solver_has_a_larger_error(name, cells):
    flow = worth_flows.FLOWS[name]._replace(cells=cells, spin_up=0, coarsenings=(4 / 3, 2))
    full, finer, half = worth.solver_points(flow, [worth.trial_of(flow, 1)])
    assert full.error == 0 < finer.error < half.error < 0.5


def test_the_chart_has_the_points_that_were_measured(monkeypatch, tmp_path):
    solvers = [worth.Point("solver on 8²", 0.0, 3.0), worth.Point("solver on 4²", 0.2, 1.0)]
    models = [worth.Point("model, --stride 1", 0.1, 2.0)]
    monkeypatch.setattr(worth, "solver_points", lambda *_: solvers)
    monkeypatch.setattr(worth, "model_points", lambda *_: models)
    monkeypatch.setattr(worth, "TEST_SEEDS", ())
    rows = worth.compare("gas", worth_flows.FLOWS["gas"])
    assert set(worth_chart.points_of(rows, "gas")) == {*solvers, *models}
    worth_chart.draw(rows, tmp_path / "chart.png")
    assert (tmp_path / "chart.png").read_bytes().startswith(b"\x89PNG")
