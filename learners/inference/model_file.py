"""The format of an exported model, as one self-contained file.

It holds the exact weights, the normalisation moments, a few validation samples and a JSON header.
It can be read from any language and contains no code; the model plug-in rebuilds the network.
"""

from __future__ import annotations

import importlib.util
import json
import os
from collections.abc import Mapping
from typing import Any

import numpy as np
from safetensors.numpy import save

from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.system.install import install_command

FORMAT = "billow surrogate 1"
CHECKSUM = "checksum 1"  # key of the metadata, if the file has one
FORMAT_2 = "billow surrogate 2"  # adds "encoded", "skipped" and "onnx" to the header
MOMENTS, EXAMPLE = "moments/", "examples/"


def serialise(arrays: Mapping[str, Array], about: Mapping[str, Any]) -> bytes:
    """Return the content of a safetensors export, in the oldest format that can hold it."""
    version = FORMAT_2 if about.keys() & {"encoded", "skipped"} else FORMAT
    ready = {name: np.asarray(array, order="C") for name, array in arrays.items()}
    return save(ready, metadata=file_header(version, ready, about))


def file_header(
    version: str, arrays: Mapping[str, Array], about: Mapping[str, Any]
) -> dict[str, str]:
    """Return the metadata of an export with exactly these arrays."""
    return {"format": version, "about": json.dumps(about), CHECKSUM: digest_of(arrays)}


def require_onnx(*more: str) -> None:
    """Raise ConfigError unless onnx, onnxruntime and any further packages are installed."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # before any of them can import onnxruntime
    for package in ("onnx", "onnxruntime", *more):
        if importlib.util.find_spec(package) is None:
            raise ConfigError(f"ONNX files require {package}. Run: {install_command('onnx')}")
