"""Name and test the device on which a learner computes."""

from __future__ import annotations

import os
import socket

import torch

from workflow.errors import ConfigError
from workflow.system import gpus


def describe_device(device: torch.device) -> str:
    """Return a text such as "GPU 2 of n1 (NVIDIA A100)", or "CPU"."""
    if device.type != "cuda":
        return "CPU"
    index = device.index or 0
    number = [*(gpus.listed() or ())[index : index + 1], index][0]
    return f"GPU {number} of {socket.gethostname()} ({torch.cuda.get_device_name(device)})"


def check_reserved_gpu() -> None:
    """Raise ConfigError if a GPU is reserved for this process, but PyTorch cannot compute on it."""
    if (reserved := os.environ.get(gpus.RESERVED)) and (why := gpu_problem(torch.device("cuda"))):
        raise ConfigError(
            f"it holds GPU {reserved}, but {why}. Install a build of PyTorch for this GPU and its "
            "driver. To use the CPU, set cluster.gpus={learner: 0}, or hide the GPUs with "
            f"{gpus.CUDA}= and {gpus.HIP}=."
        )


def gpu_problem(device: torch.device) -> str:
    """Run a matrix product on a GPU, and return why that failed or "" if it did not."""
    version, build = torch.__version__, torch.version
    if not torch.cuda.is_available():
        if not (build.cuda or build.hip):
            return f"PyTorch {version} is built for the CPU only"
        if bool(build.hip) != gpus.is_amd(os.environ) and os.path.exists("/dev/kfd"):
            return f"PyTorch {version} is built for CUDA, and this host has AMD GPUs"
    try:
        ones = torch.ones(8, 8, device=device)
        total = (ones @ ones).sum().item()
    except (RuntimeError, AssertionError) as e:
        return f"PyTorch {version} cannot use it: {str(e).strip().splitlines()[0]}"
    return "" if total == 8**3 else f"a matrix product on it gave {total} instead of {8**3}"


def is_on_host(values: torch.Tensor) -> bool:
    """Choose between equivalent operations. Tests replace it to run those of a GPU on a CPU."""
    return values.is_cpu
