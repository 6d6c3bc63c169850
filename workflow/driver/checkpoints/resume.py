"""Resume a run: `find` a checkpoint, `check_compatible`, `restore_data` and `restore_learners`.

A producer started by the run recomputes from its seed, and a file is read from the beginning. In
both cases the iterations that the checkpoint covers are skipped. An external live stream continues
as a new restart generation. So does a file that turns out to have been replaced. For what such a
source has written since the checkpoint, see `missed_outputs`.

An incomplete checkpoint supplies the weights, and the last complete one the rest. One whose frames
were not saved also has its source read again, if that is possible. See `catch_up`.
For a resume that changes `unroll`, see `curriculum`.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, load_config
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.arrays import stored
from workflow.data.contract import DataContract
from workflow.data.protocols import Normaliser
from workflow.data.recipes import BatchRecipe, RawSamples
from workflow.data.types import Array, Batch, Key
from workflow.driver.checkpoints import curriculum, missed_outputs
from workflow.driver.checkpoints.data_path import DataPath
from workflow.driver.checkpoints.shard_io import ShardIO
from workflow.driver.folder import make_run_folder
from workflow.driver.planning.adapters import unwrap_optimizer
from workflow.driver.planning.earlier_choices import OWN_SCALE, STRIDED, with_earlier_choices
from workflow.driver.planning.plan import Plan
from workflow.errors import CheckpointError, ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.ensemble.checks import design_settings
from workflow.ingest.holding_out import HeldOutSelector
from workflow.ingest.scheduling.reconcile import stream_generation as stream_generation
from workflow.migrations.metadata import former_defaults
from workflow.monitor import snapshot_folder
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import Executor
from workflow.state import images
from workflow.state.checkpoint import (
    FOLDER,
    INCOMPLETE,
    ResumeState,
    best_steps,
    checkpoint_path,
    decode_json,
    later_result,
    list_checkpoints,
    read_checkpoint,
    read_metadata,
    read_newest_valid,
    read_resume_state,
    resume_base,
    retire_checkpoints,
)
from workflow.state.frame_files import LostSource
from workflow.state.journal import HEARTBEAT, run_file
from workflow.state.journal_reader import events_reversed
from workflow.state.ledger import BoxOutcome, ByteCounts, restore_ledger
from workflow.state.liveness import SUMMARY, confirmed_status
from workflow.streams.files.queue import last_written_ns
from workflow.streams.files.series import is_series, resolve_source
from workflow.streams.sst.step_range import Bookmark, StepRange
from workflow.system.commands import billow_command
from workflow.system.credentials import protect_credentials
from workflow.system.prefixes import under, with_prefixes
from workflow.training.protocols import ModelTrainer
from workflow.training.replay.batch_scheduler import DAMAGED

log = logging.getLogger(__name__)

FREE = (  # keys of `replay` that may change
    "batch_size",
    "replay_fraction",
    "draw",
    "batches_per_sample",
    "stall_budget",
    "checkpoint_budget",
    "memory_mb",
    "prefetch",
)
UNSAVED = "its frames were not saved, because of replay.checkpoint_budget"
NO_TOTALS = {"wall_s": 0.0, "restarts": 0, "damaged_frames": 0, "stage_s": {}}
SAMPLES = ("replay/", "batches/", "held_out/data/")  # prefixes of a checkpoint's arrays


@dataclass(frozen=True, kw_only=True)
class LoadedCheckpoint:
    """A checkpoint in memory.

    Attributes:
        path: The checkpoint folder.
        state: Model weights and optimizer state.
        moments: Normalisation statistics.
        facts: Metadata, including the training step and the settings that must not change.
        rest: Replay buffers, ledger, stream position and the other state needed to resume.
        base: The checkpoint that supplied `rest`, if this one is incomplete and has a predecessor.
        unfit_samples: Whether the resumed run has another `unroll` than the samples of `rest`.
        replaced: The checkpoint's own resume state, if it lacks frames and `rest` replaces it.
    """

    path: Path
    state: Mapping[str, Array]
    moments: Mapping[str, Array]
    facts: Mapping[str, Any]
    rest: ResumeState
    base: Path | None = None
    unfit_samples: bool = False
    replaced: ResumeState | None = None

    @property
    def home(self) -> Path:
        """The run folder."""
        return self.path.parents[1]

    @property
    def complete(self) -> bool:
        """Whether `rest` is of the same step as the weights."""
        return INCOMPLETE not in self.facts and self.replaced is None

    @property
    def position(self) -> tuple[int, int]:
        """The last (restart generation, iteration) that the checkpoint covers."""
        position = self.rest.plain["position"]
        return stream_generation(position["stream"]), position["after"]

    @property
    def bookmarks(self) -> dict[str, Bookmark]:
        """See `IngestCoordinator.bookmarks`."""
        return {name: Bookmark(*one) for name, one in self.rest.plain["bookmarks"].items()}

    def includes(self, key: Key) -> bool:
        """Return whether a box of the stored ledger had reached replay, or was only read ahead."""
        position = self.rest.plain["position"]
        if self._lists_ahead(key.stream):
            return key.iteration not in position["ahead"]
        return stream_position(key) <= self.position

    def includes_all(self, stream: str, first: int, last: int) -> bool:
        """Return whether `includes` holds for all boxes of the iterations `first` to `last`."""
        position = self.rest.plain["position"]
        if self._lists_ahead(stream):
            return not any(first <= iteration <= last for iteration in position["ahead"])
        return (stream_generation(stream), last) <= self.position

    def _lists_ahead(self, stream: str) -> bool:
        """A `Writer` repeats all outputs from its bookmark on, also those that were dropped."""
        plain = self.rest.plain
        is_listed = stream == plain["position"]["stream"] and "ahead" in plain["position"]
        return is_listed and "" not in plain["bookmarks"]


def find(place: Path) -> LoadedCheckpoint:
    """Load the newest checkpoint of a run, skipping damaged and diverged ones with a warning."""
    if (place / "manifest.json").exists() and not list_checkpoints(place):
        command = billow_command("run", place / "config.yaml", "--out", place, "--continue")
        raise CheckpointError(f"{place} has no usable checkpoint. To start it again: {command}")
    return read_newest_valid(place, read)


def read(path: Path) -> LoadedCheckpoint:
    """Load a checkpoint with its resume state."""
    state, moments, facts = read_checkpoint(path)
    base = resume_base(path) if INCOMPLETE in facts else None
    if INCOMPLETE in facts and base is None:
        rest = before_any_data(facts["kept"]["source.name"])
    else:
        rest = read_resume_state(base or path)
    return LoadedCheckpoint(
        path=path, state=state, moments=moments, facts=facts, rest=rest, base=base
    )


def before_any_data(stream: str) -> ResumeState:
    """Return the state of a run of which only the weights were saved."""
    position = {
        "stream": stream,
        "after": -1,
        "ahead": [],
        "recent": [],
        "iterations": 0,
        "fingerprint": [],
        "held_out": HeldOutSelector(0).state(ahead=0),
        "read_s": 0,
        "compute_s": 0,
    }
    plain = {"position": position, "bookmarks": {}, "journal": 0, "unnumbered": []}
    return ResumeState(plain=plain | NO_TOTALS)


def prepare_folder(saved: LoadedCheckpoint, out: Path | None, *, driver_dead: bool = False) -> Path:
    """Prepare and return the folder of a resumed run: the original, or a copy at `out`.

    Temporary files of earlier processes are removed, and their recordings are renamed. With
    `driver_dead`, the run's lock has shown that a recent heartbeat is not a sign of life.

    Raises:
        ConfigError: `out` is unusable. Or it is None, and the run is still running or has a later
            checkpoint that is sound.
    """
    state = confirmed_status(saved.home) if out is None and not driver_dead else None
    if state is not None and not state.over:
        raise ConfigError(
            f"--resume {saved.home}: the run is still running ({state.why}). Stop it first, or "
            "pass a new folder with --out."
        )
    folder = saved.home
    if out is not None:
        folder = make_run_folder(out, "")
        copy_run(saved, folder)
    else:
        _check_loses_no_result(saved)
        _clear_folder(saved, folder)
    return folder


def _check_loses_no_result(saved: LoadedCheckpoint) -> None:
    """Refuse to train on from a checkpoint in its own folder if that deletes a later, sound one."""
    if later := later_result(saved.home, after=saved.facts["step"]):
        elsewhere = billow_command("run", "--resume", saved.path, "--out", "NEWFOLDER")
        raise ConfigError(
            f"Resuming from {saved.path.name} in {saved.home} would delete the later "
            f"{later.name}. Continue in a new folder: {elsewhere}"
        )


def copy_run(saved: LoadedCheckpoint, folder: Path) -> None:
    """Copy a checkpoint and its run's journal to a new run folder, which then continues it."""
    protect_credentials(folder, saved.facts)
    for journal in (saved.home / "journal").glob("*.jsonl"):
        if not journal.name.startswith("recorder-"):
            shutil.copy(journal, folder / "journal")
    shutil.copytree(saved.path, folder / FOLDER / saved.path.name)
    if saved.base is not None:
        shutil.copytree(saved.base, folder / FOLDER / saved.base.name)
    for step in best_steps(saved.path) - {saved.facts["step"]}:
        with suppress(FileNotFoundError, FileExistsError):
            shutil.copytree(checkpoint_path(saved.home, step), checkpoint_path(folder, step))
    # Snapshots are slow to rebuild from a long journal.
    for name in (snapshot_folder.FOLDER, images.FOLDER):
        if (saved.home / name).is_dir() and not (saved.home / name).is_symlink():
            with suppress(OSError):  # the original may be running
                shutil.copytree(saved.home / name, folder / name, symlinks=True)
    _clear_folder(saved, folder)


