"""Time Billow's rules on gradients from a file; see benchmarks/peers/rule_case.py."""

from __future__ import annotations

from benchmarks.peers.rule_case import arguments, report


def main() -> None:
    options = arguments(__doc__)
    import numpy as np

    import learners.reducers as r

    offers = np.load(options.folder / "offers.npy")
    liars = options.liars
    trimmed = r.TrimmedMean(trim=liars)
    rules = {
        "mean": r.mean,
        "median": r.median,
        "trimmed_mean": trimmed,
        "mean_around_median": r.MeanAroundMedian(liars=liars),
        "geometric_median": r.geometric_median,
        "centred_clipping": r.CentredClipping(rounds=1),
        "krum": r.Krum(liars=liars),
        "multi_krum": r.MultiKrum(liars=liars),
        "minimum_diameter": r.MinimumDiameter(liars=liars),
        "bulyan": r.Bulyan(liars=liars),
        "mixing, mean": r.NearestNeighbourMixing(rule=r.mean, liars=liars),
        "mixing, trimmed_mean": r.NearestNeighbourMixing(rule=trimmed, liars=liars),
        "adaptive clipping, mean": r.AdaptiveClipping(rule=r.mean, liars=liars),
    }
    report(options, rules, offers.copy, "")


if __name__ == "__main__":
    main()
