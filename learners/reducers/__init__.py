"""Aggregation rules by config name, as in `rule: median`. See docs/robust-aggregation.md.

To set options, write `rule: {use: learners.reducers:TrimmedMean, trim: 2}`. A rule's
`max_byzantine` or `trim` option is the number of Byzantine workers it tolerates; the presets here
use 1, or `reducer.max_byzantine`.
"""

from learners.reducers.centres import CentredClipping, GeometricMedian
from learners.reducers.mixing import AdaptiveClipping, Bucketing, NearestNeighbourMixing
from learners.reducers.nearest import Bulyan, Krum, MinimumDiameter, MultiKrum
from learners.reducers.rules import Mean, MeanAroundMedian, Median, TrimmedMean

mean = Mean()
median = Median()
trimmed_mean = TrimmedMean(trim=1)
mean_around_median = MeanAroundMedian(max_byzantine=1)
geometric_median = GeometricMedian()
centred_clipping = CentredClipping()
krum = Krum(max_byzantine=1)
multi_krum = MultiKrum(max_byzantine=1)
bulyan = Bulyan(max_byzantine=1)
minimum_diameter = MinimumDiameter(max_byzantine=1)
mixed_trimmed_mean = NearestNeighbourMixing(rule=trimmed_mean, max_byzantine=1)

NAMES = (
    "mean", "median", "trimmed_mean", "mean_around_median", "geometric_median", "centred_clipping",
    "krum", "multi_krum", "bulyan", "minimum_diameter", "mixed_trimmed_mean",
)  # fmt: skip

__all__ = [
    "NAMES", "AdaptiveClipping", "Bucketing", "Bulyan", "CentredClipping", "GeometricMedian",
    "Krum", "Mean", "MeanAroundMedian", "Median", "MinimumDiameter", "MultiKrum",
    "NearestNeighbourMixing", "TrimmedMean", "bulyan", "centred_clipping", "geometric_median",
    "krum", "mean", "mean_around_median", "median", "minimum_diameter", "mixed_trimmed_mean",
    "multi_krum", "trimmed_mean",
]  # fmt: skip