def _clear_folder(saved: LoadedCheckpoint, folder: Path) -> None:
    """Remove or rename what the run did after the checkpoint."""
    retire_checkpoints(folder / FOLDER, after=saved.facts["step"])
    for old in ("stream", "replay"):  # stale
        shutil.rmtree(folder / old, ignore_errors=True)
    (folder / SUMMARY).unlink(missing_ok=True)  # the run is no longer finished
    _set_recordings_aside(folder)
    for journal in (folder / "journal").glob("producer-*.jsonl"):
        if int(journal.stem.removeprefix("producer-")) > saved.position[0]:
            journal.rename(journal.with_suffix(".undone"))  # this generation will be repeated


def _set_recordings_aside(folder: Path) -> None:
    """Rename existing recordings. An archive has one writer, so a resumed run needs new ones."""
    if not (folder / "recording").exists():
        return
    lives = len([*folder.glob("recording-*")]) + 1
    aside = (folder / "recording").rename(folder / f"recording-{lives}")
    for journal in (folder / "journal").glob("recorder-*.jsonl"):
        journal.rename(aside / journal.name)


# ---------------------------------------------------------------- compatibility


def fixed_settings(plan: Plan) -> dict[str, Any]:
    """Return the settings that must not change on resume, as JSON values."""
    config = plan.config
    layout = plan.config.source.layout
    replay = config.replay.model_dump(mode="json", exclude={*FREE})
    replay["micro_batches"] = config.parts
    if not replay["augment"]:
        del replay["augment"]
    sums = {
        "reducer.compression": describe_plugin(plan.compression),
        "reducer.count": config.reducer.count,
    }
    return {
        **(sums if plan.compression is not None else {}),  # reducers hold residuals
        **design_settings(config),
        **({"validation.data": "set"} if config.validation.data else {}),  # its files may move
        **({} if plan.scores_on_own_scale else {OWN_SCALE: False}),
        **({STRIDED: True} if plan.holds_out_strided else {}),
        "seed": config.seed,
        "source.name": config.source.name,
        **({"source.tiles": dict(config.source.tiles)} if config.source.tiles else {}),
        **({"source.layout": layout.to_stored()} if layout else {}),
        "transforms.chain": [
            describe_plugin(stage)
            for stage in plan.chain
            if not isinstance(stage, chains.FieldCheck)
        ],
        "transforms.normaliser": describe_plugin(plan.normaliser),
        "replay": replay,
        "learners.model": describe_plugin(plan.model),
        "learners.optimizer": {"use": describe_plugin(unwrap_optimizer(plan.optimizer))["use"]},
    }


