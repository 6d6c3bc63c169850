"""Benchmarks: `billow bench NAME` runs `benchmarks.SUBJECT.NAME.run(quick=...)`, which prints a
table and returns rows {"case", "unit", "billow", "peer", "peer_value", "ratio"}; a ratio above 1
means that Billow is better."""

from workflow import compat

compat.install(__name__)
