"""The part of `billow doctor` that explains how learners would exchange gradients."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workflow.averaging.schemes import Capabilities, choose_scheme, obstacles

INDENT = "\n" + 25 * " "  # the column of the doctor's results


def communication() -> str:
    """Describe the chosen schemes and, on a machine with GPUs, why the others are not."""
    from learners.peers.capabilities import survey

    devices, interfaces = survey()
    lines = explain(devices, interfaces)
    return INDENT.join(line for line in lines if devices[0].gpu or not line.startswith(" "))


def explain(devices: Sequence[Capabilities], interfaces: Sequence[str]) -> list[str]:
    """Return the choice of scheme for the default aggregation, with reasons.

    Args:
        devices: A learner on each GPU of the machine, or one on its CPU.
        interfaces: Its network interfaces other than loopback.
    """
    here, gpus = devices[0], sum(bool(device.gpu) for device in devices)
    apart = [here, replace(here, machine="other", gpu=here.gpu and "other")]
    cases = {"on this host": [here, devices[-1]], "between hosts like this": apart}
    if len(interfaces) > 1:
        listed = [replace(device, addresses=tuple(interfaces)) for device in apart]
        cases[f"with cluster.interfaces=[{', '.join(interfaces)}]"] = listed
    lines = [
        f"GPUs: {gpus}; NCCL: {'yes' if here.nccl else 'no'}; "
        f"network interfaces: {', '.join(interfaces) or 'only loopback'}"
    ]
    for case, learners in cases.items():
        rejected = obstacles(learners)
        chosen = choose_scheme(rejected)
        lines.append(f"{case}: {chosen} is chosen, as the first available scheme")
        for scheme, why in rejected.items():
            lines.append(f"  {scheme:14} {f'unavailable: {why}' if why else 'available'}")
    return lines
