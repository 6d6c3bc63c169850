import subprocess

import psutil

from workflow.monitor.memory import MemorySampler
from workflow.system.processes import kill_tree


def test_the_sampler_finds_a_grandchild_that_starts_after_its_first_sample():
    sampler = MemorySampler(None, dict)
    before = sampler._descendants()
    with subprocess.Popen(
        ["sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE
    ) as child:
        grandchild = int(child.stdout.readline())
        found = sampler._descendants()
        kill_tree(child.pid)
    assert found - before >= {child.pid, grandchild}
    assert found.isdisjoint([1, psutil.Process().pid, psutil.Process().ppid()])
    assert sampler._descendants().isdisjoint([child.pid, grandchild])
