"""Write checkpoints atomically, and verify them when reading.

    checkpoints/step-000120/
        weights.safetensors     the network's arrays by name
        optimizer.safetensors   the optimizer state
        average.safetensors     with learners.ema, the averaged parameters
        moments.safetensors     the normalisation statistics that the weights were trained with
        resume.safetensors      replay, prefetched batches, held-out samples, ledger, reducer
        replay-N.safetensors    those of its arrays that the node of replay shard N wrote
        resume.json             counters and stream position; see the driver's `resume`
        frames.json, frames/    those of its arrays that are stored frames; see `frame_files`
        checkpoint.json         step, digest, plug-ins, the size and CRC-32 of each other file
                                outside frames/, and a CRC-32 of its own content

Inference needs neither the `resume` files nor the frames. A checkpoint without resume.json is
incomplete: it has the weights, and a resume takes the rest from `resume_base`.

A checkpoint is *good* if its validation has found it neither diverged nor worsened. A run folder
stands for its newest checkpoint or, if that has diverged, for its last good one.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file

from workflow.data.arrays.stored import Source, is_stored
from workflow.data.types import Array
from workflow.errors import CheckpointError
from workflow.migrations.frames import current_index, without_frames
from workflow.migrations.metadata import current_metadata
from workflow.migrations.resume_state import upgrade_resume_state
from workflow.migrations.validation_samples import current_samples
from workflow.state import frame_files, frame_writer
from workflow.state.frame_files import size_and_sum as _size_and_sum
from workflow.system.files import replacing, save_arrays

log = logging.getLogger(__name__)


FACTS, FOLDER = "checkpoint.json", "checkpoints"
# Earlier formats are in `workflow.migrations` and docs/development/formats.md.
FORMAT = 16
CHECKSUM, DIVERGED, BEST = "checksum", "diverged", "best"  # keys of checkpoint.json
WORSENED = "worsened"  # key of checkpoint.json: its loss is well above the initial one
INCOMPLETE = "incomplete"  # key of checkpoint.json: why there is no state to resume from
CHECKED = "frames_checked"  # key of checkpoint.json; see `frame_writer.EarlierFrames`
AVERAGE = "average/"  # starts the keys of averaged parameters in a learner's state
MOMENTS, RESUME, REPLAY = "moments", "resume", "replay"
UNDONE = "undone-"  # prefix of a checkpoint that was rolled back
DAMAGED = "damaged-"  # prefix of one that a resume could not read, whose weights may be sound
ASIDE = ".old"  # suffix of a checkpoint being replaced by another of the same step
REGULAR_BEST = "regular_best"  # `BEST` before the extra comparison of a run that was stopped
FIRST = ".weights-"  # prefix of a folder that `write_weights` has not finished
_VERIFIED: ContextVar[Path | None] = ContextVar("verified", default=None)  # by `read_newest_valid`


class OnlyWeightsSaved(CheckpointError):
    """A checkpoint was written with its weights, but without the state to resume from."""


@dataclass(frozen=True, kw_only=True)
class NodeReplay:
    """The state of a replay server, of about `size_bytes`, for the node of `shard` to write."""

    shard: int
    state: Source
    size_bytes: int


@dataclass(frozen=True, kw_only=True)
class ResumeState:
    """The state needed to resume a run, besides weights, optimizer and moments."""

    arrays: Mapping[str, Array] = field(default_factory=dict)
    plain: Mapping[str, Any] = field(default_factory=dict)  # JSON-compatible
    on_nodes: Sequence[NodeReplay] = ()  # once written, they are read as part of `arrays`
    choose: frame_writer.Choice | None = None  # of the stored frames; by default all are saved


def write_checkpoint(
    folder: Path,
    *,
    step: int,
    state: Mapping[str, Array],
    moments: Mapping[str, Array],
    facts: Mapping[str, Any],
    keep: int,
    rest: ResumeState | Callable[[], ResumeState] | None = None,
    run_tasks: frame_writer.RunTasks = frame_writer.run_here,
) -> Path:
    """Write a checkpoint and return its path. The previous one survives any failure or kill.

    Args:
        folder: The run's checkpoints folder.
        step: The training step.
        state: A learner's state ("weights/..." and "optimizer/...").
        moments: Normalisation statistics.
        facts: Metadata for checkpoint.json.
        keep: Number of recent checkpoints to retain. The last good one and the best are as well.
        rest: The state needed for resuming, if any, or a function that collects it once the weights
            are on disk. If `facts` has INCOMPLETE, only its arrays are written.
        run_tasks: Runs each replay shard's work on the stored frames and the `on_nodes` of `rest`.

    Raises:
        OnlyWeightsSaved: `rest` could not be collected or written.
        CheckpointError: A weight is not finite, or writing failed.
    """
    final, failure = folder / f"step-{step:06d}", None
    # The name is never used again, as a node that was given up may still write there.
    torn = final.with_name(f".{final.name}.{os.urandom(4).hex()}")
    facts = _with_context(facts, folder, step)
    _check_finite(state, step)
    try:
        advances = not _is_complete(final)
        _clear(folder)
        files = _write_weights(torn, state, moments, _same_weights(final, facts))
        try:
            if rest is not None:
                more, checked = _write_rest(torn, rest, run_tasks, INCOMPLETE not in facts)
                _seal(torn, {**facts, CHECKED: checked}, files | more)
            else:
                _seal(torn, facts, files)
        except Exception as e:
            if not state or not advances:
                raise
            failure = e
            _remove_all_but(torn, files)
            _seal(torn, {INCOMPLETE: str(e) or repr(e), **facts}, files)
        _put(torn, final)
        for undone in folder.glob(f"{UNDONE}*") if advances else ():
            _discard(undone)
        _prune(folder, step=step, keep=keep, is_good=_has_good_verdict(facts))
    except (OSError, SafetensorError) as e:
        raise _write_error(final, e) from e
    finally:
        shutil.rmtree(torn, ignore_errors=True)  # on a full disk, the summary needs the space
    if failure is not None:
        advice = " Free some disk space." if isinstance(failure, OSError | SafetensorError) else ""
        raise OnlyWeightsSaved(
            f"{final} has the weights, but the replay buffers and the stream position could not "
            f"be saved: {str(failure).rstrip('.') or repr(failure)}.{advice}"
        ) from failure
    return final


def write_weights(
    folder: Path,
    *,
    step: int,
    state: Mapping[str, Array],
    moments: Mapping[str, Array],
    facts: Mapping[str, Any],
) -> Path:
    """Write an incomplete checkpoint of a step that has none, and delete no other.

    Another thread may be writing an earlier step. A later `write_checkpoint` of the same weights
    links to these files. For the arguments and errors, see there.
    """
    final, torn = folder / f"step-{step:06d}", folder / f"{FIRST}{os.getpid()}"
    _check_finite(state, step)
    try:
        for old in folder.glob(f"{FIRST}*"):
            shutil.rmtree(old, ignore_errors=True)
        files = _write_weights(torn, state, moments, None)
        why = "the run ended before the rest was saved"
        _seal(torn, {INCOMPLETE: why, **_with_context(facts, folder, step)}, files)
        _put(torn, final)
    except (OSError, SafetensorError) as e:
        raise _write_error(final, e) from e
    finally:
        shutil.rmtree(torn, ignore_errors=True)
    return final


def _with_context(facts: Mapping[str, Any], folder: Path, step: int) -> dict[str, Any]:
    """Add the format and the step. Weights that the model raised on inherit a divergence."""
    inherits = DIVERGED not in facts and _newest_has_diverged(_written(folder)[::-1])
    inherited = {DIVERGED: True} if inherits else {}
    return {"format": FORMAT, "step": step, **facts, **inherited}


def _check_finite(state: Mapping[str, Array], step: int) -> None:
    """Refuse weights that are not finite. The optimizer's state must not cost good weights."""
    spoilt = [name.partition("/") for name, array in state.items() if not np.isfinite(array).all()]
    for kind, _, inner in spoilt:
        if kind != "optimizer":
            raise CheckpointError(
                f"{kind} '{inner}' at step {step} contains NaN or infinite values. "
                "The checkpoint was not written; the last valid one is kept."
            )
    if spoilt:
        log.warning(
            "The optimizer's '%s' is not finite, so the weights that it belongs to may no longer "
            "learn. A very large gradient can cause this; set learners.optimizer.clip_norm.",
            spoilt[0][2],
        )


