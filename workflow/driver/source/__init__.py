"""Start, watch and record the simulation of a run."""
