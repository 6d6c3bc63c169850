"""Speed of the particle-in-cell solver and the radiation sums."""
