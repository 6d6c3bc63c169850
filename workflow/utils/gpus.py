"""Read and set the variables that say which GPUs a process may use, on NVIDIA and AMD."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
ORDINAL = "GPU_DEVICE_ORDINAL"
DEVICES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # of NVIDIA, AMD and WSL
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