def _write_error(final: Path, error: Exception) -> CheckpointError:
    return CheckpointError(
        f"{final}: cannot write the checkpoint: {error}. The last valid one is kept. "
        "Free some disk space."
    )


def _same_weights(path: Path, facts: Mapping[str, Any]) -> Path | None:
    """Return `path` if it is an intact, incomplete checkpoint of the weights that `facts` name."""
    with suppress(CheckpointError, KeyError):
        there = read_metadata(path)
        if INCOMPLETE in there and there["weights_digest"] == facts["weights_digest"]:
            verify_checkpoint(path, frames=False)
            return path
    return None


def _write_weights(
    torn: Path, state: Mapping[str, Array], moments: Mapping[str, Array], same: Path | None
) -> frame_files.Files:
    """Create a folder with the files that inference needs, linking to those of `same`."""
    parts: dict[str, dict[str, Array]] = {"weights": {}, "optimizer": {}, MOMENTS: dict(moments)}
    for name, array in state.items():
        kind, _, inner = name.partition("/")
        parts.setdefault(kind, {})[inner] = array
    torn.mkdir(parents=True)
    for kind, arrays in parts.items():
        file = torn / f"{kind}.safetensors"
        if same is not None and kind != MOMENTS:
            with suppress(OSError):  # such as a file system without hard links
                os.link(same / file.name, file)
                continue
        _save(arrays, file)
    _on_disk(*torn.iterdir())
    return {file.name: _size_and_sum(file) for file in sorted(torn.iterdir())}