def describe_plugin(plugin: Any) -> Any:
    """Return the specification of a plug-in in the format of `workflow.data.plugins.build`."""
    if plugin is None:
        return None
    if dataclasses.is_dataclass(plugin) and not isinstance(plugin, type):
        try:
            return plugins.spec(plugin)
        except ConfigError:  # a field has no config form; the repr still reveals changes
            return {"use": plugins.path_of(type(plugin)), "repr": repr(plugin)}
    return {"use": plugins.path_of(plugin)}


def as_begun(plan: Plan, facts: Mapping[str, Any]) -> Plan:
    """Return the plan that continues a checkpoint: with its contract and its choices."""
    plan = with_earlier_choices(plan, facts["kept"])
    plan = plan.with_auto_steps(facts.get("auto_steps"))
    return dataclasses.replace(plan, contract=DataContract.from_stored(facts))


def has_unfit_samples(plan: Plan, saved: LoadedCheckpoint) -> bool:
    """Return whether a checkpoint's samples have another number of steps than the plan's."""
    facts = read_metadata(saved.base) if saved.base else saved.facts
    return curriculum.changes_samples(plan.config, facts)


def as_continued(plan: Plan, saved: LoadedCheckpoint) -> LoadedCheckpoint:
    """Return a compatible checkpoint as a plan uses it."""
    if has_unfit_samples(plan, saved):
        facts = curriculum.with_new_patience(saved.facts)
        return dataclasses.replace(saved, facts=facts, unfit_samples=True)
    lacks_frames = _count_lost(stored.pieces_in(saved.rest.arrays.values()), unsaved=True)
    if not (lacks_frames and _can_read_again(plan, saved)):
        return saved
    totals = {name: saved.rest.plain[name] for name in NO_TOTALS}
    start = {**before_any_data(plan.config.source.name).plain, **totals}
    return dataclasses.replace(saved, rest=ResumeState(plain=start), base=None, replaced=saved.rest)


