"""Time Billow's rules on gradients from a file; see benchmarks/peers/rule_case.py."""

from __future__ import annotations

from benchmarks.peers.rule_case import arguments, report


def main() -> None:
    options = arguments(__doc__)
    import numpy as np

    import learners.reducers as r

    gradients = np.load(options.folder / "gradients.npy")
    max_byzantine = options.max_byzantine
    trimmed = r.TrimmedMean(trim=max_byzantine)
    rules = {
        "mean": r.mean,
        "median": r.median,
        "trimmed_mean": trimmed,
        "mean_around_median": r.MeanAroundMedian(max_byzantine=max_byzantine),
        "geometric_median": r.geometric_median,
        "centred_clipping": r.CentredClipping(rounds=1),
        "krum": r.Krum(max_byzantine=max_byzantine),
        "multi_krum": r.MultiKrum(max_byzantine=max_byzantine),
        "minimum_diameter": r.MinimumDiameter(max_byzantine=max_byzantine),
        "bulyan": r.Bulyan(max_byzantine=max_byzantine),
        "mixing, mean": r.NearestNeighbourMixing(rule=r.mean, max_byzantine=max_byzantine),
        "mixing, trimmed_mean": r.NearestNeighbourMixing(rule=trimmed, max_byzantine=max_byzantine),
        "adaptive clipping, mean": r.AdaptiveClipping(rule=r.mean, max_byzantine=max_byzantine),
    }
    report(options, rules, gradients.copy, "")


if __name__ == "__main__":
    main()
