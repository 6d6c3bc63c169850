"""The kinds of failure, with what each means and what to do about it."""

from __future__ import annotations

from typing import NamedTuple


class Kind(NamedTuple):
    """`symptoms` are the features that can support a verdict, most specific first."""

    meaning: str
    advice: str
    symptoms: tuple[str, ...] = ()


KINDS = {
    "nic_slow": Kind(
        "the interface has lost bandwidth",
        "Check the negotiated speed with ethtool, and look for other traffic on the port.",
        ("frame_delay", "queue_delay", "rate_drop"),
    ),
    "loss": Kind(
        "packets are lost",
        "Check the discard counters of the switch port, and the cable.",
        ("probe_loss", "retransmits", "nic_drops"),
    ),
    "corrupt": Kind(
        "packets are corrupted",
        "Reseat or replace the cable or transceiver.",
        ("checksum_errors", "probe_loss", "retransmits"),
    ),
    "delay": Kind(
        "packets are delayed",
        "Check the route to this host, and the queues of its switch port.",
        ("delay",),
    ),
    "flap": Kind(
        "the link goes down repeatedly",
        "Look for carrier changes in dmesg. Reseat or replace the cable.",
        ("probe_loss", "backoff"),
    ),
    "link_down": Kind(
        "nothing arrives",
        "Check that the host is running, and that its interface and switch port are up.",
        ("silence", "backoff"),
    ),
    "mtu_blackhole": Kind(
        "large frames vanish while small ones arrive",
        "Use the same MTU on this interface, its switch port and its peers.",
        ("large_loss",),
    ),
    "hang": Kind(
        "the process makes no progress",
        "Inspect it with `py-spy dump`. Lower learners.timeout_s to replace learners sooner.",
        ("suspended_for", "overdue"),
    ),
    "crash": Kind(
        "the process died",
        "Look for an out-of-memory kill in dmesg or in the batch system's log.",
        ("died",),
    ),
    "cpu_slow": Kind(
        "it computes too slowly",
        "Look for other jobs, a CPU quota or thermal throttling on its host.",
        ("suspended", "slowdown", "lag"),
    ),
    "byz_flip": Kind(
        "its results are wrong",
        "Test its host's memory and GPU. `billow replay-step` recomputes a contested step.",
        ("outvoted",),
    ),
    "mem_pressure": Kind(
        "the host is short of memory", "Set replay.memory_mb, or run fewer actors on this host."
    ),
    "disk_full": Kind(
        "the run folder's disk is full", "Free disk space, or lower learners.keep_checkpoints."
    ),
}
NETWORK = ("nic_slow", "loss", "corrupt", "delay", "flap", "link_down", "mtu_blackhole")
# The classifier's outputs. The first means that a node is healthy or merely affected.
CLASSES = ("none", *NETWORK, "hang", "crash", "cpu_slow", "byz_flip")
