"""Save and load state classifiers as NumPy archives without pickle."""

from __future__ import annotations

import json
import zipfile
import zlib
from pathlib import Path
from typing import Protocol

import numpy as np

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.monitor.diagnosis.forest import Forest
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.rocknet import RockNet
from workflow.monitor.diagnosis.window import EDGE, NODE, Window

DATA = Path(__file__).with_name("data")
BACKENDS: dict[str, type[Forest | RockNet]] = {"forest": Forest, "rocknet": RockNet}
LAYOUT = {"format": 1, "classes": [*CLASSES], "features": [*NODE, *EDGE]}
UNREADABLE = (OSError, EOFError, ValueError, LookupError, TypeError, zipfile.BadZipFile, zlib.error)


class StateClassifier(Protocol):
    def states(self, window: Window) -> Array:
        """Return the probabilities (pairs, CLASSES) for the first node of each pair."""


def save_classifier(classifier: Forest | RockNet, file: Path) -> None:
    about = LAYOUT | {"backend": type(classifier).__name__.lower()}
    with file.open("wb") as out:
        np.savez_compressed(out, about=json.dumps(about), **vars(classifier))


def load_classifier(file: Path | str | None = None) -> StateClassifier:
    """Load a classifier, by default the shipped one. Raises ConfigError."""
    file = file or DATA / "default.npz"
    try:
        with open(file, "rb") as source, np.lib.npyio.NpzFile(source) as archive:
            arrays = dict(archive)
        about = json.loads(str(arrays.pop("about")))
        if any(about[key] != value for key, value in LAYOUT.items()):
            raise ValueError("it was trained by another version of Billow")
        return BACKENDS[about["backend"]](**arrays)
    except UNREADABLE as e:
        raise ConfigError(
            f"Cannot load the classifier {file}: {e}. Create one with `billow diagnose --train`."
        ) from e
