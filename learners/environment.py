"""The fingerprint of everything that may change the bits of a gradient, other than its inputs.

Threads, the processor's instructions and the kernels of oneDNN and MKL do: two learners that differ
in one of them are both honest, and need not agree bit for bit.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import torch

VARIABLES = (
    "ATEN_CPU_CAPABILITY", "DNNL_MAX_CPU_ISA", "MKL_CBWR", "MKL_ENABLE_INSTRUCTIONS",
    "ONEDNN_MAX_CPU_ISA", "CUBLAS_WORKSPACE_CONFIG", "NVIDIA_TF32_OVERRIDE",
    "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE",
)  # fmt: skip


@cache
def fingerprint(device: str, threads: int) -> str:
    """16 hexadecimal digits of build, processor, device, threads and settings."""
    on_gpu = device.startswith("cuda")
    facts = [
        torch.__version__,
        torch.__config__.show(),
        torch.cuda.get_device_name(device) if on_gpu else _processor(),
        f"{threads} threads",
        *(f"{name}={os.environ.get(name, '')}" for name in VARIABLES),
    ]
    return hashlib.blake2b("\n".join(facts).encode(), digest_size=8).hexdigest()


@contextmanager
def deterministic_torch(threads: int) -> Iterator[None]:
    """Torch with so many threads and deterministic algorithms; as it was afterwards.

    Nodes may share a process (inline runs), so none may change torch for the others.
    """
    before, mode = torch.get_num_threads(), torch.get_deterministic_debug_mode()
    if before != threads:
        torch.set_num_threads(threads)
    # digests judge the rest; `use_deterministic_algorithms` would load the compiler of torch
    torch.set_deterministic_debug_mode("warn")
    try:
        yield
    finally:
        torch.set_deterministic_debug_mode(mode)
        if before != threads:
            torch.set_num_threads(before)


def _processor() -> str:
    """The instructions that it knows, where the system says so."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return ""
    return next((line for line in lines if line.startswith(("flags", "Features"))), "")