def _write_rest(
    torn: Path,
    rest: ResumeState | Callable[[], ResumeState],
    run_tasks: frame_writer.RunTasks,
    resumable: bool,
) -> tuple[frame_files.Files, str]:
    """Add the resume state to a folder. Return the new files, and the value of CHECKED."""
    rest = rest() if callable(rest) else rest
    before = {*torn.iterdir()}
    large = {name: a for name, a in rest.arrays.items() if is_stored(a)}
    _save({n: a for n, a in rest.arrays.items() if n not in large}, torn / f"{RESUME}.safetensors")
    if resumable:
        (torn / f"{RESUME}.json").write_text(_json(rest.plain))
    checked = ""
    if large:
        earlier = _newest_frames(torn.parent)
        locations, checked = frame_writer.write_frames(torn, large, earlier, run_tasks, rest.choose)
        (torn / frame_files.INDEX).write_text(_json(frame_files.make_index(large, locations)))
    new = sorted({*torn.iterdir()} - before)
    _on_disk(*new)
    files = {file.name: _size_and_sum(file) for file in new if file.is_file()}
    tasks = [
        frame_writer.ShardTask(
            shard=part.shard,
            work=partial(_write_replay, torn.absolute(), part),
            size_bytes=part.size_bytes,
        )
        for part in rest.on_nodes
    ]
    for written in run_tasks(tasks) if tasks else ():
        files |= written
    return files, checked


