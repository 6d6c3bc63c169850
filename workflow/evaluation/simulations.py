"""Divide the paths of `--on` into simulations, and run those that a config describes."""

from __future__ import annotations

import logging
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from workflow.config.loader import Config, load_config
from workflow.ensemble.design import MemberSpec
from workflow.ensemble.feeds import ProducerFeed, open_layout
from workflow.ensemble.multiplexer import PAUSE_S, Multiplexer
from workflow.errors import ConfigError
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings

log = logging.getLogger(__name__)


def is_config(path: Path) -> bool:
    """Return whether a path names a config rather than data."""
    return path.suffix in (".yaml", ".yml")


def group_series(paths: Sequence[Path], records: Sequence[set[str] | None]) -> list[list[Path]]:
    """Return [main series, *secondary series] for each simulation.

    A series that only adds records belongs to the one before it.

    Args:
        paths: The series, as the user listed them.
        records: The records that each has and the model reads; None if it is complete in itself.

    Raises:
        ConfigError: A later series has none of them.
    """
    groups: list[list[Path]] = []
    known: set[str] | None = None
    for path, found in zip(paths, records, strict=True):
        if groups and found is not None and not found:
            raise ConfigError(f"{path} has none of the records that the model reads. Remove it.")
        if known is not None and found is not None and not found <= known:
            groups[-1].append(path)
            known |= found
        else:
            groups.append([path])
            known = None if found is None else set(found)
    return groups


def simulated(path: Path, trained: Config, name: str) -> Iterator[Iteration]:
    """Run the producer or the ensemble of a config, and yield its outputs as the stream `name`.

    Raises:
        ConfigError: The config is invalid, or has neither.
        NodeLost: The simulation failed.
    """
    config = load_config(path)
    if (source := config.source).contact is not None:
        raise ConfigError(f"{path} has no producer or ensemble. Pass its data to --on instead.")
    own = (source.producer, source.ensemble, config.seed)
    if own == (trained.source.producer, trained.source.ensemble, trained.seed):
        log.warning("%s repeats the simulations of the training. Give it another seed.", path)
    warnings = StreamWarnings(path.name)
    for layout in _members(config) if source.ensemble else _one_simulation(config):
        yield open_layout(layout, name, warnings)


def _one_simulation(config: Config) -> Iterator[Layout]:
    only = MemberSpec(index=0, parameters={}, seed=config.seed, held_out=False)
    with closing(ProducerFeed(config.source.producer or {}, only)) as feed:
        while (output := feed.poll()) is not None:
            yield output.content


def _members(config: Config) -> Iterator[Layout]:
    with tempfile.TemporaryDirectory(prefix="billow-evaluate-") as folder:
        Path(folder, "journal").mkdir()
        with closing(Multiplexer(config, Path(folder), inline=True)) as members:
            while not members.done:
                if (published := members.poll()) is None:
                    time.sleep(PAUSE_S)
                else:
                    yield published.layout()
