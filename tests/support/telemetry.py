"""Snapshots of an imaginary cluster with one learner per host."""

import math

from workflow.monitor.diagnosis.diagnoser import Diagnoser
from workflow.monitor.diagnosis.models import load_classifier


class Cluster:
    def __init__(self, hosts=4, *, delay_s=2e-5, gradient_s=0.01):
        self.hosts = [f"n{i}" for i in range(hosts)]
        self.delay_s, self.gradient_s, self.t = delay_s, gradient_s, 1e9
        self.diagnoser = Diagnoser(load_classifier())
        self.result = self.diagnoser.result

    def report(self, i):
        count = len(self.hosts)
        peers = {(i + step) % count for step in (-2, -1, 1, 2)} - {i}
        probes = {
            f"n{j}:eth0": {"received": 4, "lost": 0, "silence_s": 0.14, "queue_s": 1e-5}
            | dict.fromkeys(("delay_s", "large_delay_s"), self.delay_s + 7.0 * (i - j))  # clocks
            for j in peers
        }
        tcp = {"segments": 500, "received_bytes": 1e6, "busiest_bytes": 1e6, "bytes_per_s": 1e9}
        process = {"pid": 100 + i, "states": "RSRS", "cpu_s": 0.3, "gradients": 4}
        return {
            "host": f"n{i}",
            "interval_s": 0.5,
            "lags_s": [1e-4] * 4,
            "missing": {},
            "probes": {"eth0": probes},
            "tcp": {peer: tcp | {"rtt_us": 2e6 * self.delay_s} for peer in probes},
            "processes": {
                f"learner-{i}": process | {"log_compute_s": 4 * math.log(self.gradient_s)}
            },
        }

    def run(self, seconds, *changes):
        """Feed snapshots, each altered by the changes, and return all (culprit, type) so far."""
        for _ in range(round(2 * seconds)):
            self.t += 0.5
            snapshot = {
                "t": self.t,
                "driver": "n0",
                "last": False,
                "step": int(self.t - 1e9) + 1,
                "free_bytes": 2**40,
                "hosts": {host: ["eth0"] for host in self.hosts},
                "actors": {f"learner-{i}": (host, 100 + i) for i, host in enumerate(self.hosts)},
                "reports": [self.report(i) for i in range(len(self.hosts))],
                "facts": [],
            }
            for change in changes:
                change(snapshot)
            self.diagnoser.take(snapshot)
        return [(one.culprit, one.type) for one in self.result.incidents]


def learner(i, **values):
    return lambda snapshot: snapshot["reports"][i]["processes"][f"learner-{i}"].update(values)


def links(snapshot, *hosts):
    """Yield (probe, tcp) of every direction whose ends include all the hosts."""
    for report in snapshot["reports"]:
        for peer, probe in report["probes"]["eth0"].items():
            if set(hosts) <= {report["host"], peer.partition(":")[0]}:
                yield probe, report["tcp"][peer]


def delayed(*hosts):
    def change(snapshot):
        for probe, tcp in links(snapshot, *hosts):
            probe["delay_s"] += 0.01
            probe["large_delay_s"] += 0.01
            tcp["rtt_us"] += 2e4

    return change


def silent(host, *, tcp_flows):
    def change(snapshot):
        for probe, tcp in links(snapshot, host):
            probe.clear()
            probe.update(received=0, lost=0, silence_s=3.0)
            if not tcp_flows:
                tcp.clear()
        snapshot["reports"] = [r for r in snapshot["reports"] if r["host"] != host]

    return change