def _write_replay(torn: Path, part: NodeReplay) -> frame_files.Files:
    """Write the file of one replay server, and return its entry for checkpoint.json."""
    torn.stat()  # a node that cannot see the folder must leave the work to the driver
    (state,) = part.state.fetch([part.state])
    file = torn / f"{REPLAY}-{part.shard}.safetensors"
    _save({f"{REPLAY}/{name}": array for name, array in state.items()}, file)
    _on_disk(file)
    return {file.name: _size_and_sum(file)}


def _save(arrays: Mapping[str, Array], file: Path) -> None:
    save_arrays({name: np.asarray(array, order="C") for name, array in arrays.items()}, file)


def _seal(torn: Path, facts: Mapping[str, Any], files: frame_files.Files) -> None:
    """Write checkpoint.json."""
    (torn / FACTS).write_text(_sealed({**facts, "files": files}))
    _on_disk(torn / FACTS, torn)


def _sealed(facts: Mapping[str, Any]) -> str:
    facts = json.loads(_json(facts))  # as a reader will see them
    return json.dumps({**facts, CHECKSUM: _checksum(facts)}, indent=2) + "\n"


def _remove_all_but(torn: Path, files: frame_files.Files) -> None:
    shutil.rmtree(torn / frame_files.FOLDER, ignore_errors=True)
    for file in [*torn.iterdir()]:
        if file.name not in files:
            file.unlink()


def _newest_frames(folder: Path) -> frame_writer.EarlierFrames | None:
    """Return the newest complete checkpoint in a checkpoints folder, as a source of links."""
    for path in filter(_is_complete, reversed(_written(folder))):
        with suppress(CheckpointError, OSError):
            facts, written_ns = read_metadata(path), (path / FACTS).stat().st_mtime_ns
            locations, checked = frame_locations(path, facts), facts.get(CHECKED, "")
            return frame_writer.EarlierFrames(
                path=path, locations=locations, written_ns=written_ns, checked=checked
            )
    return None


def _is_complete(path: Path) -> bool:
    return (path / f"{RESUME}.json").exists()


def _written(folder: Path) -> list[Path]:
    """List a checkpoints folder, oldest first, without copies such as "step-000100-paper"."""
    return sorted((path for path in folder.glob("step-*") if _step(path) >= 0), key=_order)


def read_checkpoint(path: Path) -> tuple[dict[str, Array], dict[str, Array], dict[str, Any]]:
    """Return a checkpoint's (state, moments, metadata); raise CheckpointError if invalid."""
    facts = read_metadata(path)
    kinds = [kind for kind in _kinds(facts) if not _is_for_resuming(kind)]
    loaded = {kind: _arrays(path, kind, facts) for kind in kinds}
    moments = loaded.pop(MOMENTS, {})
    state = {f"{kind}/{name}": a for kind, arrays in loaded.items() for name, a in arrays.items()}
    return state, moments, facts


def read_resume_state(path: Path) -> ResumeState:
    """Read the state needed to resume; raise CheckpointError if it is missing or corrupt.

    Stored frames are read and verified when their values are used.
    """
    facts = read_metadata(path)
    if f"{RESUME}.json" not in facts["files"]:
        raise _corrupt_error(path, "it has only weights and no state to resume from")
    plain = json.loads(_checked(path, f"{RESUME}.json", facts).read_text())
    arrays = _resume_arrays(path, facts)
    read_moments = partial(_arrays, path, MOMENTS, facts)
    upgrade_resume_state(facts.get("format", 1), arrays, plain, read_moments)
    return ResumeState(arrays=arrays, plain=plain)


def _resume_arrays(path: Path, facts: Mapping[str, Any]) -> dict[str, Array]:
    frames = _from_index(path, facts, partial(frame_files.read_frames, path))
    arrays: dict[str, Array] = {}
    for kind in dict.fromkeys([RESUME, *filter(_is_for_resuming, _kinds(facts))]):
        arrays |= _arrays(path, kind, facts)
    return current_samples(facts.get("format", 1), arrays | frames)


