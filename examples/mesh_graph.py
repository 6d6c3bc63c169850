"""Train a graph network on a finite-element simulation, from DOLFINx's own VTX output.

    mpirun -n 2 python mesh_graph.py            # in an environment with fenics-dolfinx
    billow init --from diffusion.bp > mesh.yaml
    billow run mesh.yaml
    billow evaluate runs/my-run-*

The generated config reads the node values, positions and edges, and trains
`learners.graph_network:GraphNetwork` to predict the next output; see docs/input-formats.md.
"""

import numpy as np
import ufl
from dolfinx import fem, io, mesh
from dolfinx.fem.petsc import LinearProblem
from mpi4py import MPI

DT = 0.001

domain = mesh.create_unit_square(MPI.COMM_WORLD, 16, 16)
space = fem.functionspace(domain, ("Lagrange", 1))
state = fem.Function(space, name="u")
state.interpolate(lambda x: np.exp(-20 * ((x[0] - 0.3) ** 2 + (x[1] - 0.6) ** 2)))
u, v = ufl.TrialFunction(space), ufl.TestFunction(space)
implicit_euler = LinearProblem(
    (u * v + DT * ufl.dot(ufl.grad(u), ufl.grad(v))) * ufl.dx,
    state * v * ufl.dx,
    petsc_options_prefix="diffusion",
    petsc_options={"ksp_type": "cg", "ksp_rtol": 1e-12},
)
with io.VTXWriter(domain.comm, "diffusion.bp", [state], engine="BP5") as output:
    for step in range(60):
        output.write(step * DT)
        state.x.array[:] = implicit_euler.solve().x.array
