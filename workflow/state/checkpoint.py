"""Checkpoints: all that a run needs to go on, written whole or not at all.

checkpoints/step-000120/
    weights.safetensors     the network's arrays by name
    optimizer.safetensors   the optimizer's
    moments.safetensors     the running normalisation that the weights were trained with
    resume.safetensors      replay, batches prepared ahead, held-out samples, ledger, reducer
    resume.json             counts, and where the stream was; see workflow/driver/resume.py
    checkpoint.json         step, digest, plug-ins, and of each other file its size and CRC-32

Whoever only uses the weights needs neither of the `resume` files.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file

from workflow.errors import CheckpointError
from workflow.types import Array
from workflow.utils.files import save_arrays

log = logging.getLogger(__name__)

T = TypeVar("T")

FACTS, FOLDER = "checkpoint.json", "checkpoints"
FORMAT = 2  # 2 lists the iterations read ahead and counts unnumbered boxes; 1 has no version key
MOMENTS, RESUME = "moments", "resume"
UNDONE = "undone-"  # before the name of one that a run went back from
ASIDE = ".old"  # ending of a checkpoint whose place a newer one of the same step takes
CHUNK = 2**20  # bytes


@dataclass(frozen=True, kw_only=True)
class ResumeState:
    """What a run needs to go on, beside weights, optimizer and moments."""

    arrays: Mapping[str, Array] = field(default_factory=dict)
    plain: Mapping[str, Any] = field(default_factory=dict)  # fit for JSON


def write_checkpoint(
    folder: Path,
    *,
    step: int,
    state: Mapping[str, Array],
    moments: Mapping[str, Array],
    facts: Mapping[str, Any],
    keep: int,
    rest: ResumeState | None = None,
) -> Path:
    """Write a checkpoint under `folder`, where the newest `keep` of them stay.

    Whenever the process is killed, the last whole checkpoint is there. Non-finite weights, and a
    disk that does not take it, are a CheckpointError, and the last good checkpoint stays.
    """
    parts: dict[str, dict[str, Array]] = {"weights": {}, "optimizer": {}, MOMENTS: dict(moments)}
    for name, array in state.items():
        kind, _, inner = name.partition("/")
        parts.setdefault(kind, {})[inner] = array
        if not np.isfinite(array).all():
            raise CheckpointError(
                f"{kind} '{inner}' at step {step}: wanted finite numbers, got some that are not. "
                "The checkpoint is not written; the last good one stays."
            )
    if rest is not None:
        parts[RESUME] = dict(rest.arrays)
    final = folder / f"step-{step:06d}"
    try:
        _write(final, parts, rest, {"format": FORMAT, "step": step, **facts})
        _prune(folder, step=step, keep=keep)
    except (OSError, SafetensorError) as e:
        _clear(folder)  # on a full disk, the summary needs the space
        raise CheckpointError(
            f"{final}: cannot write it: {e}. The last good one stays; free some disk space."
        ) from e
    return final


def _write(
    final: Path,
    parts: Mapping[str, Mapping[str, Array]],
    rest: ResumeState | None,
    facts: Mapping[str, Any],
) -> None:
    torn = final.with_name(f".{final.name}.{os.getpid()}")
    _clear(final.parent)
    torn.mkdir(parents=True)
    for kind, arrays in parts.items():
        ordered = {name: np.asarray(array, order="C") for name, array in arrays.items()}
        save_arrays(ordered, torn / f"{kind}.safetensors")
    if rest is not None:
        (torn / f"{RESUME}.json").write_text(_json(rest.plain))
    files = {file.name: _size_and_sum(file) for file in sorted(torn.iterdir())}
    (torn / FACTS).write_text(json.dumps({**facts, "files": files}, indent=2) + "\n")
    _on_disk(*torn.iterdir(), torn)
    _put(torn, final)
    _on_disk(final.parent)


def read_checkpoint(path: Path) -> tuple[dict[str, Array], dict[str, Array], dict[str, Any]]:
    """State, moments and facts of a checkpoint; CheckpointError when it is torn or not one."""
    facts = _read_metadata(path)
    kinds = [name.partition(".")[0] for name in facts["files"] if name.endswith(".safetensors")]
    loaded = {kind: _arrays(path, kind, facts) for kind in kinds if kind != RESUME}
    moments = loaded.pop(MOMENTS, {})
    state = {f"{kind}/{name}": a for kind, arrays in loaded.items() for name, a in arrays.items()}
    return state, moments, facts


def read_resume_state(path: Path) -> ResumeState:
    """What a run needs to go on from a checkpoint; CheckpointError when it is not all there."""
    facts = _read_metadata(path)
    if f"{RESUME}.json" not in facts["files"]:
        raise _corrupt_error(path, "only weights")
    plain = _checked(path, f"{RESUME}.json", facts)
    return ResumeState(arrays=_arrays(path, RESUME, facts), plain=json.loads(plain.read_text()))


def list_checkpoints(place: Path) -> list[Path]:
    """The checkpoints of a run folder, newest first; of a checkpoint itself, that one."""
    if (place / FACTS).exists():
        return [place]
    found = [p for p in (place / FOLDER).glob("step-*") if p.is_dir()]
    return sorted(found, key=_order, reverse=True)


def read_newest_valid(place: Path, read: Callable[[Path], T]) -> T:
    """What `read` gives of the newest checkpoint that it can read; torn ones are passed over."""
    found = list_checkpoints(place)
    for path in found:
        try:
            return read(path)
        except CheckpointError as e:
            log.warning("passed over: %s", e)
    raise CheckpointError(
        f"{place}: wanted a run folder with a whole checkpoint, got {len(found)} checkpoints, none "
        "of them whole. Give the folder that `billow run` printed; a run writes its first "
        "checkpoint after learners.checkpoint_every training steps."
    )


def encode_json(value: Any) -> Array:
    """A value as JSON, in an array of bytes."""
    return np.frombuffer(_json(value).encode(), dtype=np.uint8)


def decode_json(array: Array) -> Any:
    """The way back."""
    return json.loads(np.asarray(array, dtype=np.uint8).tobytes())


def _json(value: Any) -> str:
    return json.dumps(value, default=lambda number: number.item())  # NumPy's


# ---------------------------------------------------------------- whole or not at all


def _put(torn: Path, final: Path) -> None:
    """Give a whole checkpoint its name; one that has it already goes when the new one is there."""
    aside = final.with_name(final.name + ASIDE)
    if final.exists():
        _remove(aside)
        final.rename(aside)
    torn.rename(final)
    _remove(aside)


def retire_checkpoints(folder: Path, *, after: int) -> None:
    """Checkpoints after a step are of a past that the run goes back from; they go with the next."""
    for path in folder.glob("step-*"):
        if _step(path) > after:
            _remove(folder / f"{UNDONE}{path.name}")
            path.rename(folder / f"{UNDONE}{path.name}")


def _prune(folder: Path, *, step: int, keep: int) -> None:
    """Later steps are of a past that the run went back from; of the others the newest stay."""
    for undone in folder.glob(f"{UNDONE}*"):
        _remove(undone)
    there = sorted(folder.glob("step-*"), key=_order)
    kept = [path for path in there if _step(path) <= step][-keep:]
    for old in there:
        if old not in kept:
            _remove(old)


def _remove(path: Path) -> None:
    """At one stroke for whoever reads: half of a checkpoint never has a checkpoint's name."""
    if path.exists():
        half = path.with_name(f".{path.name}.{os.getpid()}")
        path.rename(half)
        shutil.rmtree(half, ignore_errors=True)


