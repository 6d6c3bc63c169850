"""Where the members of an ensemble are computed."""

from workflow.config.source import SourceConfig
from workflow.streams.generator import is_generator


def actors_compute(source: SourceConfig, *, inline: bool) -> bool:
    """Return whether the transform actors compute an ensemble's members, and so read no stream."""
    if source.ensemble is None or source.producer is None or source.ensemble.launcher:
        return False
    if inline or source.record:
        return inline
    return is_generator(source.producer)
