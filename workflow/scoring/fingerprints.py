"""Recognise training data among validation or test data by its values."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

import google_crc32c
import numpy as np
from blake3 import blake3

from workflow.data.arrays import scratch
from workflow.data.types import Array

VALUES = 2048  # of a large array that are hashed, together with a faster checksum of all
CAPACITY = 2**16  # fingerprints that are kept of a run
UNKNOWN = 0
OF_ARRAYS = 2**32 - 1
TRAINED = "trained"  # key of the validation state in a checkpoint


def fingerprint(
    arrays: Mapping[str, Array], static: Collection[str] = (), numbers: Sequence[float] = ()
) -> int:
    """Hash all values of a frame's arrays, except for those of its `static` records.

    The result is UNKNOWN if every array is uniform, as many different simulations begin so.
    `numbers` are further inputs of the model, and do not change the bits `OF_ARRAYS`.
    """
    hashed = blake3()
    varies = False
    for path in sorted(arrays):
        if path in static or path.partition("/")[0] in static:
            continue
        flat = np.ascontiguousarray(arrays[path]).reshape(-1)
        step = flat.size // VALUES | 1
        values = flat[::step].tobytes()
        hashed.update(values)
        varies = varies or values != values[: flat.itemsize] * (len(values) // flat.itemsize)
        if step > 1:
            hashed.update(google_crc32c.value(flat).to_bytes(4))
            varies = varies or bool(scratch.count(np.not_equal, flat, flat[:1]))
    of_numbers = google_crc32c.value(np.array(numbers, np.float32).tobytes()) << 32
    return int.from_bytes(hashed.digest(8), "little") ^ of_numbers if varies else UNKNOWN


class TrainedFrames:
    """The fingerprints of a run's training samples.

    Beyond `CAPACITY`, the smallest are kept. Those are a random share of the samples, which depends
    neither on their order nor on any resume.
    """

    def __init__(self) -> None:
        self._kept = np.empty(0, np.uint64)
        self._added: list[int] = []

    def add(self, fingerprints: Iterable[int]) -> None:
        """Record those of further samples."""
        self._added += filter(None, fingerprints)
        if len(self._added) > CAPACITY:
            self.state()

    def count(self, fingerprints: Iterable[int]) -> int:
        """Return how many of these are known to be those of training samples."""
        kept = self.state()
        wanted = np.array([*fingerprints], np.uint64)
        places = np.searchsorted(kept, wanted)
        inside = places < len(kept)
        return int(np.count_nonzero(kept[places[inside]] == wanted[inside]))

    def state(self) -> Array:
        """Return the kept fingerprints in ascending order."""
        if self._added:
            # `np.union1d` hashes, which takes far longer than sorting.
            joined = np.sort(np.append(self._kept, np.array(self._added, np.uint64)))
            self._kept = joined[np.append(True, joined[1:] != joined[:-1])][:CAPACITY]
            self._added = []
        return self._kept

    def load_state(self, saved: Array) -> None:
        """Restore a `state`."""
        self._kept = np.array(saved, np.uint64)
        self._added = []


def overlap_warning(repeated: int, samples: int, kind: str) -> str:
    """Return the warning that some of the "validation" or "test" samples were trained on."""
    return (
        f"{repeated} of {samples} {kind} samples are identical to training data, so their scores "
        "do not show how the model does on new data. Check that the simulations have different "
        "seeds or parameters, and that they use them."
    )