def _kinds(facts: Mapping[str, Any]) -> list[str]:
    """Return the names of a checkpoint's files of arrays, without their suffix."""
    return [name.partition(".")[0] for name in facts["files"] if name.endswith(".safetensors")]


def _is_for_resuming(kind: str) -> bool:
    return kind == RESUME or kind.startswith(f"{REPLAY}-")


def frame_locations(path: Path, facts: Mapping[str, Any]) -> dict[str, frame_files.Location]:
    """Return where a checkpoint with these metadata has its stored frames, by piece ID."""
    return _from_index(path, facts, frame_files.read_locations)


def _from_index[T](
    path: Path, facts: Mapping[str, Any], read: Callable[[Any], dict[str, T]]
) -> dict[str, T]:
    """Apply `read` to the index of frames, or return {} if there is no index."""
    if frame_files.INDEX not in facts["files"]:
        return {}
    index = _checked(path, frame_files.INDEX, facts)
    try:
        return read(current_index(json.loads(index.read_text()), facts["files"]))
    except (KeyError, TypeError, ValueError) as e:
        raise _corrupt_error(path, f"{frame_files.INDEX}: {e!r}") from e


def resume_base(path: Path) -> Path | None:
    """Return the newest complete checkpoint before an incomplete one, if an intact one is left."""
    step = _stored_metadata(path)["step"]
    for other in filter(_is_complete, reversed(_written(path.parent))):
        with suppress(CheckpointError):
            if _step(other) < step:
                verify_checkpoint(other, frames=False)
                return other
    return None


def read_samples(path: Path) -> dict[str, Array]:
    """Return the resume arrays of a checkpoint or, if it has none, those of its `resume_base`."""
    facts = _stored_metadata(path)
    if f"{RESUME}.safetensors" in facts["files"]:
        return _resume_arrays(path, facts)
    base = resume_base(path)
    return {} if base is None else read_samples(base)


def read_time_windows(path: Path) -> Mapping[str, Any]:
    """Return the "about" of a checkpoint's time windows, or {} if only its weights are intact."""
    with suppress(CheckpointError, KeyError):
        return dict(decode_json(read_samples(path)["windows/about"]))
    return {}


def list_checkpoints(place: Path) -> list[Path]:
    """List a run folder's checkpoints, newest first, or just `place` if it is a checkpoint."""
    if (place / FACTS).exists():
        return [place]
    found = [p for p in (place / FOLDER).glob("step-*") if p.is_dir()]
    return sorted(found, key=_order, reverse=True)


def checkpoint_path(run: Path, step: int) -> Path:
    """Return where a run folder has, or had, the checkpoint of a step."""
    return run / FOLDER / f"step-{step:06d}"


def best_or_all(place: Path) -> Path:
    """Return a run folder's best checkpoint if it keeps one that is usable, or else `place`."""
    for path in list_checkpoints(place):
        if path != place and (step := best_step(path)) is not None:
            best = checkpoint_path(place, step)
            if best in usable_checkpoints(place) and _is_intact(best):
                return best
        with suppress(CheckpointError):
            read_metadata(path)
            break
    return place


def best_step(path: Path) -> int | None:
    """Return the step that was the best when a checkpoint was written, if it records one."""
    with suppress(CheckpointError, KeyError):
        return int(read_metadata(path)[BEST]["step"])
    return None


def best_steps(path: Path) -> set[int]:
    """Return the steps that were the best for a checkpoint, or would be if it were resumed."""
    with suppress(CheckpointError, KeyError):
        facts = read_metadata(path)
        return {int(facts[key]["step"]) for key in (BEST, REGULAR_BEST) if facts.get(key)}
    return set()


def inference_weights(state: Mapping[str, Array]) -> dict[str, Array]:
    """Return a learner's "weights/...", with the averaged parameters if it has any."""
    weights = {name: array for name, array in state.items() if name.startswith("weights/")}
    averages = (name for name in state if name.startswith(AVERAGE))
    for name, key in ((name, f"weights/{name.removeprefix(AVERAGE)}") for name in averages):
        weights[key] = state[name].astype(weights[key].dtype, copy=False)
    return weights