def _can_read_again(plan: Plan, saved: LoadedCheckpoint) -> bool:
    """Return whether the source still begins with the outputs that a checkpoint covers.

    The members of an ensemble that have finished are computed only once.
    """
    source = plan.config.source
    if is_external_live_stream(plan) or saved.position[0] > 1:
        return False
    if source.ensemble is not None:
        return bool(source.ensemble.files)
    if source.contact is None:
        return True
    files = resolve_source(Path(source.contact), source.stream.engine)
    saved_ns = (saved.path / "weights.safetensors").stat().st_mtime_ns
    return is_series(files) or last_written_ns(files, source.stream.engine) <= saved_ns


def check_compatible(plan: Plan, saved: LoadedCheckpoint) -> None:
    """Check that a plan can resume from a checkpoint.

    Raises:
        ConfigError: The step limit has been reached, or fixed settings have changed. The
            message lists every changed key.
    """
    plan = as_begun(plan, saved.facts)
    limit = plan.config.limits.max_steps
    step = saved.facts["step"]
    if limit is not None and step >= limit:
        command = billow_command("run", "--resume", saved.home, f"limits.max_steps={2 * step}")
        raise ConfigError(
            f"limits.max_steps is {limit}, but {saved.path} already has {step} training steps. "
            f"The run has finished. To train on, raise the limit: {command}"
        )
    was = dict(flatten_settings(saved.facts["kept"]))
    now = dict(flatten_settings(json.loads(json.dumps(fixed_settings(plan)))))
    free = {key for key in now if key.startswith("reducer.")} - was.keys()  # may be added
    free |= {"reducer.count"} - now.keys()
    ensemble = plan.config.source.ensemble
    if not (ensemble and ensemble.is_steered and has_unfit_samples(plan, saved)):
        # A steered design would not draw its members again.
        free |= curriculum.free_keys(was | now)
    stages = {f"transforms.chain.{i}": stage for i, stage in enumerate(plan.chain)}
    others = {"transforms.normaliser": plan.normaliser, "learners.model": plan.model}
    for where, plugin in (stages | others | {"reducer.compression": plan.compression}).items():
        for field in _default_fields(plugin, where):
            if not _keys_under(field, was):  # the field is newer than the checkpoint
                free |= _keys_under(field, now)
    free |= former_defaults(was, now)
    missing = "<not set>"
    wrong = [
        f"{key} is {now.get(key, missing)!r}, but the checkpoint has {was.get(key, missing)!r}."
        for key in {**was, **now}
        if not (key in free or key.endswith(".device"))
        and was.get(key, missing) != now.get(key, missing)
    ]
    if wrong:
        raise ConfigError(
            f"{saved.path} does not match the config:\n  " + "\n  ".join(wrong) + "\n"
            "The weights and replay buffers depend on these settings. Restore them, or "
            "start a new run."
        )
    _check_added_learners(plan.config, saved)


