"""Read and set the variables that say which GPUs a process may use, on NVIDIA and AMD."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
ORDINAL = "GPU_DEVICE_ORDINAL"
DEVICES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # of NVIDIA, AMD and WSL
AMD_NODES = Path("/sys/class/kfd/kfd/topology/nodes")  # one for each CPU socket and each GPU
RENDERERS = Path("/sys/class/drm")  # lists GPUs of any make, also those that a cgroup hides
RESERVED = "BILLOW_RESERVED_GPUS"  # set in an actor for which Ray has reserved GPUs


def is_amd(environment: Mapping[str, str]) -> bool:
    """Return whether the variables list AMD GPUs. Slurm sets all of them for an unknown make."""
    driver = os.path.exists("/dev/kfd") and not os.path.exists("/dev/nvidiactl")
    return bool({HIP, ROCR} & environment.keys()) and (driver or CUDA not in environment)


def listed(environment: Mapping[str, str] = os.environ) -> list[str] | None:
    """Return the IDs of the GPUs that the variables allow, or None if none is set."""
    if not is_amd(environment):
        return _split(environment[CUDA]) if CUDA in environment else None
    if HIP in environment:
        return _split(environment[HIP])
    return [str(i) for i in range(len(_split(environment[ROCR])))]  # HIP counts within ROCR's list


def only(ids: Sequence[str], environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the variables that restrict a process to some of the `listed` GPUs."""
    names = [CUDA, *[HIP] * bool({HIP, ROCR} & environment.keys() or not ids)]
    return dict.fromkeys([*names, *environment.keys() & {ORDINAL}], ",".join(ids))


def share(ids: Sequence[str], rank: int, ranks: int) -> list[str]:
    """Return a rank's GPUs. If there are too few, ranks take them in turn."""
    each = len(ids) // ranks
    if each or not ids:
        return list(ids[rank % ranks * each :][:each])
    return [ids[rank % len(ids)]]


def _split(text: str) -> list[str]:
    return [one for one in text.split(",") if one not in ("", "-1", "NoDevFiles")]


def may_exist() -> bool:
    """Return whether this machine seems to have a GPU, without loading its driver."""
    return bool(listed()) or any(map(os.path.exists, DEVICES))


def has_hardware() -> bool:
    """Return whether this machine has a GPU, even one that this process cannot use."""
    return may_exist() or any(RENDERERS.glob("renderD*")) or bool(installed())


def installed() -> dict[str, str]:
    """Return the variable that lists all GPUs whose driver answers, or none without such GPUs."""
    for name, count in ((CUDA, _count_nvidia()), (HIP, _count_amd())):
        if count:
            return {name: ",".join(map(str, range(count)))}
    return {}


def _count_nvidia() -> int:
    try:
        library = ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return 0
    count = ctypes.c_uint()
    if library.nvmlInit_v2() == 0:
        library.nvmlDeviceGetCount_v2(ctypes.byref(count))
        library.nvmlShutdown()
    return count.value


def _count_amd() -> int:
    count = 0
    for file in AMD_NODES.glob("*/gpu_id"):
        with suppress(OSError):  # a cgroup hides that GPU
            count += file.read_text().strip() != "0"
    return count
