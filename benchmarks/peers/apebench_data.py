"""Write the simulations of a scenario of APEBench (Koehler et al. 2024, arXiv 2411.00180).

    python apebench_data.py SCENARIO FILE.npz [SEED]

The file's `train` and `test` are (simulations, outputs, channels, *grid). Without a seed they are
the benchmark's own draws.
"""

import importlib
import os
import sys

import numpy as np

SCENARIOS = {
    "advection": ("diff_adv", {"advection_gamma": 10.5}),
    "burgers": ("diff_burgers", {}),
    "kdv": ("diff_kdv", {}),
    "ks": ("diff_ks", {}),
}

if __name__ == "__main__":
    os.environ["JAX_THREEFRY_PARTITIONABLE"] = "0"  # the random numbers of JAX before 0.5
    scenario, file, *seed = sys.argv[1:]
    name, settings = SCENARIOS[scenario]
    draws = {"train_seed": int(seed[0]), "test_seed": int(seed[0]) + 1} if seed else {}
    made = importlib.import_module("apebench.scenarios").scenario_dict[name](**settings, **draws)
    np.savez(file, train=made.get_train_data(), test=made.get_test_data())