def _check_added_learners(config: Config, saved: LoadedCheckpoint) -> None:
    """Refuse new learners that would have no micro-batch. A run keeps the spares that it had."""
    earlier = saved.home / "config.yaml"
    if not config.spare_learners:
        return
    if earlier.exists() and load_config(earlier).learners.count >= config.learners.count:
        return
    most = config.learners.count - config.spare_learners
    raise ConfigError(
        f"learners.count is {config.learners.count}, but the {config.parts} micro-batches of "
        f"{saved.path} give work to only {most} learners, and replay.micro_batches cannot change. "
        f"Use at most {most}, or start a new run from its weights."
    )


def check_continuable(plan: Plan, saved: LoadedCheckpoint) -> None:
    """Like `check_compatible`, but accept a checkpoint that is exactly at the step limit."""
    if saved.facts["step"] == plan.config.limits.max_steps:
        limits = plan.config.limits.model_copy(update={"max_steps": None})
        plan = dataclasses.replace(plan, config=plan.config.model_copy(update={"limits": limits}))
    check_compatible(plan, saved)


def _default_fields(plugin: Any, where: str) -> Iterator[str]:
    """Yield the dotted keys of a plug-in's fields that have their default value."""
    if not dataclasses.is_dataclass(plugin) or isinstance(plugin, type):
        return
    for field in dataclasses.fields(plugin):
        if field.init:
            value = getattr(plugin, field.name)
            factory = field.default_factory
            default = field.default if factory is dataclasses.MISSING else factory()
            if repr(value) == repr(default):
                yield f"{where}.{field.name}"
            yield from _default_fields(value, f"{where}.{field.name}")


def _keys_under(field: str, settings: Mapping[str, Any]) -> set[str]:
    return {key for key in settings if f"{key}.".startswith(f"{field}.")}


def flatten_settings(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) for every leaf of nested dicts and lists."""
    inner = value.items() if isinstance(value, dict) else enumerate(value)
    for name, item in inner:
        here = f"{key}.{name}" if key else str(name)
        if isinstance(item, dict | list) and item:
            yield from flatten_settings(item, here)
        else:
            yield here, item


# ---------------------------------------------------------------- restoring


def first_generation(plan: Plan, saved: LoadedCheckpoint | None, journal: Path) -> int:
    """Return the initial generation: the checkpoint's, or a new one if it cannot be continued."""
    if saved is None or not (is_external_live_stream(plan) or saved.unfit_samples):
        return 1 if saved is None else saved.position[0]
    plain = saved.rest.plain
    streams = decode_json(saved.rest.arrays["ledger/streams"]) if saved.rest.arrays else []
    streams += [stream for stream, *_ in plain["unnumbered"]]
    later = events_reversed(journal, ["stream/reach"], start=plain["journal"])
    reached = [event["value"] for _, event in later]
    return 1 + max([saved.position[0], *map(stream_generation, streams), *reached])


def is_external_live_stream(plan: Plan) -> bool:
    """Return whether the stream continues without the run and cannot be read again."""
    return plan.config.source.contact is not None and plan.config.source.stream.engine == "sst"


def restore_learners(
    data: DataPath, training: ModelTrainer, plan: Plan, saved: LoadedCheckpoint
) -> None:
    """Load the state of the learners and reducers, after `restore_data`."""
    if INCOMPLETE not in saved.facts:
        own = dataclasses.replace(saved, rest=saved.replaced or saved.rest)
        training.reducers.load_state(partial(arrays_with_prefix, own))
    elif is_external_live_stream(plan) or saved.unfit_samples:
        data.feed.statistics.start_from(saved.moments)
    training.learners.go_on(saved.facts["step"], data.driver.executor.keep(saved.state))