def read_newest_valid[T](place: Path, read: Callable[[Path], T]) -> T:
    """Return `read(path)` for the newest intact checkpoint that raises no CheckpointError.

    If none is intact, one is accepted whose damage is in files that `read` does not need.
    Frames are not checked, because every reader can do without some. A diverged checkpoint is read
    only if `place` names it.
    """
    found, damaged = usable_checkpoints(place), []
    if ends_diverged(place):
        _report_divergence(place, found)
    for path in found:
        try:
            if len(found) > 1:
                damaged.append(path)
                verify_checkpoint(path, frames=False)
                damaged.pop()
            context = copy_context()
            context.run(_VERIFIED.set, path if len(found) > 1 else None)
            return context.run(read, path)
        except CheckpointError as e:
            log.warning("Skipping a checkpoint: %s", e)
    for path in damaged:
        with suppress(CheckpointError):
            result = read(path)
            log.warning("No checkpoint is complete. Using the intact files of %s.", path)
            return result
    raise CheckpointError(
        f"{place} has no usable checkpoint ({len(found)} checked). Use the run folder that "
        "`billow run` printed. A run writes its first checkpoint after "
        "learners.checkpoint_every training steps."
    )


def _report_divergence(place: Path, usable: Sequence[Path]) -> None:
    if not usable:
        raise CheckpointError(
            f"The run in {place} has diverged, and has no good checkpoint. Train it again with a "
            "lower learners.optimizer.lr. To examine the diverged weights, name their checkpoint: "
            f"{list_checkpoints(place)[0]}"
        )
    if place in usable:
        log.warning("The weights of %s have diverged.", place)
    else:
        log.warning("The run has diverged. Using its last good checkpoint, %s.", usable[0])


def verify_checkpoint(path: Path, *, frames: bool = True) -> None:
    """Raise CheckpointError if a file of a checkpoint, or with `frames` a frame, is damaged."""
    facts = _stored_metadata(path)
    for name in without_frames(facts["files"]):
        _checked(path, name, facts)
    for location in sorted(frame_locations(path, facts).values()) if frames else ():
        if not frame_files.is_intact(path, location):
            name = frame_files.file_of(location.file_id)
            raise _corrupt_error(path, f"a frame in {name} is missing or damaged")


def _is_intact(path: Path) -> bool:
    try:
        verify_checkpoint(path, frames=False)
    except CheckpointError:
        return False
    return True


def encode_json(value: Any) -> Array:
    """Encode a value as JSON in a uint8 array."""
    return np.frombuffer(_json(value).encode(), dtype=np.uint8)


def decode_json(array: Array) -> Any:
    """Decode an array created by `encode_json`."""
    return json.loads(np.asarray(array, dtype=np.uint8).tobytes())


def _json(value: Any) -> str:
    return json.dumps(value, default=lambda number: number.item())  # NumPy scalars


# ---------------------------------------------------------------- divergence


def usable_checkpoints(place: Path) -> list[Path]:
    """List those that a run folder may stand for, newest first, or `place` if it is one."""
    found = list_checkpoints(place)
    if place in found:
        return found
    if _newest_has_diverged(found):
        return [path for path in found if _has_good_verdict(_facts_if_readable(path))]
    return [path for path in found if not _facts_if_readable(path).get(DIVERGED)]


def ends_diverged(place: Path) -> bool:
    """Return whether a checkpoint, or the newest of a run folder, is marked as diverged."""
    return _newest_has_diverged(list_checkpoints(place))


def last_good_checkpoint(run: Path) -> Path | None:
    """Return a run's newest checkpoint that is good and intact."""
    return next(filter(_is_good, list_checkpoints(run)), None)


