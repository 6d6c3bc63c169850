"""Doppler beaming: a flow is brighter in its own direction.

Weakly deflected electrons of speed beta emit I(n) ~ 1 / (1 - beta . n)^2 at low frequencies. So
ln(I(+x) / I(-x)) = 2 ln((1 + beta) / (1 - beta)) for a flow along +x, in fields of any strength.
"""

import numpy as np
import pytest

from producers.khi import KelvinHelmholtz
from producers.radiation import Radiation
from producers.settings import Start
from producers.solver.pic import Shape
from transforms.spectrum import LogSpectrum
from workflow.data.types import Hosting


@pytest.mark.medium
@pytest.mark.parametrize("gamma", [1.021, 1.06])
def test_opposite_detectors_give_the_ratio_of_theory(gamma):
    radiation = Radiation(directions=((1, 0, 0), (-1, 0, 0)), frequencies=8, lowest=1, highest=3)
    producer = KelvinHelmholtz(
        grid=(16, 64, 4),
        particles_per_cell=4,
        start=Start.RANDOM,
        shape=Shape.CIC,
        gamma=gamma,
        ranks=8,
        first_step=20,
        last_step=100,
        period=5,
        fields=False,
        radiation=radiation,
    )
    detectors = [LogSpectrum(frequencies=8, direction=index, floor=1e-30) for index in (0, 1)]
    ratios = []
    for frames in producer.iterations(1, hosting=Hosting.INLINE):
        logs = [[d.apply(f, None).arrays["spectrum"] for f in frames] for d in detectors]
        ratios.append(np.subtract(*logs).mean(axis=1))
    beta = np.sqrt(1 - gamma**-2)
    expected = 2 * np.log((1 + beta) / (1 - beta))
    bulk = np.median(ratios, axis=0)[[0, 7, 3, 4]]
    np.testing.assert_allclose(bulk, expected * np.array([1, 1, -1, -1]), rtol=0.05)
