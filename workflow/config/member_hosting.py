"""Where the members of an ensemble are computed."""

from workflow.abilities.source_abilities import MayBeBrief
from workflow.abilities.transform_abilities import supports
from workflow.config.source import SourceConfig
from workflow.streams.generator import build_producer, is_generator


def actors_compute(source: SourceConfig, *, inline: bool) -> bool:
    """Return whether the transform actors compute an ensemble's members, and so read no stream."""
    if source.ensemble is None or source.producer is None or source.ensemble.launcher:
        return False
    if inline or source.record:
        return inline
    if is_generator(source.producer):
        return True
    if source.ensemble.parameters or not isinstance(source.ensemble.members, int):
        return False  # the members may differ in size
    producer = build_producer(source.producer)
    return supports(producer, MayBeBrief) and producer.is_brief
