"""What `billow evaluate` scores: a checkpoint of a run, or an exported file."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from workflow import plugins
from workflow.config.loader import Config, read_config
from workflow.config.source import SourceConfig
from workflow.driver.planning.adapters import build_chain
from workflow.driver.planning.chain_defaults import build_model
from workflow.errors import ConfigError
from workflow.evaluation.checkpoint_samples import replay_samples
from workflow.protocols import Transform
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_metadata,
    read_newest_valid,
)
from workflow.state.source_facts import layout_overrides, source_facts
from workflow.streams.layouts.spec import SourceLayout
from workflow.transform_abilities import augments, supports
from workflow.types import Sample

SURROGATE = "learners.evaluation.fields:make_surrogate"  # loaded by name, like plug-ins
PREDICTOR = "learners.deploy.predictor:Predictor"


class ReflectsColumns(Transform, Protocol):
    @property
    def reflected_columns(self) -> Sequence[int]:
        """The only columns of a cloud whose sign this augmentation changes."""


@dataclass(frozen=True, kw_only=True)
class TrainedRun:
    """A checkpoint and the config of its run."""

    checkpoint: Path
    config: Config

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.checkpoint.resolve().parents[1]

    def surrogate(self) -> Any:
        """Load the model as a `learners.surrogate.Surrogate`."""
        state, moments, facts = read_checkpoint(self.checkpoint)
        spec = self.config.transforms.normaliser
        return plugins.load(SURROGATE, "evaluate")(
            build_model(self.config, self.stages),
            inference_weights(state),
            spec and plugins.build(spec, "transforms.normaliser"),
            moments,
            seed=self.config.seed,
            step=facts["step"],
        )

    def source_facts(self) -> Mapping[str, Any]:
        """Return what the model assumes about its source."""
        return source_facts(self.checkpoint)

    def replay_samples(self) -> list[Sample]:
        """Return training samples for the baselines."""
        return replay_samples(self.checkpoint)

    @property
    def stages(self) -> tuple[Transform, ...]:
        return build_chain(self.config, self._records_of_first_stage)

    def _records_of_first_stage(self) -> tuple[str, ...]:
        """Return the records that the run's source offered to a function without `records`."""
        first = read_metadata(self.checkpoint)["kept"]["transforms.chain"][0]
        return tuple(first.get("records", ()))

    @property
    def chain(self) -> tuple[Transform, ...]:
        """The transforms, without data augmentation."""
        return tuple(stage for stage in self.stages if not augments(stage))

    @property
    def may_reverse_flow(self) -> bool:
        """Whether data augmentation may change the sign of u_x, a cloud's first column."""
        return any(
            not supports(stage, ReflectsColumns) or 0 in stage.reflected_columns
            for stage in self.stages
            if augments(stage)
        )


@dataclass(frozen=True, kw_only=True)
class ExportedModel(TrainedRun):
    """An exported file. Its config has only the name, the seed, the tiles and the layout."""

    predictor: Any

    @property
    def folder(self) -> Path:
        return self.checkpoint.resolve().parent

    def surrogate(self) -> Any:
        return self.predictor.surrogate()

    def source_facts(self) -> Mapping[str, Any]:
        return dict(self.predictor.about)

    def replay_samples(self) -> list[Sample]:
        return []

    @property
    def stages(self) -> tuple[Transform, ...]:
        return tuple(self.predictor.chain())


def find_trained_run(path: Path) -> TrainedRun:
    """Load the given checkpoint, or a run folder's best or newest one, with its config."""
    checkpoint = read_newest_valid(
        best_or_all(path), lambda found: (found, read_checkpoint(found))
    )[0]
    config = checkpoint.resolve().parents[1] / "config.yaml"
    if not config.is_file():
        raise ConfigError(
            f"{checkpoint}: the run's config.yaml is missing two folders above. Leave checkpoints "
            "in their run folder, or copy config.yaml with them."
        )
    as_trained = layout_overrides(read_metadata(checkpoint))
    return TrainedRun(checkpoint=checkpoint, config=read_config(config, as_trained))


def load_export(path: Path, trust: Sequence[str]) -> ExportedModel:
    """Load a file of `billow export`, which may import the packages in `trust`."""
    threads = len(os.sched_getaffinity(0))
    predictor = plugins.load(PREDICTOR, "evaluate")(
        path=path, trust=tuple(trust), threads=threads, draws=1
    )
    about = predictor.about
    layout = about.get("layout") and SourceLayout.from_stored(about["layout"])
    source = SourceConfig.model_construct(tiles=about.get("tiles") or {}, layout=layout or None)
    known: dict[str, Any] = {"name": path.stem, "seed": int(about.get("seed", 0)), "source": source}
    config = Config.model_construct(**known)
    return ExportedModel(checkpoint=path, config=config, predictor=predictor)
