"""Benchmarks: `billow bench NAME` runs `benchmarks.SUBJECT.NAME.run(quick=...)`, which prints a
table and returns rows {"case", "unit", "billow", "peer", "peer_value", "ratio"}; a ratio above 1
means that Billow is better.

This package is not installed, and runs only from a checkout.
"""

import os
from pathlib import Path

ROOT = str(Path(__file__).resolve().parents[1])

# Child processes import it too, from other folders.
_folders = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([*_folders, ROOT]))
