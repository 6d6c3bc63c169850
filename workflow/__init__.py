"""The pipeline that connects a running simulation to model training. `streams` transports
frames, `ingest` turns them into samples, `training` and `aggregation` compute updates, `state`
persists progress, and `driver` runs them on an executor from `runtime`. The public API is in
`billow`.
"""

from workflow import aliases

__all__ = ["load_run"]  # imported on first use, through the alias table

aliases.install(__name__)