def restore_data(data: DataPath, plan: Plan, saved: LoadedCheckpoint, *, generation: int) -> int:
    """Load a checkpoint into the data path of a newly built run.

    Args:
        data: The parts to restore.
        plan: The run's config and plug-ins.
        saved: The checkpoint.
        generation: The result of `first_generation`.

    Returns:
        The number of frames that are missing or damaged.
    """
    arrays = saved.rest.arrays
    if not arrays:
        data.ingest.in_flight.resume(saved.rest.plain["position"], history=0)
        _go_on_with_live_stream(data, plan, saved)
        return 0
    if saved.unfit_samples:
        arrays = {name: a for name, a in arrays.items() if not name.startswith(SAMPLES)}
    loaded = dataclasses.replace(saved.rest, arrays=ShardIO(data.driver.executor).load(arrays))
    saved = dataclasses.replace(saved, rest=loaded)
    plain = saved.rest.plain
    position = saved.rest.plain["position"]
    ledger = arrays_with_prefix(saved, "ledger")
    ahead = restore_ledger(
        data.driver.ledger, ledger, until=saved.includes, accepts_all=saved.includes_all
    )
    for stream, fate, why, boxes in plain["unnumbered"]:
        if stream_generation(stream) < generation:  # the others are read and counted again
            data.driver.ledger.unnumbered[stream, BoxOutcome(fate), why] = boxes
    data.driver.ledger.bytes -= ByteCounts(**position["bytes_ahead"])
    if not saved.unfit_samples:
        _restore_samples(data, plan, saved)
    data.training.load_state(plain["training"])
    data.ingest.in_flight.resume(position, history=chains.history_length(plan.chain))
    data.ingest.in_flight.load_ordered_state(saved.rest.arrays)
    _go_on_with_live_stream(data, plan, saved, ahead)
    if saved.unfit_samples:
        _start_without_samples(data, saved, is_live=is_external_live_stream(plan))
    data.validator.resume_at(data.training.steps)
    return 0 if saved.unfit_samples else _discard_damaged(data, saved, shards=plan.config.parts)


def _go_on_with_live_stream(
    data: DataPath, plan: Plan, saved: LoadedCheckpoint, ahead: Iterable[Key] = ()
) -> None:
    if not is_external_live_stream(plan):
        return
    data.ingest.resume_at(saved.bookmarks)
    order = data.ingest.in_flight.order
    if "" in saved.bookmarks:
        order.count_since(StepRange(str(plan.config.source.contact)).openings())
    else:
        missed_outputs.count_from_journal(data.driver, saved.rest.plain, saved.includes, ahead)
        order.counts_before_join = data.driver.ledger.balance().is_complete


def _restore_samples(data: DataPath, plan: Plan, saved: LoadedCheckpoint) -> None:
    data.validator.load_state(arrays_with_prefix(saved, "held_out"))
    batches = {name: arrays_with_prefix(saved, f"batches/{name}") for name in _batches(saved)}
    data.feed.load_state(
        saved.rest.plain["feed"],
        {name: batch_from_arrays(arrays, plan.normaliser) for name, arrays in batches.items()},
        [arrays_with_prefix(saved, f"replay/{i}") for i in range(plan.config.parts)],
        arrays_with_prefix(saved, "statistics"),
        plan.config.limits.steps_after_end,
    )


def _start_without_samples(data: DataPath, saved: LoadedCheckpoint, *, is_live: bool) -> None:
    log.warning(
        "NextStep's unroll has changed, so replay and the validation set are filled again from %s. "
        "The losses from step %d on are over another number of steps.",
        *("the next outputs" if is_live else "the start of the source", saved.facts["step"]),
    )
    data.validator.load_without_samples(arrays_with_prefix(saved, "held_out"))
    data.feed.statistics.load_state(arrays_with_prefix(saved, "statistics"))
    data.feed.load_without_samples(saved.rest.plain["feed"], data.training.steps)
    data.ingest.in_flight.start_other_windows(rereads=not is_live)


def _discard_damaged(data: DataPath, saved: LoadedCheckpoint, *, shards: int) -> int:
    """Remove the samples whose frames were not loaded, and return the number of damaged frames."""
    pieces = stored.pieces_in(saved.rest.arrays.values())
    damaged = _count_lost(pieces)
    if not (damaged or _count_lost(pieces, unsaved=True)):
        return 0
    where = saved.base or saved.path
    samples = [
        stored.pieces_in(sample.values())
        for part in range(shards)
        for sample in ragged.split(arrays_with_prefix(saved, f"replay/{part}/data"))
    ]
    if unsaved := sum(_count_lost(own, unsaved=True) > 0 for own in samples):
        data.driver.ledger.unsaved += unsaved
        log.warning(
            "%s: replay.checkpoint_budget had no room for %d of the %d samples in replay. The run "
            "continues without them.",
            *(where, unsaved, len(samples)),
        )
    if damaged:
        why = f"{damaged} of {len(pieces)} frames are missing or damaged"
        log.warning("%s: %s. Their samples are lost.", where, why)
        data.driver.journal.write("checkpoint/damaged", value=damaged, why=why)
    if not any(all(piece.source.exists() for piece in own) for own in samples):
        data.feed.postpone_due_steps()
    data.feed.discard_damaged(DAMAGED if damaged else UNSAVED)
    return damaged


