"""All-reduce schedules (direct, ring, grid and 2-D mesh), their cost model, and the plug-ins
that choose among them. This package does no I/O; `learners.peers.scheduled` executes the
schedules.
"""

from workflow.averaging.strategies import Averaging, Cheapest, Direct, Grid, Mesh, Ring

__all__ = ["Averaging", "Cheapest", "Direct", "Grid", "Mesh", "Ring"]