def later_result(run: Path, *, after: int) -> Path | None:
    """Return the newest usable and intact checkpoint that `retire_checkpoints` would retire."""
    later = (path for path in usable_checkpoints(run) if _step(path) > after)
    return next(filter(_is_intact, later), None)


def revise_verdict(run: Path, step: int, verdict: Mapping[str, Any]) -> None:
    """Tell a run's newest checkpoint whether the final weights, of `step`, have diverged.

    If those were not saved, an earlier one takes the mark of divergence unless it is good.
    """
    for path in _written(run / FOLDER)[-1:]:
        facts = _facts_if_readable(path)
        if not facts or bool(facts.get(DIVERGED)) == verdict[DIVERGED]:
            return
        if facts["step"] < step and (_has_good_verdict(facts) or not verdict[DIVERGED]):
            return
        try:
            with replacing(path / FACTS) as new:
                new.write_text(_sealed({**facts, **verdict}))
        except OSError as e:
            log.error("%s: cannot record whether its weights have diverged: %s", path, e)


def _newest_has_diverged(newest_first: Sequence[Path]) -> bool:
    readable = filter(None, map(_facts_if_readable, newest_first))
    return any(facts.get(DIVERGED) for facts in islice(readable, 1))


def _has_good_verdict(facts: Mapping[str, Any]) -> bool:
    return facts.get(DIVERGED) is False and not facts.get(WORSENED)


def _is_good(path: Path) -> bool:
    return _has_good_verdict(_facts_if_readable(path)) and _is_intact(path)


def _facts_if_readable(path: Path) -> dict[str, Any]:
    with suppress(CheckpointError):
        return _stored_metadata(path)
    return {}


# ---------------------------------------------------------------- atomic file operations


def _put(torn: Path, final: Path) -> None:
    """Rename a finished checkpoint into place, and only then delete the one it replaces."""
    aside = final.with_name(final.name + ASIDE)
    if final.exists():
        _remove(aside)
        final.rename(aside)
    torn.rename(final)
    _remove(aside)
    _on_disk(final.parent)


def retire_checkpoints(folder: Path, *, after: int) -> None:
    """Mark the checkpoints after a step as rolled back. Writing a new step deletes them."""
    for path in folder.glob("step-*"):
        if _step(path) > after:
            _remove(folder / f"{UNDONE}{path.name}")
            path.rename(folder / f"{UNDONE}{path.name}")


def _discard(undone: Path) -> None:
    """Delete a checkpoint that was rolled back, or set it aside if that was for its damage."""
    if _facts_if_readable(undone).get(DIVERGED) or _is_intact(undone):
        _remove(undone)
        return
    name = DAMAGED + undone.name.removeprefix(UNDONE)
    _remove(undone.with_name(name))
    undone.rename(undone.with_name(name))


def _prune(folder: Path, *, step: int, keep: int, is_good: bool) -> None:
    """Keep the newest `keep` checkpoints up to `step`, the best, and the last good one.

    Incomplete checkpoints do not count, and only the newest checkpoint may be one.
    """
    there = _written(folder)
    earlier = [path for path in there if _step(path) <= step]
    incomplete = {path for path in there if _lacks_rest(path)}
    kept = [path for path in earlier if path not in incomplete][-keep:] + earlier[-1:]
    kept += incomplete.difference(earlier)  # a run that is ending has saved its weights meanwhile
    if not is_good:
        kept += islice(filter(_is_good, reversed(earlier)), 1)
    best = {step for path in kept for step in best_steps(path)}
    kept += [path for path in earlier if _step(path) in best]
    for old in there:
        if old not in kept:
            _remove(old)


def _lacks_rest(path: Path) -> bool:
    with suppress(CheckpointError):
        return not _is_complete(path) and INCOMPLETE in read_metadata(path)
    return False


