"""The replay buffer: a FIFO buffer of recent samples and a reservoir of older ones.

A sample that leaves the recent buffer becomes a candidate for the reservoir. Admission, eviction
and sampling are set by the policies in learners/replay_policies.py. By default, the reservoir is a
uniform random subset of all candidates and is sampled uniformly. The boxes of an output enter in a
random order, so that a sample's chance of being drawn does not depend on its box.

A shard copies small samples, and keeps references to large ones; see `arrays.stored`. It serves
both raw, in a recipe that the learner completes.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from learners.data.store import ReferenceStore, SampleStore
from learners.protocols import (
    SAMPLE,
    AdmissionPolicy,
    EvictionPolicy,
    ReservoirView,
    SamplingPolicy,
    SetsFraction,
)
from learners.replay_policies import Uniform
from workflow.data.abilities.context_arrays import context_of, is_context, with_parameters
from workflow.data.abilities.patches import PLACE, is_part, place_array
from workflow.data.abilities.ragged import SHAPES, is_ragged, split
from workflow.data.abilities.transform_abilities import Sampler, supports
from workflow.data.arrays import stored
from workflow.data.arrays.stored import LOST
from workflow.data.protocols import BatchLoss, Normaliser
from workflow.data.recipes import BatchRecipe, DefersCuts, RawSamples
from workflow.data.types import Array, Batch, Key, Sample
from workflow.data.windows.steps import EDGES
from workflow.errors import CheckpointError, ConfigError, DataError, PayloadLost

KEEP, LATENT, ORDER = 1, 2, 3  # RNG spawn keys for admission, latent noise and the order of boxes
RECENT_BYTES = 2**30  # up to which a recent buffer grows to hold an output
COLUMNS = SAMPLE.names or ()
AGES = 64  # maximum bins in the histogram of sample iterations
CREDIT = 0.5  # fraction of a batch's loss residual attributed to its samples


class Shard:
    """Replay actor that serves one micro-batch per step; see workflow.protocols.

    Args:
        part: Micro-batch index.
        seed: Seed for all random choices.
        now: Capacity of the recent buffer, in samples.
        reservoir: Capacity of the reservoir, in samples.
        rows: Micro-batch size.
        normaliser: Applied to each batch, if given.
        arrays: Names of the sample arrays to store.
        replayed: Fraction of a batch drawn from the reservoir.
        keep: Admission policy.
        draw: Sampling policy.
        evict: Eviction policy.
        memory_bytes: Limit on sample data in memory, or None for no limit.
        folder: Where samples beyond `memory_bytes` are stored.
        digests: Whether to include the batch digest in each manifest.
        ragged: Whether samples may differ in size and type; see `workflow.data.abilities.ragged`.
        sampler: Builds the batches from parts of the samples, such as subgraphs.
        defers: Whether the caller takes recipes of copied samples too, instead of finished batches.
        for_gpu: Whether the learner cuts the patches, from frames that it keeps on its GPU.
        grows: Whether the recent buffer grows beyond `now`, to hold its share of a batch and, up
            to 1 GiB, the newest iteration.
        meshes: Whether the samples lie on meshes of any size, even if `arrays` lacks the edges.
    """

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
        ragged: bool = False,
        sampler: Sampler | None = None,
        defers: bool = False,
        for_gpu: bool = False,
        grows: bool = False,
        meshes: bool = False,
    ) -> None:
        if now < 1 or reservoir < 0 or rows < 1 or not 0 <= replayed <= 1 or not arrays:
            raise ConfigError(
                "A replay shard requires recent >= 1, reservoir >= 0, batch_size >= 1, "
                f"replay_fraction from 0 to 1 and at least one array, got recent {now}, reservoir "
                f"{reservoir}, batch_size {rows}, replay_fraction {replayed}, arrays "
                f"{list(arrays)}."
            )
        if memory_bytes is not None and folder is None:
            raise ConfigError(
                "A replay shard with memory_bytes needs a folder to spill samples to."
            )
        self._part = part
        self._seed = seed
        self._batch_size = rows
        self._digests = digests  # votes are checked against the shard's own batch digest
        self._normaliser = normaliser
        self._names = arrays
        self._recent_size = max(now, math.ceil(rows * (1 - replayed))) if grows else now
        self._reservoir_size = reservoir
        self._fraction = replayed
        self._grows = grows
        self._has_ended = False
        self._ragged = ragged
        self._meshes = meshes or EDGES in arrays
        self._sampler = sampler
        self._takes_parts = getattr(sampler, "cuts_domain", False)
        self._defers = defers
        self._for_gpu = for_gpu
        self._keep = keep
        self._draw = draw
        self._evict = evict
        self._memory_bytes = memory_bytes
        self._folder = folder
        self._store: SampleStore | ReferenceStore | None = None  # created with the first sample
        self._clear()

    def _clear(self) -> None:
        self._keys: list[Key | None] = []  # this and the arrays by slot grow with the contents
        self._slots: dict[Key, int] = {}
        self._about = np.zeros(0, dtype=SAMPLE)
        self._recent: deque[int] = deque()  # slots, oldest first
        self._reservoir = np.zeros(0, dtype=np.intp)  # position -> slot
        self._taken = 0  # occupied reservoir positions
        self._full: ReservoirView | None = None  # see `_held`
        self._free: list[int] = []  # slots that samples have left
        self._unloaded: set[int] = set()  # slots whose values `load_state` could not copy
        self._seen = 0  # samples inserted so far
        self._candidates = 0  # samples that have left the recent buffer
        self._ages_due = 0  # value of _seen at which the next age histogram is due

    # ------------------------------------------------------------ samples in

    def ready(self) -> bool:
        """Return whether the shard has at least one sample to build a batch from."""
        return bool(self._recent)

    def insert(self, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Insert iterations in the given order, and the samples of each in a seeded random one.

        Returns:
            The buffer occupancies (`now`, `reservoir`), the total ever inserted (`seen`), the keys
            evicted without being sampled (`evicted_unseen`), (key, reason) for non-finite and
            duplicate samples (`refused`), and periodically a histogram (`ages`).

        Raises:
            DataError: An array is missing or differs in shape from the first sample's. No sample is
                inserted.
        """
        shapes = dict(self._store.shapes) if self._store else {}
        if self._takes_parts and samples and (PLACE in shapes or is_part(samples[0].box)):
            samples = [replace(s, arrays={**s.arrays, PLACE: place_array(s.box)}) for s in samples]
        for sample in samples:
            self._check(sample, shapes)
        unseen: list[Key] = []
        refused: list[tuple[Key, str]] = []
        for _, boxes in groupby(samples, key=lambda s: (s.stream, s.iteration)):
            iteration = self._in_order([*boxes])
            capacity = self._recent_capacity(iteration)
            if self._store is None:
                shapes |= {name: a.shape for name, a in context_of(samples[0].arrays).items()}
                self._store = self._make_store(shapes, samples[0].arrays, recent=capacity)
            for given in iteration:
                new = self._refusal(given) or self._storable(given)
                if isinstance(new, str):
                    refused.append((given.key, new))
                    continue
                while len(self._recent) >= capacity:
                    gone = self._submit(self._recent.popleft())
                    if gone is not None:
                        unseen += self._leave(gone)
                self._take(new)
        return self._report(unseen, refused)

    def _in_order(self, iteration: list[Sample]) -> list[Sample]:
        """Return the samples of one iteration in the order in which they enter."""
        # They arrive grouped by transform actor, whose number must not affect the result.
        by_box = sorted(iteration, key=lambda sample: sample.key)
        if len(by_box) == 1:
            return by_box
        seeds = np.random.SeedSequence([self._seed, self._part, self._seen], spawn_key=(ORDER,))
        return [by_box[i] for i in np.random.default_rng(seeds).permutation(len(by_box))]

    def _recent_capacity(self, iteration: Sequence[Sample]) -> int:
        """Return the size of the recent buffer while this iteration is the newest."""
        if not self._grows or len(iteration) <= self._recent_size:
            return self._recent_size
        size_bytes = sum(s.arrays[name].nbytes for s in iteration for name in self._names)
        fitting = len(iteration) * RECENT_BYTES // max(size_bytes, RECENT_BYTES)
        return max(self._recent_size, fitting)

    def discard_lost(self) -> Mapping[str, Any]:
        """Remove the samples whose frames were lost, and report as `insert` does."""
        held = self._store.samples if isinstance(self._store, ReferenceStore) else {}
        lost = {slot for slot, arrays in held.items() if not stored.is_intact(arrays.values())}
        lost |= self._unloaded
        self._unloaded = set()
        older = [slot for slot in self._reservoir[: self._taken].tolist() if slot not in lost]
        self._recent = deque(slot for slot in self._recent if slot not in lost)
        if older and not self._recent:  # a batch needs a recent sample
            self._recent.append(older.pop())
        self._taken = len(older)
        self._full = None
        self._reservoir[: self._taken] = older
        return self._report([], [(key, LOST) for slot in sorted(lost) for key in self._leave(slot)])

    def _report(self, unseen: list[Key], refused: list[tuple[Key, str]]) -> dict[str, Any]:
        return {
            "now": len(self._recent),
            "reservoir": self._taken,
            "seen": self._seen,
            "evicted_unseen": unseen,
            "refused": refused,
            **({"by_reference": True} if self._by_reference() else {}),
            **self._ages(),
        }

    def _by_reference(self) -> bool:
        return isinstance(self._store, ReferenceStore) and self._store.by_reference

    def _ages(self) -> dict[str, Any]:
        """Return histograms of the stored iterations under `ages`, or {} if not yet due.

        The bin width is a power of two. They are due when 5% of the contents are new, which keeps
        the amortised cost per sample constant.
        """
        if self._seen < self._ages_due:
            return {}
        self._ages_due = self._seen + 1 + len(self._slots) // 20
        held = [list(self._recent), self._reservoir[: self._taken].tolist()]
        times = [[key.iteration for s in slots if (key := self._keys[s])] for slots in held]
        newest = max((max(ages) for ages in times if ages), default=0)
        width = 1 << max(0, (newest // AGES).bit_length())
        now, reservoir = (np.bincount(np.array(t, np.int64) // width).tolist() for t in times)
        return {"ages": {"width": width, "now": now, "reservoir": reservoir}}

    def _check(self, sample: Sample, shapes: dict[str, tuple[int, ...]]) -> None:
        """Raise DataError unless the sample's arrays match `shapes`, set by the first sample."""
        for name in self._names:
            if name not in sample.arrays:
                raise DataError(
                    f"{_describe_key(sample.key)}: array '{name}' is missing; found "
                    f"{sorted(sample.arrays)}. Check transforms.chain."
                )
            got = sample.arrays[name].shape
            wanted = shapes.setdefault(name, got)
            if got != wanted and (self._meshes or PLACE in sample.arrays) and not self._ragged:
                if self._memory_bytes is not None and not self._by_reference():
                    raise DataError(
                        "Meshes or boxes of different sizes cannot spill. Remove replay.memory_mb."
                    )
            elif got != wanted and not self._ragged:
                raise DataError(
                    f"{_describe_key(sample.key)}: '{name}' must have shape {wanted} like earlier "
                    f"samples, got {got}. Use Subsample to draw a fixed number of particles from "
                    "each box. For fields, use transforms.fields:Assemble or Patch. A model with "
                    "'collate' accepts samples of any size."
                )

    def _refusal(self, sample: Sample) -> str:
        if sample.key in self._slots:
            return "already in the replay buffer"
        for name in () if sample.masked else self._names:
            if stored.count_non_finite(sample.arrays[name]):
                return f"non-finite values in '{name}'"
        return ""

    def _storable(self, sample: Sample) -> Sample | str:
        """Return a sample with its values if they are to be copied, or why they cannot be."""
        if isinstance(self._store, ReferenceStore) or not stored.any_stored(sample.arrays):
            return sample
        try:
            values = {name: np.asarray(sample.arrays[name]) for name in self._names}
            return replace(sample, arrays=values | context_of(sample.arrays))
        except PayloadLost:
            return LOST

    def _free_slot(self) -> int:
        """Return the slot that was freed last, or else a new one."""
        if self._free:
            return self._free.pop()
        slot = len(self._keys)
        self._keys.append(None)
        if slot == len(self._about):
            self._about = np.concatenate([self._about, np.zeros(slot + 1, SAMPLE)])
            self._reservoir = np.pad(self._reservoir, (0, slot + 1))
            self._full = None
        return slot

    def _take(self, sample: Sample) -> None:
        slot = self._free_slot()
        assert self._store is not None
        self._store.put(slot, with_parameters(sample.arrays, self._store.shapes))
        stream, iteration, box = sample.key
        key = self._keys[slot] = Key(stream, int(iteration), int(box))
        self._slots[key] = slot
        self._about[slot] = (self._seen, sample.time_s, 0, np.nan, 0.0, *sample.descriptor)
        self._recent.append(slot)
        self._seen += 1

    def _make_store(
        self, shapes: Mapping[str, tuple[int, ...]], example: Mapping[str, Array], *, recent: int
    ) -> SampleStore | ReferenceStore:
        """Return storage for samples like `example`, of which so many may be recent."""
        if self._ragged:
            return ReferenceStore(shapes, ragged=True)
        pieces = stored.pieces_in(example[name] for name in shapes)
        large = pieces and sum(example[name].nbytes for name in shapes) >= stored.LARGE_BYTES
        has_room = self._memory_bytes is None
        spills = large and any(piece.source.spills for piece in pieces)
        if spills or (has_room and (large or self._meshes or PLACE in shapes)):
            return ReferenceStore(shapes)
        slots = max(recent, self._recent_size) + self._reservoir_size
        return SampleStore(shapes, slots=slots, limit=self._memory_bytes, folder=self._folder)

    def _submit(self, slot: int) -> int | None:
        """Submit a slot to the reservoir; return the rejected or evicted slot, if any."""
        self._candidates += 1
        seeds = np.random.SeedSequence(
            [self._seed, self._part, self._candidates], spawn_key=(KEEP,)
        )
        rng = np.random.default_rng(seeds)
        lot = int(rng.integers(self._candidates))
        self._about["tag"][slot] = rng.random()
        if self._taken < self._reservoir_size:
            self._reservoir[self._taken] = slot
            self._taken += 1
            return None
        new = self._about[slot]
        held = self._held()
        if not self._taken or not self._keep.keeps(new, held, lot):
            return slot
        return held.replace(self._evict.evicts(new, held, lot, rng), slot)

    def _held(self) -> ReservoirView:
        """Return a view of the reservoir. That of a full one is kept, with its index."""
        if self._taken < self._reservoir_size:
            return ReservoirView(self._about, self._reservoir[: self._taken])
        if self._full is None:
            self._full = ReservoirView(self._about, self._reservoir[: self._taken])
        return self._full

    def _leave(self, slot: int) -> list[Key]:
        """Free a slot and return its key if it was never sampled."""
        key = self._keys[slot]
        self._keys[slot] = None
        assert key is not None
        del self._slots[key]
        self._free.append(slot)
        if isinstance(self._store, ReferenceStore):
            del self._store.samples[slot]
        return [key] if self._about["drawn"][slot] == 0 else []

    # ------------------------------------------------------------ batches out

    def set_ended(self, has_ended: bool) -> None:
        """Say whether the following batches are for steps after the end of the stream."""
        self._has_ended = has_ended

    def batch(
        self, step: int, moments: Mapping[str, Array], losses: Sequence[BatchLoss] = ()
    ) -> tuple[Mapping[str, Any], Any]:
        """Build the micro-batch of a step, determined by the seed, the step and the contents.

        On average, a fraction `replayed` of the batch comes from the reservoir, as far as that has
        enough samples. The recent buffer supplies the rest, and repeats its samples evenly if it
        has too few. After the stream's end, both count as one reservoir. An empty shard gives an
        empty batch.

        Args:
            step: Training step.
            moments: Normalisation statistics.
            losses: (keys, loss) of earlier batches, for loss-based policies.

        Returns:
            The manifest, and the `Batch` or its `BatchRecipe`.
        """
        for keys, loss in losses:
            self._learn(keys, loss)
        rng = np.random.default_rng(np.random.SeedSequence([self._seed, self._part, step]))
        slots, from_now = self._choose_slots(rng)
        self._about["drawn"] += np.bincount(slots, minlength=len(self._about))
        arrays = self._store.stacked(slots) if self._store and len(slots) else {}
        raw = RawSamples(arrays, self._normaliser, moments) if arrays else None
        size_bytes = sum(array.nbytes for array in arrays.values())
        if raw and self._for_gpu and self._by_reference() and supports(self._sampler, DefersCuts):
            raw = self._sampler.raw_samples(arrays, moments, rng)
        elif raw and self._sampler is not None:
            arrays, raw = self._sampler(arrays, moments, rng), None
            size_bytes = sum(array.nbytes for array in arrays.values())
        keys = tuple(key for s in slots if (key := self._keys[s]) is not None)
        latent = np.random.SeedSequence([self._seed, self._part, step], spawn_key=(LATENT,))
        batch = Batch(
            step=step,
            part=self._part,
            arrays=arrays,
            sample_keys=keys,
            from_now=from_now,
            seed=int(latent.generate_state(1, np.uint64)[0] >> 1),
        )
        manifest = {
            "step": step,
            "part": self._part,
            "rows": list(keys),
            "from_now": from_now,
            "bytes": size_bytes,
        }
        if raw:
            recipe = BatchRecipe(replace(batch, arrays={}, digest=""), raw)
            if self._by_reference() and not self._digests:
                return manifest | {"by_reference": True}, recipe
            if self._defers and not self._digests:
                return manifest, recipe
            batch = recipe.gather()
        if self._digests:
            manifest["digest"] = batch.digest
        return manifest, batch

    def _choose_slots(self, rng: np.random.Generator) -> tuple[Array, int]:
        """Return a batch's slots and the number of leading ones from the recent buffer."""
        now = np.array(self._recent, dtype=np.intp)
        if len(now) == 0:
            return now, 0
        if self._has_ended:
            return self._choose_among_all(now, rng)
        replayed = min(self._taken, self._replayed_count(rng))
        from_now = self._batch_size - replayed
        rounds, rest = divmod(from_now, len(now))
        again = [rng.permutation(now) for _ in range(rounds)]
        fresh = rng.choice(now, rest, replace=False)
        places = self._draw.draws(self._held(), replayed, rng)
        return np.concatenate([*again, fresh, self._reservoir[places]]), from_now

    def _replayed_count(self, rng: np.random.Generator) -> int:
        """Return how many samples of a batch should come from the reservoir."""
        fraction = self._fraction
        if self._candidates > self._reservoir_size and supports(self._keep, SetsFraction):
            fraction = self._keep.replay_fraction(fraction, self._reservoir_size / self._candidates)
        share = self._batch_size * fraction
        whole = int(share + 1e-9)
        return whole + int(rng.random() < share - whole)

    def _choose_among_all(self, now: Array, rng: np.random.Generator) -> tuple[Array, int]:
        """Like `_choose_slots`, without a preference for either buffer."""
        slots = np.concatenate([now, self._reservoir[: self._taken]])
        rounds, rest = divmod(self._batch_size, len(slots))
        drawn = self._draw.draws(ReservoirView(self._about, slots), rest, rng)
        places = np.sort(np.concatenate([*[np.arange(len(slots))] * rounds, drawn]))
        return slots[places], int(np.searchsorted(places, len(now)))

    def _learn(self, keys: Sequence[Key], loss: float) -> None:
        """Attribute a batch's loss to its samples that are still stored; see `ByLoss`."""
        here = dict.fromkeys(key for k in keys if (key := Key(*k)) in self._slots)
        slots = np.array([self._slots[key] for key in here], dtype=np.intp)  # in the batch's order
        if len(slots) and np.isfinite(loss):
            expected = self._about["loss"][slots]
            expected = np.where(np.isnan(expected), loss, expected)
            self._about["loss"][slots] = expected + CREDIT * (loss - expected.mean())

    # ------------------------------------------------------------ contents and state

    def contents(self) -> Mapping[str, Any]:
        """Return the stored keys (recent buffer oldest first) and how often each was sampled."""
        return {
            "now": [self._keys[s] for s in self._recent],
            "reservoir": [self._keys[s] for s in self._reservoir[: self._taken]],
            "drawn": {key: int(self._about["drawn"][s]) for key, s in self._slots.items()},
            "seen": self._seen,
            "offered": self._candidates,
        }

    def state(self) -> Mapping[str, Array]:
        """Return the contents as arrays: the recent buffer (oldest first), then the reservoir.

        Returns:
            "data/<name>" (n, ...), "keys" (JSON as bytes), "about/<column of SAMPLE>" (n,) and
            "counts" (recent samples, reservoir samples, total inserted, total reservoir
            candidates).
        """
        slots = np.array([*self._recent, *self._reservoir[: self._taken]], dtype=np.intp)
        keys = json.dumps([self._keys[s] for s in slots]).encode()
        counts = [len(self._recent), self._taken, self._seen, self._candidates]
        data = self._store.stacked(slots) if self._store else {}
        return {
            **{f"data/{name}": values for name, values in data.items()},
            **{f"about/{column}": self._about[column][slots] for column in COLUMNS},
            "keys": np.frombuffer(keys, dtype=np.uint8),
            "counts": np.array(counts, dtype=np.int64),
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a state exactly; raise CheckpointError if it is incomplete or too large.

        If some of its frames were lost, call `discard_lost` next.
        """
        try:
            now, reservoir, seen, offered = (int(n) for n in state["counts"])
            keys = [Key(*key) for key in json.loads(np.asarray(state["keys"]).tobytes())]
            names = [
                *self._names,
                *(n + SHAPES for n in self._names if f"data/{n}{SHAPES}" in state),
            ]
            names += filter(is_context, (name.removeprefix("data/") for name in state))
            data = {name: state[f"data/{name}"] for name in names} if keys else {}
            joined = split(data) if is_ragged(data) else []
            about = {column: state[f"about/{column}"] for column in COLUMNS}
        except (KeyError, ValueError, TypeError) as e:
            raise CheckpointError(
                f"The state of replay shard {self._part} must contain counts, keys, the columns "
                f"{list(COLUMNS)} and the arrays {list(self._names)}, got {sorted(state)} ({e!r}). "
                "Use an earlier checkpoint."
            ) from e
        held = now + reservoir
        lengths = [len(joined)] if joined else map(len, data.values())
        found = {len(keys), *map(len, about.values()), *lengths}
        if found != {held}:
            raise CheckpointError(
                f"The state of replay shard {self._part} is truncated: it declares {held} samples, "
                f"but its arrays have lengths {sorted(found)}. Use an earlier checkpoint."
            )
        if (now > self._recent_size and not self._grows) or reservoir > self._reservoir_size:
            raise CheckpointError(
                f"The state of replay shard {self._part} does not fit: the capacity is recent "
                f"{self._recent_size} and reservoir {self._reservoir_size}, got {now} and "
                f"{reservoir}. Resume with the buffer sizes that it was written with."
            )
        self._clear()
        slots = [self._free_slot() for _ in range(held)]
        self._store = None
        if joined:
            shapes = {name: array.shape for name, array in joined[0].items()}
            self._store = ReferenceStore(shapes, ragged=self._ragged)
        for i, slot in enumerate(slots):
            arrays = joined[i] if joined else {name: a[i] for name, a in data.items()}
            if self._store is None:
                shapes = {name: array.shape for name, array in arrays.items()}
                self._store = self._make_store(shapes, arrays, recent=now)
            try:
                self._store.put(slot, arrays)
            except PayloadLost:
                self._unloaded.add(slot)
        for slot, key in zip(slots, keys, strict=True):
            self._keys[slot] = key
            self._slots[key] = slot
        for column, values in about.items():
            self._about[column][slots] = values
        self._recent.extend(slots[:now])
        self._reservoir[:reservoir] = slots[now:]
        self._taken = reservoir
        self._seen = seen
        self._candidates = offered


def _describe_key(key: Key) -> str:
    return f"stream '{key.stream}', iteration {key.iteration}, box {key.box}"
