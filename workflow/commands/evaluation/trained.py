"""What `billow evaluate` scores: a checkpoint of a run, or an exported file."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from workflow.commands.evaluation.checkpoint_samples import replay_samples, trained_frames
from workflow.config.loader import Config, read_run_config
from workflow.data import plugins
from workflow.data.abilities.model_abilities import network_seed
from workflow.data.abilities.transform_abilities import augments, supports
from workflow.data.contract import DataContract
from workflow.data.contract.extremes import Extremes
from workflow.data.protocols import Transform
from workflow.data.types import Sample
from workflow.driver.planning.adapters import build_chain
from workflow.driver.planning.chain_defaults import build_model
from workflow.driver.planning.pretrained import with_fields, with_scaling
from workflow.errors import CheckpointError, ConfigError
from workflow.ingest.local.trained_chain import with_prescribed
from workflow.ingest.local.unseen_data import source_config
from workflow.migrations.stored_text import keep_stored_text
from workflow.scoring.doubts import Doubt, doubt_of_samples
from workflow.scoring.fingerprints import overlap_warning
from workflow.state.checkpoint import (
    FACTS,
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_metadata,
    read_newest_valid,
    read_samples,
)
from workflow.state.plugin_code import changed_code
from workflow.state.source_facts import (
    layout_overrides,
    source_facts,
    stored_extremes,
)
from workflow.system.process.control_groups import usable_cores

log = logging.getLogger(__name__)


class ReflectsColumns(Transform, Protocol):
    @property
    def reflected_columns(self) -> Sequence[int]:
        """The only columns of a cloud whose sign this augmentation changes."""


@dataclass(frozen=True, kw_only=True)
class TrainedRun:
    """A checkpoint and the config of its run. `newest` is a later one, if that was not chosen."""

    checkpoint: Path
    config: Config
    newest: Path | None = None

    @property
    def validated(self) -> Path:
        """The checkpoint whose validation samples to use: those of the run's final block."""
        return self.newest or self.checkpoint

    def warn_of_overlap(self, fingerprints: Sequence[int], *, is_test: bool) -> int:
        """Warn if samples with these fingerprints were trained on, and return how many."""
        repeated = trained_frames(self.checkpoint).count(fingerprints)
        if repeated:
            kind = "test" if is_test else "validation"
            log.warning("%s", overlap_warning(repeated, len(fingerprints), kind))
        return repeated

    def doubt(self, repeated: int, *, is_test: bool, has_members: bool) -> Doubt:
        """Return the doubt about scored samples, of which so many were trained on."""
        are_between = not (is_test or self.config.validation.data or has_members)
        return doubt_of_samples(are_between=are_between, trained=repeated)

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.checkpoint.resolve().parents[1]

    def surrogate(self, *, allow_changed_code: bool = False) -> Any:
        """Load the model as a `Surrogate`, unless its code has changed."""
        from learners.evaluation.fields import make_surrogate
        from learners.inference.self_check import verify

        state, moments, facts = read_checkpoint(self.checkpoint)
        spec = self.config.transforms.normaliser
        stored = facts["kept"]["transforms.normaliser"] or {}
        if spec:  # the run may have taken these from its `init_from`
            spec = spec | {key: stored[key] for key in ("fixed", "scaling") if stored.get(key)}
        model = with_scaling(build_model(self.config, self.stages), stored.get("scaling"))
        seed = network_seed(facts["kept"]["learners.model"], self.config.seed)
        surrogate = make_surrogate(
            with_fields(model, network_seed=seed),
            inference_weights(state),
            spec and plugins.build(spec, "transforms.normaliser"),
            moments,
            seed=self.config.seed,
            step=facts["step"],
        )
        with changed_code(allowed=allow_changed_code):
            verify(surrogate.model, surrogate.network, facts, self.checkpoint)
        return surrogate

    def contract(self) -> DataContract:
        """Return what is known of the training data."""
        is_saved = (self.checkpoint / FACTS).exists()  # a config alone can make samples
        return DataContract.from_stored(source_facts(self.checkpoint) if is_saved else {})

    def extremes(self) -> Extremes:
        """Return the lowest and highest value of each field component in training."""
        return stored_extremes(self.validated)

    def replay_samples(self) -> list[Sample]:
        """Return training samples for the baselines."""
        return replay_samples(self.checkpoint)

    @property
    def stages(self) -> tuple[Transform, ...]:
        chain = build_chain(self.config, self._records_of_first_stage)
        if not (self.checkpoint / FACTS).exists():
            return chain
        return with_prescribed(chain, read_metadata(self.checkpoint)["kept"]["transforms.chain"])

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

    def surrogate(self, *, allow_changed_code: bool = False) -> Any:
        with changed_code(allowed=allow_changed_code):
            self.predictor.verify(self.checkpoint)
        return self.predictor.surrogate()

    def contract(self) -> DataContract:
        return DataContract.from_stored(self.predictor.about)

    def replay_samples(self) -> list[Sample]:
        return []

    def warn_of_overlap(self, fingerprints: Sequence[int], *, is_test: bool) -> int:
        return 0  # an export does not know its training samples

    @property
    def stages(self) -> tuple[Transform, ...]:
        return tuple(self.predictor.chain())


def find_trained_run(path: Path, chosen: Path | None = None) -> TrainedRun:
    """Load a checkpoint with its config: of a run folder the `chosen`, best or newest one."""
    checkpoint = (
        chosen
        or read_newest_valid(best_or_all(path), lambda found: (found, read_checkpoint(found)))[0]
    )
    config = checkpoint.resolve().parents[1] / "config.yaml"
    if not config.is_file():
        raise ConfigError(
            f"{checkpoint}: the run's config.yaml is missing two folders above. Leave checkpoints "
            "in their run folder, or copy config.yaml with them."
        )
    facts = read_metadata(checkpoint)
    loaded = read_run_config(config.parent, layout_overrides(facts))
    keep_stored_text([loaded.learners.model, loaded.transforms.chain], facts.get("kept"))
    newest = None
    if best_or_all(path) != path:
        with suppress(CheckpointError):
            newest = read_newest_valid(path, lambda found: (found, read_samples(found)))[0]
    return TrainedRun(checkpoint=checkpoint, config=loaded, newest=newest)


def load_export(path: Path, trust: Sequence[str]) -> ExportedModel:
    """Load a file of `billow export`, which may import the packages in `trust`."""
    from learners.inference.predictor import Predictor

    threads = usable_cores()
    predictor = Predictor(path=path, trust=tuple(trust), threads=threads, draws=1)
    config = source_config(predictor.about, path.stem)
    return ExportedModel(checkpoint=path, config=config, predictor=predictor)
