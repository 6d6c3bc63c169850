"""Run many simulations and merge their outputs into the one stream that a run reads."""
