"""Members whose values show where they come from: u = 100 * a + step."""

import json
import os
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import billow


@dataclass(frozen=True)
class Ramp:
    """Has 5 + a % 3 outputs. The file `faults`/a makes it fail once; a < 0 always fails."""

    a: float
    faults: str = ""
    noise: float = 0.0

    def offers(self):
        return ("u",)

    def boxes(self):
        return 2

    def series(self):
        grid, units = billow.Grid(shape=(8,), spacing_m=(1.0,)), {"u": billow.Unit(si=1.0)}
        return billow.Series(grid=grid, dt_s=1.0, software="", units=units, meshes=frozenset("u"))

    def iterations(self, seed, *, hosting):
        u = np.full(4, 100 * self.a + self.noise * np.random.default_rng().random())
        fault = Path(self.faults, f"{self.a:g}")
        for step in range(5 + int(self.a) % 3):
            if self.a < 0 or (step == 3 and fault.exists()):
                fault.unlink(missing_ok=True)
                if hosting is billow.Hosting.PROCESSES:
                    os.kill(os.getpid(), signal.SIGKILL)
                raise RuntimeError("unstable")
            when = {"stream": "", "iteration": 10 * step, "time_s": float(step), "dt_s": 1.0}
            boxes = [billow.Box(index=i, offset=(4 * i,), extent=(4,)) for i in range(2)]
            yield tuple(billow.Frame(**when, box=box, arrays={"u": u}) for box in boxes)
            u += 1


def write_openpmd(path, a):
    """Stand in for a code that knows nothing of Billow, on an (x, z) grid."""
    import openpmd_api as io

    sst = {"NetworkInterface": "lo", "DataTransport": "WAN", "MarshalMethod": "BP"}
    options = {"adios2": {"engine": {"parameters": sst}}} if path.endswith(".sst") else {}
    series = io.Series(path, io.Access.create, json.dumps(options))
    for step in range(3):
        iteration = series.write_iterations()[10 * step]
        mesh, u = iteration.meshes["u"], np.full((2, 3), 100 * a + step)
        mesh.axis_labels, mesh.grid_spacing, mesh.grid_global_offset = ["x", "z"], [1, 1], [0, 0]
        mesh.reset_dataset(io.Dataset(u.dtype, u.shape))
        mesh.store_chunk(u)
        iteration.close()
    series.close()


if __name__ == "__main__":
    write_openpmd(sys.argv[1], float(sys.argv[2]))
