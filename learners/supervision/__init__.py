"""The parts of `learners.supervised`: checks of its loss, tiles, and free rollouts."""
