"""A traced model in a format that PyTorch itself saves and loads: TorchScript or .pt2."""

from __future__ import annotations

import io
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch.utils._pytree import tree_leaves

from learners.deploy.measurement import Runner
from learners.inference.methods import Output
from workflow.data.types import Array

HEADER = "billow.json"  # among the file's extra files


@dataclass(frozen=True)
class TorchFile(ABC):
    """A trace, the sample shapes of its inputs (None: any size) and its outputs."""

    KEY: ClassVar[str]  # of the inputs and outputs in the header
    FORMAT: ClassVar[str]

    traced: Any
    inputs: dict[str, list[int | None]]
    outputs: dict[str, Output]

    @abstractmethod
    def _save(self, file: io.BytesIO, extra_files: dict[str, str]) -> None: ...

    @abstractmethod
    def _load(self, file: io.BytesIO) -> Callable[..., Any]: ...

    def serialise(self, about: Mapping[str, Any]) -> bytes:
        """Return the content of a file with this header."""
        file = io.BytesIO()
        self._save(file, {HEADER: json.dumps({"format": self.FORMAT, "about": about})})
        return file.getvalue()

    def runner(self, content: bytes | None = None) -> Runner:
        """Load a file made from this trace."""
        loaded = self._load(io.BytesIO(content or self.serialise({})))

        def run(batch: Mapping[str, Array]) -> dict[Output, Array]:
            with torch.no_grad():
                results = loaded(*(torch.tensor(batch[name]) for name in self.inputs))
            arrays = (result.numpy() for result in tree_leaves(results))
            return dict(zip(self.outputs.values(), arrays, strict=True))

        return run
