"""Read the kernel's counters of a host and its processes. None of them needs privileges."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow.monitor.diagnosis import activity

Counters = dict[str, float]

NIC_COLUMNS = {
    "rx_bytes": 0,
    "rx_packets": 1,
    "rx_errors": 2,
    "rx_drops": 3,
    "tx_bytes": 8,
    "tx_packets": 9,
    "tx_errors": 10,
    "tx_drops": 11,
}
INFINIBAND = (
    "symbol_error",
    "port_rcv_errors",
    "link_downed",
    "link_error_recovery",
    "port_xmit_discards",
    "port_xmit_wait",
)
MAX_WAITS = 8  # peers reported per actor


def increase(now: Mapping[str, float], before: Mapping[str, float]) -> Counters:
    """Return the changes of counters, without the zeros."""
    changes = ((key, value - before.get(key, 0)) for key, value in now.items())
    return {key: round(change, 5) for key, change in changes if change}


class HostCounters:
    """Reads the counters below `root`. `missing` maps each unreadable source to the reason."""

    def __init__(self, interfaces: list[str], root: Path = Path("/")) -> None:
        self._interfaces, self._root = interfaces, root
        self._files: dict[str, int] = {}
        self._ports = sorted(root.glob("sys/class/infiniband/*/ports/*/counters"))
        self._sources: dict[str, Callable[[], Counters]] = {
            "nic": self._nics,
            "protocols": self._protocols,
            "pressure": self._pressure,
            "infiniband": self._infiniband,
        }
        self._before: dict[str, Counters] = {}
        self.missing: dict[str, str] = {}
        self.sample()

    def sample(self) -> dict[str, Counters]:
        """Return each source's increase since the previous call."""
        found = {}
        for name, source in list(self._sources.items()):
            try:
                now = source()
            except (OSError, ValueError, LookupError) as e:
                self.missing[name] = getattr(e, "strerror", None) or str(e)
                del self._sources[name]
                continue
            changes = increase(now, self._before.get(name, now))
            found[name] = {key: n for key, n in changes.items() if n > 0}  # counters can be reset
            self._before[name] = now
        return found

    def _text(self, path: str) -> str:
        if path not in self._files:
            self._files[path] = os.open(self._root / path, os.O_RDONLY)
        data = b""
        while len(more := os.pread(self._files[path], 2**14, len(data))) > 2**11:
            data += more  # /proc returns at most a page of whole lines at a time
        return (data + more).decode()

    def _nics(self) -> Counters:
        rows = dict(line.strip().split(":") for line in self._text("proc/net/dev").splitlines()[2:])
        return {
            f"{name}/{key}": int(values[column])
            for name in self._interfaces
            if (values := rows.get(name, "").split())
            for key, column in NIC_COLUMNS.items()
        }

    def _protocols(self) -> Counters:
        lines = self._text("proc/net/snmp").splitlines()
        tcp, udp = (
            dict(zip(*(line.split() for line in lines if line.startswith(name)), strict=True))
            for name in ("Tcp:", "Udp:")
        )
        return {
            "checksum_errors": int(tcp["InCsumErrors"]) + int(udp["InCsumErrors"]),
            "retransmits": int(tcp["RetransSegs"]),
            "resets": int(tcp["OutRsts"]),
        }

    def _pressure(self) -> Counters:
        """Return the seconds for which some tasks waited for a CPU, and all for memory or I/O."""
        return {
            f"{name}_s": int(self._text(f"proc/pressure/{name}").split()[word][6:]) / 1e6
            for name, word in (("cpu", 4), ("memory", 9), ("io", 9))
        }

    def _infiniband(self) -> Counters:
        found: Counters = {}
        for port in self._ports:
            for name in INFINIBAND:
                with suppress(OSError, ValueError):  # adapters differ in what they count
                    key = f"{port.parts[-4]}/{port.parts[-2]}/{name}"
                    found[key] = int(self._text(f"{port}/{name}"))
        if not found:
            raise LookupError("no adapter with counters")
        return found


class ProcessCounters:
    """Reads the counters of a process's main thread. A reused process id is never read."""

    def __init__(self, pid: int) -> None:
        self.pid, self._files = pid, dict[str, int]()
        paths = {name: f"/proc/{pid}/task/{pid}/{name}" for name in ("stat", "schedstat")}
        for name, path in (paths | {"activity": activity.locate(pid) or ""}).items():
            with suppress(OSError):
                self._files[name] = os.open(path, os.O_RDONLY)
        self._states = ""
        self._totals: Counters = {}
        self._waits: Counters = {}
        self.sample()

    def _stat(self) -> bytes:
        try:
            return os.pread(self._files["stat"], 1024, 0).rpartition(b") ")[2] or b"X"
        except OSError, KeyError:
            return b"X"

    def note_state(self) -> None:
        """Remember the current state letter, as `ps` shows it."""
        self._states += chr(self._stat()[0])

    def sample(self) -> dict[str, Any]:
        """Return the states and the increase of the counters since the previous call."""
        stat = self._stat().split()
        found: dict[str, Any] = {"pid": self.pid, "states": self._states + stat[0].decode()}
        self._states = ""
        if stat[0] in b"XZ":
            return found
        found["resident_bytes"] = int(stat[21]) * os.sysconf("SC_PAGE_SIZE")
        totals: Counters = {"major_faults": int(stat[9])}
        with suppress(OSError, KeyError, ValueError):
            running_ns, runnable_ns, _ = os.pread(self._files["schedstat"], 128, 0).split()
            totals |= {"cpu_s": int(running_ns) / 1e9, "runnable_s": int(runnable_ns) / 1e9}
        if "activity" in self._files:
            now = activity.read(self._files["activity"])
            totals |= now.totals
            if waits := increase(now.waits_s, self._waits):
                found["waits_s"] = dict(sorted(waits.items(), key=lambda w: -w[1])[:MAX_WAITS])
            if now.computing_s:
                found["computing_s"] = round(now.computing_s, 4)
            if now.stage:
                found["stage"] = now.stage
            self._waits = now.waits_s
        found |= increase(totals, self._totals)
        self._totals = totals
        return found

    def close(self) -> None:
        for file in self._files.values():
            os.close(file)
