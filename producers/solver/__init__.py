"""The electromagnetic particle-in-cell solver. `pic` defines the time step; the other modules
hold its data layout and compiled kernels.
"""
