"""Time ByzFL's rules on gradients from a file; see benchmarks/peers/rule_case.py.

ByzFL's top-level package imports torchvision, which pulls in 5 GB of CUDA from PyPI. The rules do
not need it, so they are imported directly.
"""

import importlib.util
import sys
import types
from importlib import metadata

if __name__ == "__main__":  # before torch: it binds the threads
    from rule_case import arguments, report

    OPTIONS = arguments(__doc__)

import numpy as np
import torch

found = importlib.util.find_spec("byzfl")
if found is None or found.submodule_search_locations is None:
    raise ModuleNotFoundError("No module named 'byzfl'")
sys.modules["byzfl"] = types.ModuleType("byzfl")
sys.modules["byzfl"].__path__ = list(found.submodule_search_locations)
rules = importlib.import_module("byzfl.aggregators.aggregators")
before = importlib.import_module("byzfl.aggregators.preaggregators")


def after(step, rule):
    """The rule on what the step makes of the gradients."""
    return lambda gradients: rule(step(gradients))


def main() -> None:
    torch.set_num_threads(1)
    gradients = torch.from_numpy(np.load(OPTIONS.folder / "gradients.npy"))
    f = OPTIONS.max_byzantine
    named = {
        "mean": rules.Average(),
        "median": rules.Median(),
        "trimmed_mean": rules.TrMean(f=f),
        "mean_around_median": rules.Meamed(f=f),
        "geometric_median": rules.GeometricMedian(),
        "centred_clipping": rules.CenteredClipping(),
        "krum": rules.Krum(f=f),
        "multi_krum": rules.MultiKrum(f=f),
        "minimum_diameter": rules.MDA(f=f),
        "mixing, mean": after(before.NNM(f=f), rules.Average()),
        "mixing, trimmed_mean": after(before.NNM(f=f), rules.TrMean(f=f)),
        "adaptive clipping, mean": after(before.ARC(f=f), rules.Average()),
    }
    report(OPTIONS, named, gradients.clone, metadata.version("byzfl"))


if __name__ == "__main__":
    main()
