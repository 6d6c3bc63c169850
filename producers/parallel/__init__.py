"""Parallel execution of a simulation: ranks and their output slots, the rendezvous of several
hosts, and the halo exchange between them.
"""
