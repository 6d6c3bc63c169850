"""Fill Numba's cache with the kernels that many tests use: `python -m
tests.support.compile_kernels`.

Without this, parallel test processes compile the same kernels at the same time, and the first test
that needs a kernel spends its timeouts on the compilation.
"""

from concurrent.futures import ProcessPoolExecutor

import numpy as np

from producers import flow, simulation
from producers.khi import KelvinHelmholtz
from producers.radiation import Radiation
from producers.solver.pic import Shape
from workflow.data.arrays import scans


def compile_simulation() -> None:
    for shape in (Shape.CIC, Shape.TSC):
        simulation.warm_up(KelvinHelmholtz(last_step=1, period=1, shape=shape).plasma)


def compile_reducers_and_flow() -> None:
    # These kernels declare their signatures, so importing them compiles them.
    from learners.reducers import kernels  # noqa: F401

    for dtype in scans.FLOATS:
        values = np.zeros(scans.BLOCK + 1, dtype)
        scans.extremes(values)
        scans.convert(values, values.astype(np.float32))
    flow.warm_up()


def compile_radiation() -> None:
    setup = KelvinHelmholtz(last_step=1, period=1, shape=Shape.CIC, radiation=Radiation())
    simulation.warm_up(setup.plasma, setup.far_field())


if __name__ == "__main__":
    with ProcessPoolExecutor(2) as pool:
        jobs = (compile_simulation, compile_reducers_and_flow, compile_radiation)
        for future in [pool.submit(job) for job in jobs]:
            future.result()