def _count_lost(pieces: Iterable[stored.Piece], *, unsaved: bool = False) -> int:
    return sum(piece.source == LostSource(unsaved) for piece in pieces)


def resume_event_fields(saved: LoadedCheckpoint, folder: Path) -> dict[str, Any]:
    """Return the fields that journal readers need to skip events which the run will repeat."""
    position = saved.rest.plain["position"]
    return {
        "value": saved.path.name,
        "step": saved.facts["step"],
        "since": saved.rest.plain["journal"],
        "stream": position["stream"],
        "after": position["after"],
        "ahead": position.get("ahead"),
        "why": _last_ending(folder) if folder.samefile(saved.home) else "",
    }


def _last_ending(folder: Path) -> str:
    """Say how the run had ended, because a resume supersedes the events that tell."""
    if not run_file(folder).exists():
        return ""
    for _, event in events_reversed(run_file(folder), [HEARTBEAT, "run/end"]):
        if event["event"] == HEARTBEAT:
            return "the run had been lost"
        return ": ".join(filter(None, [f"the run had {event.get('value')}", event.get("why")]))
    return ""


def account_for_replaced_file(driver: DriverContext, saved: LoadedCheckpoint) -> None:
    """Enter what `restore_data` left out because it expected the file to be read again."""
    stream = saved.rest.plain["position"]["stream"]
    unnumbered = driver.ledger.unnumbered
    for key in [key for key in unnumbered if key[0] == stream]:  # these were of the new file
        del unnumbered[key]
    for name, fate, why, boxes in saved.rest.plain["unnumbered"]:
        unnumbered[name, BoxOutcome(fate), why] = boxes
    driver.ledger.forget_reader_counts(stream)
    missed_outputs.count_from_journal(driver, saved.rest.plain, saved.includes)


def stream_position(key: Key) -> tuple[int, int]:
    """Return the (restart generation, iteration) of a box."""
    return stream_generation(key.stream), key.iteration


def newest_replay_state(
    executor: Executor,
    folder: Path,
    parts: Sequence[int],
    *,
    is_unfit: Callable[[LoadedCheckpoint], bool] = lambda saved: False,
) -> dict[str, Array]:
    """Return a replay server's state in the newest checkpoint that has all of it, or {} if none."""
    for path in list_checkpoints(folder):
        try:
            saved = read(path)
        except CheckpointError as e:
            log.warning("Skipping a checkpoint: %s", e)
            continue
        if is_unfit(saved):
            break
        state = with_prefixes({part: arrays_with_prefix(saved, f"replay/{part}") for part in parts})
        state = ShardIO(executor).load(state, shard=parts[0])
        pieces = stored.pieces_in(state.values())
        if _count_lost(pieces, unsaved=True):
            continue
        if not _count_lost(pieces):
            return state
        log.warning("Skipping a checkpoint: %s has missing or damaged frames.", path)
    return {}


def arrays_with_prefix(saved: LoadedCheckpoint, name: str) -> dict[str, Array]:
    """Return the checkpoint's arrays under `name/`, with that prefix removed."""
    return under(f"{name}/", saved.rest.arrays)


def _batches(saved: LoadedCheckpoint) -> set[str]:
    names = (name.split("/") for name in saved.rest.arrays if name.startswith("batches/"))
    return {f"{step}/{index}" for _, step, index, *_ in names}


def batch_from_arrays(
    arrays: Mapping[str, Array], normaliser: Normaliser | None = None
) -> Batch | BatchRecipe:
    """Rebuild a batch from the output of `workflow.driver.checkpoints.snapshot.batch_to_arrays`."""
    about = decode_json(arrays["of"])
    keys = tuple(Key(*key) for key in about.pop("rows"))
    data, raw, moments = (under(prefix, arrays) for prefix in ("data/", "raw/", "moments/"))
    if not stored.is_intact(data.values()):  # as a recipe, it is found lost and drawn again
        data, raw = {}, data
    batch = Batch(**about, sample_keys=keys, arrays=stored.fetched(data))
    return BatchRecipe(batch, RawSamples(raw, normaliser, moments)) if raw else batch
