"""Comparisons of simulation results with PIConGPU and lambdapic."""
