"""Replay: a now-buffer of the newest samples and a reservoir of earlier ones.

A sample enters the now-buffer (first in, first out). What it pushes out is offered to the
reservoir, where two choices say whether it gets in and who makes room, and a third who is drawn
into batches: learners/replay_policies.py. By default the reservoir is a uniform random subset of
everything ever offered, and drawn from evenly.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from learners.protocols import (
    SAMPLE,
    AdmissionPolicy,
    EvictionPolicy,
    ReservoirView,
    SamplingPolicy,
)
from learners.replay_policies import Uniform
from learners.store import SampleStore
from workflow.errors import CheckpointError, ConfigError, DataError
from workflow.protocols import Normaliser
from workflow.types import Array, Batch, Key, Sample

KEEP, LATENT = 1, 2  # spawn keys of the draws that are not those of a batch's rows
COLUMNS = SAMPLE.names or ()
AGES = 64  # bins at most, in which samples are counted by their time in the simulation
CREDIT = 0.5  # share of a batch's unexpected loss that is put down to its rows

Told = tuple[Sequence[Key], float]  # rows of a batch, and its loss


class Shard:
    """Node of the run graph that serves one part of every batch; see workflow.protocols."""

    def __init__(
        self,
        *,
        part: int,
        seed: int,
        now: int,
        reservoir: int,
        rows: int,
        normaliser: Normaliser | None,
        arrays: tuple[str, ...],
        replayed: float = 0.5,
        keep: AdmissionPolicy = Uniform(),  # noqa: B008
        draw: SamplingPolicy = Uniform(),  # noqa: B008
        evict: EvictionPolicy = Uniform(),  # noqa: B008
        memory_bytes: int | None = None,
        folder: Path | None = None,
        digests: bool = False,
    ) -> None:
        if now < 1 or reservoir < 0 or rows < 1 or not 0 <= replayed <= 1 or not arrays:
            raise ConfigError(
                "replay: wanted now >= 1, reservoir >= 0, rows >= 1, replayed from 0 to 1 and "
                f"arrays to keep, got now {now}, reservoir {reservoir}, rows {rows}, replayed "
                f"{replayed}, arrays {list(arrays)}."
            )
        if memory_bytes is not None and folder is None:
            raise ConfigError("replay: wanted a folder for what is beyond memory_bytes, got none.")
        self._part, self._seed, self._rows = part, seed, rows
        self._digests = digests  # for votes: what was dealt is said by who made it
        self._normaliser, self._names = normaliser, arrays
        self._now_size, self._reservoir_size = now, reservoir
        self._replayed = int(rows * replayed + 1e-9)  # rows of a batch
        self._keep, self._draw, self._evict = keep, draw, evict
        self._memory_bytes, self._folder = memory_bytes, folder
        self._store: SampleStore | None = None  # made with the first sample
        self._clear()

    def _clear(self) -> None:
        slots = self._now_size + self._reservoir_size
        self._keys: list[Key | None] = [None] * slots
        self._slots: dict[Key, int] = {}
        self._about = np.zeros(slots, dtype=SAMPLE)
        self._now: deque[int] = deque()  # slots, oldest first
        self._reservoir = np.zeros(self._reservoir_size, dtype=np.intp)  # slots by place
        self._taken = 0  # places of the reservoir
        self._free = list(range(slots))[::-1]
        self._raw: dict[str, Array] = {}  # rows of a batch on their way to be normalised
        self._seen = 0  # samples taken in so far
        self._offered = 0  # samples that the now-buffer has pushed out so far
        self._ages_due = 0  # samples taken in when its ages are told again

    # ------------------------------------------------------------ samples in

    def ready(self) -> bool:
        """Whether a batch can be made: there is at least one sample."""
        return bool(self._now)

    def insert(self, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Take new samples in this order.

        Returns the fill of now-buffer and reservoir (`now`, `reservoir`), how many samples were
        ever taken (`seen`), the keys of those that left without having been drawn
        (`evicted_unseen`), and [key, reason] of those not taken (`refused`): non-finite ones, and
        ones that are here already. Another shape than the first sample's, or a missing array, is
        a DataError that names the box; then none of the samples is taken.
        """
        shapes = dict(self._store.shapes) if self._store else {}
        for sample in samples:
            self._check(sample, shapes)
        if self._store is None and samples:
            self._store = self._room(shapes)
        unseen: list[Key] = []
        refused: list[tuple[Key, str]] = []
        for sample in samples:
            if reason := self._refusal(sample):
                refused.append((sample.key, reason))
                continue
            if len(self._now) == self._now_size:
                gone = self._offer(self._now.popleft())
                unseen += [] if gone is None else self._leave(gone)
            self._take(sample)
        return {
            "now": len(self._now),
            "reservoir": self._taken,
            "seen": self._seen,
            "evicted_unseen": unseen,
            "refused": refused,
            **self._ages(),
        }

    def _ages(self) -> dict[str, Any]:
        """`ages`: of how many samples from which time of the simulation there are, now and then.

        Counts of `now` and `reservoir` by iteration // width, a width that is a power of two. When
        a twentieth of what is held is new, so that it costs each sample the same.
        """
        if self._seen < self._ages_due:
            return {}
        self._ages_due = self._seen + 1 + len(self._slots) // 20
        held = [list(self._now), self._reservoir[: self._taken].tolist()]
        times = [[key.iteration for s in slots if (key := self._keys[s])] for slots in held]
        newest = max((max(ages) for ages in times if ages), default=0)
        width = 1 << max(0, (newest // AGES).bit_length())
        now, reservoir = (np.bincount(np.array(t, np.int64) // width).tolist() for t in times)
        return {"ages": {"width": width, "now": now, "reservoir": reservoir}}

    def _check(self, sample: Sample, shapes: dict[str, tuple[int, ...]]) -> None:
        """DataError unless the sample has all arrays in the shapes, which the first one sets."""
        for name in self._names:
            if name not in sample.arrays:
                raise DataError(
                    f"{_describe_key(sample.key)}: wanted the array '{name}', got "
                    f"{sorted(sample.arrays)}. Check the chain of transforms."
                )
            got = sample.arrays[name].shape
            wanted = shapes.setdefault(name, got)
            if got != wanted:
                raise DataError(
                    f"{_describe_key(sample.key)}: '{name}': wanted shape {wanted} as in the "
                    "samples "
                    f"before, got {got}. Draw a fixed number of particles from each box."
                )

    def _refusal(self, sample: Sample) -> str:
        if sample.key in self._slots:
            return "is here already"
        for name in self._names:
            if not np.isfinite(sample.arrays[name]).all():
                return f"non-finite values in '{name}'"
        return ""

    def _take(self, sample: Sample) -> None:
        slot = self._free.pop()
        assert self._store is not None
        self._store.put(slot, sample.arrays)
        stream, iteration, box = sample.key
        key = self._keys[slot] = Key(stream, int(iteration), int(box))
        self._slots[key] = slot
        self._about[slot] = (self._seen, sample.time_s, 0, np.nan, 0.0)
        self._now.append(slot)
        self._seen += 1

    def _room(self, shapes: Mapping[str, tuple[int, ...]]) -> SampleStore:
        """For every sample that can be held."""
        slots = self._now_size + self._reservoir_size
        return SampleStore(shapes, slots=slots, limit=self._memory_bytes, folder=self._folder)

    def _offer(self, slot: int) -> int | None:
        """Keep the slot, in a free place or in that of another; returns the slot that must go."""
        self._offered += 1
        seeds = np.random.SeedSequence([self._seed, self._part, self._offered], spawn_key=(KEEP,))
        rng = np.random.default_rng(seeds)
        lot = int(rng.integers(self._offered))
        self._about["tag"][slot] = rng.random()
        if self._taken < self._reservoir_size:
            self._reservoir[self._taken] = slot
            self._taken += 1
            return None
        new, held = self._about[slot], self._held()
        if not self._taken or not self._keep.keeps(new, held, lot):
            return slot
        place = self._evict.evicts(new, held, lot, rng)
        gone, self._reservoir[place] = int(self._reservoir[place]), slot
        return gone

    def _held(self) -> ReservoirView:
        return ReservoirView(self._about, self._reservoir[: self._taken])

    def _leave(self, slot: int) -> list[Key]:
        """Free a slot; returns its key if it was never drawn."""
        key, self._keys[slot] = self._keys[slot], None
        assert key is not None
        del self._slots[key]
        self._free.append(slot)
        return [key] if self._about["drawn"][slot] == 0 else []

    # ------------------------------------------------------------ batches out

    def batch(
        self, step: int, moments: Mapping[str, Array], told: Sequence[Told] = ()
    ) -> tuple[Mapping[str, Any], Batch]:
        """(manifest, batch) of one training step: a pure function of (seed, step, contents).

        `replayed` of the rows (rounded down) come from the reservoir, the others from the
        now-buffer. What one of them lacks comes from the other, so that no sample is in a batch
        twice unless the shard holds fewer than `rows`: then the batch has the whole reservoir once,
        and the now-buffer's samples fill it up, each as often as any other, give or take one. An
        empty shard gives a batch without rows.

        `told` are losses of earlier batches, for choices by loss.
        """
        for keys, loss in told:
            self._learn(keys, loss)
        rng = np.random.default_rng(np.random.SeedSequence([self._seed, self._part, step]))
        slots, from_now = self._rows_of(rng)
        self._about["drawn"] += np.bincount(slots, minlength=len(self._about))
        arrays = {name: self._stacked(name, slots, moments) for name in self._names if len(slots)}
        rows = tuple(key for s in slots if (key := self._keys[s]) is not None)
        latent = np.random.SeedSequence([self._seed, self._part, step], spawn_key=(LATENT,))
        batch = Batch(
            step=step,
            part=self._part,
            arrays=arrays,
            rows=rows,
            from_now=from_now,
            seed=int(latent.generate_state(1, np.uint64)[0] >> 1),
        )
        manifest = {
            "step": step,
            "part": self._part,
            "rows": list(rows),
            "from_now": from_now,
            "bytes": sum(array.nbytes for array in arrays.values()),
            **({"digest": batch.digest} if self._digests else {}),
        }
        return manifest, batch

    def _rows_of(self, rng: np.random.Generator) -> tuple[Array, int]:
        """Slots of the rows, and how many of them (the first ones) are of the now-buffer."""
        now = np.array(self._now, dtype=np.intp)
        if len(now) == 0:
            return now, 0
        replayed = min(self._taken, max(self._replayed, self._rows - len(now)))
        from_now = self._rows - replayed
        rounds, rest = divmod(from_now, len(now))
        again = [rng.permutation(now) for _ in range(rounds)]
        fresh = rng.choice(now, rest, replace=False)
        places = self._draw.draws(self._held(), replayed, rng)
        return np.concatenate([*again, fresh, self._reservoir[places]]), from_now

    def _learn(self, keys: Sequence[Key], loss: float) -> None:
        """Put what a batch lost down to its rows, as far as they are here; see choices.ByLoss."""
        here = dict.fromkeys(key for k in keys if (key := Key(*k)) in self._slots)
        slots = np.array([self._slots[key] for key in here], dtype=np.intp)  # in order of the rows
        if len(slots) and np.isfinite(loss):
            expected = self._about["loss"][slots]
            expected = np.where(np.isnan(expected), loss, expected)
            self._about["loss"][slots] = expected + CREDIT * (loss - expected.mean())

    def _stacked(self, name: str, slots: Array, moments: Mapping[str, Array]) -> Array:
        """The rows of a batch (rows, ...), normalised; an array that nobody writes to again."""
        assert self._store is not None
        if self._normaliser is None:
            return self._store.take(name, slots)
        raw = self._raw[name] = self._store.take(name, slots, self._raw.get(name))
        stacked = self._normaliser.normalise(name, raw, moments)
        if np.may_share_memory(stacked, raw):
            stacked = stacked.copy()
        return np.ascontiguousarray(stacked, dtype=np.float32)

    # ------------------------------------------------------------ what it holds

    def contents(self) -> Mapping[str, Any]:
        """Keys held (now-buffer oldest first), and how often each was drawn into a batch."""
        return {
            "now": [self._keys[s] for s in self._now],
            "reservoir": [self._keys[s] for s in self._reservoir[: self._taken]],
            "drawn": {key: int(self._about["drawn"][s]) for key, s in self._slots.items()},
            "seen": self._seen,
            "offered": self._offered,
        }

    def state(self) -> Mapping[str, Array]:
        """All that it holds, as arrays: rows of the now-buffer (oldest first), then the reservoir.

        "data/<name>" (n, ...), "keys" (JSON as bytes), "about/<column of SAMPLE>" (n,) and
        "counts": samples in the now-buffer and in the reservoir, seen, offered.
        """
        slots = np.array([*self._now, *self._reservoir[: self._taken]], dtype=np.intp)
        keys = json.dumps([self._keys[s] for s in slots]).encode()
        counts = [len(self._now), self._taken, self._seen, self._offered]
        return {
            **{f"data/{n}": self._store.take(n, slots) for n in self._names if self._store},
            **{f"about/{column}": self._about[column][slots] for column in COLUMNS},
            "keys": np.frombuffer(keys, dtype=np.uint8),
            "counts": np.array(counts, dtype=np.int64),
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a state as if nothing had happened; CheckpointError when it does not fit."""
        try:
            now, reservoir, seen, offered = (int(n) for n in state["counts"])
            keys = [Key(*key) for key in json.loads(np.asarray(state["keys"]).tobytes())]
            data = {n: state[f"data/{n}"] for n in self._names} if keys else {}
            about = {column: state[f"about/{column}"] for column in COLUMNS}
        except (KeyError, ValueError, TypeError) as e:
            raise CheckpointError(
                f"replay state of part {self._part}: wanted counts, keys, {list(COLUMNS)} of "
                f"samples and data of {list(self._names)}, got {sorted(state)} ({e!r}). "
                "Use an earlier checkpoint."
            ) from e
        held = now + reservoir
        found = {len(keys), *map(len, about.values()), *map(len, data.values())}
        if found != {held}:
            raise CheckpointError(
                f"replay state of part {self._part}: wanted {held} samples as counted, got "
                f"{sorted(found)}. It is torn: use an earlier checkpoint."
            )
        if now > self._now_size or reservoir > self._reservoir_size:
            raise CheckpointError(
                f"replay state of part {self._part}: wanted at most now {self._now_size} and "
                f"reservoir {self._reservoir_size}, got {now} and {reservoir}. "
                "Resume with the buffer sizes that it was written with."
            )
        self._clear()
        slots = [self._free.pop() for _ in range(held)]
        self._store = self._room({n: a.shape[1:] for n, a in data.items()}) if data else None
        for i, slot in enumerate(slots):
            assert self._store is not None
            self._store.put(slot, {name: array[i] for name, array in data.items()})
        for slot, key in zip(slots, keys, strict=True):
            self._keys[slot], self._slots[key] = key, slot
        for column, values in about.items():
            self._about[column][slots] = values
        self._now.extend(slots[:now])
        self._reservoir[:reservoir] = slots[now:]
        self._taken = reservoir
        self._seen, self._offered = seen, offered


def _describe_key(key: Key) -> str:
    return f"stream '{key.stream}', iteration {key.iteration}, box {key.box}"
