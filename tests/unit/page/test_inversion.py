"""The charts of a spectrum and its particles."""

import json

import numpy as np

from workflow.monitor.page.inversion import add_inversion
from workflow.monitor.previews.inversion_preview import inversion_preview

VERSION_1 = """{"version": 1, "step": 50, "label": "member 2", "column": "u_x [m c]",
"spectra": {"spectrum": [[0, 1], [-3.5, null]], "damaged": 7},
"shares": {"truth": [[-0.2, 0.2], [25, 75]]}}"""


def test_an_event_of_version_1_gives_two_charts():
    charts = {}
    spectra, particles = map(charts.get, add_inversion(charts, json.loads(VERSION_1)))
    assert spectra.lines == {"spectrum": ([0], [-3.5]), "damaged": ([], [])}
    assert particles.lines == {"truth": ([-0.2, 0.2], [25, 75])}
    assert (particles.about.x, particles.caption) == ("u_x [m c]", "member 2, step 50")


def test_particles_beyond_the_true_range_are_missing_from_the_shares():
    truth, draws = np.array([1e-22, 3e-22]), np.array([[2e-22, 1.0], [np.nan, np.nan]])
    shares = inversion_preview({}, truth, draws, column="p", label="")["shares"]
    assert {name: sum(y) for name, (_, y) in shares.items()} == {
        "truth": 100,
        "draw 1": 50,
        "draw 2": 0,
    }
