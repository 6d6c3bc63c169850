"""Fingerprint and control the settings that affect a gradient's exact bits.

These include the thread count, the instruction set and the oneDNN and MKL kernels. Honest learners
that differ in any of them need not agree bit for bit.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

import torch

VARIABLES = (
    "ATEN_CPU_CAPABILITY", "DNNL_MAX_CPU_ISA", "MKL_CBWR", "MKL_ENABLE_INSTRUCTIONS",
    "ONEDNN_MAX_CPU_ISA", "CUBLAS_WORKSPACE_CONFIG", "NVIDIA_TF32_OVERRIDE",
    "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE",
)  # fmt: skip

_OWNS_SWITCHES = ContextVar("owns_switches", default=False)


@cache
def fingerprint(device: str, threads: int) -> str:
    """Hash the torch build, processor or GPU, thread count and settings to 16 hex digits."""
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
def deterministic_torch(threads: int, *, strict: bool = False) -> Iterator[None]:
    """Temporarily set torch's thread count and enable deterministic algorithms.

    The settings are restored because actors share a process in inline runs. Only if `strict` do
    the GPU's attention kernels comply, and an operation that cannot comply raises.
    """
    was_enabled = torch.are_deterministic_algorithms_enabled()
    only_warned = torch.is_deterministic_algorithms_warn_only_enabled()
    # Digests catch any remaining nondeterminism. The public setters import torch's compiler, which
    # takes seconds.
    torch._C._set_deterministic_algorithms(True, warn_only=not strict)
    # That mode would also fill every new tensor with NaN, which costs a pass over its memory.
    options: Any = torch.utils.deterministic
    fills, options.fill_uninitialized_memory = options.fill_uninitialized_memory, False
    token = _OWNS_SWITCHES.set(True)
    try:
        with torch_threads(threads):
            yield
    finally:
        _OWNS_SWITCHES.reset(token)
        options.fill_uninitialized_memory = fills
        torch._C._set_deterministic_algorithms(was_enabled, warn_only=only_warned)


def owns_switches() -> bool:
    """Return whether this thread computes for a learner, and not in the loop of a user."""
    return _OWNS_SWITCHES.get()


@contextmanager
def torch_threads(threads: int) -> Iterator[None]:
    """Temporarily set torch's thread count."""
    before = torch.get_num_threads()
    if before != threads:
        torch.set_num_threads(threads)
    try:
        yield
    finally:
        if before != threads:
            torch.set_num_threads(before)


def gpu_products(*, tf32: bool) -> AbstractContextManager[None]:
    """Temporarily choose whether a GPU's matrix products round float32 factors to three digits."""
    return _precision(torch.backends.cuda.matmul, "tf32" if tf32 else "ieee")


@contextmanager
def full_float32() -> Iterator[None]:
    """Temporarily keep a GPU from rounding the factors of convolutions and products to TF32."""
    cudnn: Any = torch.backends.cudnn
    with ExitStack() as stack:
        # The others follow the first, unless they were set. Setting them would end that for good.
        for settings in (cudnn, cudnn.conv, cudnn.rnn, torch.backends.cuda.matmul):
            if settings.fp32_precision != "ieee":
                stack.enter_context(_precision(settings, "ieee"))
        yield


@contextmanager
def _precision(settings: Any, precision: str) -> Iterator[None]:
    before = settings.fp32_precision
    settings.fp32_precision = precision
    try:
        yield
    finally:
        settings.fp32_precision = "none"  # which follows the next more general switch
        if settings.fp32_precision != before:
            settings.fp32_precision = before


def _processor() -> str:
    """Return the CPU feature flags, or "" if the system does not report them."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return ""
    return next((line for line in lines if line.startswith(("flags", "Features"))), "")
