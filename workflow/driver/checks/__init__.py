"""The dry run and the memory estimate of `billow check`."""