def _clear(folder: Path) -> None:
    """Remove what a killed process had not finished, or not finished removing."""
    for torn in folder.glob(".*step-*"):
        shutil.rmtree(torn, ignore_errors=True)


def _step(path: Path) -> int:
    digits = path.name.removeprefix("step-").removesuffix(ASIDE)
    return int(digits) if digits.isdigit() else -1


def _order(path: Path) -> tuple[int, bool]:
    """Newer ones last."""
    return _step(path), not path.name.endswith(ASIDE)


def _on_disk(*paths: Path) -> None:
    """Not only in the system's memory: a machine that loses power has the checkpoint, too."""
    for path in paths:
        handle = os.open(path, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


# ---------------------------------------------------------------- reading


def _read_metadata(path: Path) -> dict[str, Any]:
    try:
        facts = json.loads((path / FACTS).read_text())
    except (OSError, ValueError) as e:
        raise _corrupt_error(path, str(e)) from e
    if not isinstance(facts, dict) or not isinstance(facts.get("files"), dict):
        raise _corrupt_error(path, f"a {FACTS} that does not say which files there are")
    if facts.get("format", 1) not in range(1, FORMAT + 1):
        raise CheckpointError(f"{path} has format {facts['format']!r}, which needs a newer Billow.")
    return facts


def _arrays(path: Path, kind: str, facts: Mapping[str, Any]) -> dict[str, Array]:
    file = _checked(path, f"{kind}.safetensors", facts)
    try:
        return load_file(file)
    except (OSError, SafetensorError) as e:
        raise _corrupt_error(path, f"{file.name}: {e}") from e


def _checked(path: Path, name: str, facts: Mapping[str, Any]) -> Path:
    """A file of a checkpoint, if it is as it was written."""
    wanted = facts["files"].get(name)
    try:
        got = _size_and_sum(path / name)
    except OSError as e:
        raise _corrupt_error(path, str(e)) from e
    if got != wanted:
        raise _corrupt_error(path, f"{name} with (bytes, CRC-32) {got}, not {wanted}")
    return path / name


def _size_and_sum(file: Path) -> list[int]:
    size = crc = 0
    with file.open("rb") as data:
        for chunk in _chunks(data):
            size, crc = size + len(chunk), zlib.crc32(chunk, crc)
    return [size, crc]


def _chunks(data: Any) -> Iterator[bytes]:
    return iter(lambda: data.read(CHUNK), b"")


def _corrupt_error(path: Path, got: str) -> CheckpointError:
    return CheckpointError(
        f"{path}: wanted a whole checkpoint, got {got}. Use an older step folder beside it."
    )