def _remove(path: Path) -> None:
    """Rename a checkpoint before deleting it, so that readers never see a partial one."""
    if path.exists():
        half = path.with_name(f".{path.name}.{os.getpid()}")
        path.rename(half)
        shutil.rmtree(half, ignore_errors=True)


def _clear(folder: Path) -> None:
    """Remove the leftovers of interrupted writes and deletions."""
    for torn in folder.glob(".*step-*"):
        shutil.rmtree(torn, ignore_errors=True)


def _step(path: Path) -> int:
    digits = path.name.removeprefix("step-").removesuffix(ASIDE)
    return int(digits) if digits.isdigit() else -1


def _order(path: Path) -> tuple[int, bool]:
    """Return a sort key that puts newer checkpoints last."""
    return _step(path), not path.name.endswith(ASIDE)


def _on_disk(*paths: Path) -> None:
    """Flush paths to disk, so that they survive a power failure."""
    for path in paths:
        handle = os.open(path, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


# ---------------------------------------------------------------- reading


def read_metadata(path: Path) -> dict[str, Any]:
    """Return checkpoint.json in the present format; raise CheckpointError if it is damaged."""
    return current_metadata(_stored_metadata(path), partial(read_time_windows, path))


def _stored_metadata(path: Path) -> dict[str, Any]:
    try:
        facts = json.loads((path / FACTS).read_text())
    except (OSError, ValueError, RecursionError) as e:
        raise _corrupt_error(path, f"{FACTS}: {e}") from e
    if not isinstance(facts, dict) or not isinstance(facts.get("files"), dict):
        raise _corrupt_error(path, f"{FACTS} has no file list")
    if facts.get("format", 1) not in range(1, FORMAT + 1):
        raise CheckpointError(f"{path} has format {facts['format']!r}, which needs a newer Billow.")
    if CHECKSUM in facts or facts.get("format", 1) >= 4:
        if facts.pop(CHECKSUM, None) != _checksum(facts):
            raise _corrupt_error(path, f"{FACTS} does not match its checksum")
    elif not _is_plausible(path, facts):
        raise _corrupt_error(path, f"{FACTS} lacks an entry, or belongs to another step")
    return facts


def _checksum(facts: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(facts, sort_keys=True).encode())


def _is_plausible(path: Path, facts: Mapping[str, Any]) -> bool:
    """Check the metadata of a format without a checksum, as far as that is possible."""
    files = {f"{kind}.safetensors" for kind in ("weights", "optimizer", MOMENTS)}
    types: dict[str, type] = {"step": int}
    if f"{RESUME}.json" in facts["files"] or (path / f"{RESUME}.json").exists():
        files |= {f"{RESUME}.json", f"{RESUME}.safetensors"}
        types |= {"seed": int, "weights_digest": str, "kept": dict}
    return (
        files <= facts["files"].keys()
        and all(isinstance(facts.get(key), kind) for key, kind in types.items())
        and _step(path) in (-1, facts["step"])
    )


def _arrays(path: Path, kind: str, facts: Mapping[str, Any]) -> dict[str, Array]:
    file = _checked(path, f"{kind}.safetensors", facts)
    try:
        return load_file(file)
    except (OSError, SafetensorError) as e:
        raise _corrupt_error(path, f"{file.name}: {e}") from e


def _checked(path: Path, name: str, facts: Mapping[str, Any]) -> Path:
    """Verify the size and CRC-32 of a checkpoint file and return its path."""
    wanted = facts["files"].get(name)
    if wanted is not None and _VERIFIED.get() == path:
        return path / name
    try:
        got = _size_and_sum(path / name)
    except OSError as e:
        raise _corrupt_error(path, str(e)) from e
    if got != wanted:
        raise _corrupt_error(path, f"{name} has size and CRC-32 {got} instead of {wanted}")
    return path / name


def _corrupt_error(path: Path, got: str) -> CheckpointError:
    return CheckpointError(
        f"{path} is incomplete or corrupt: {got}. Use an older checkpoint of this run."
    )
