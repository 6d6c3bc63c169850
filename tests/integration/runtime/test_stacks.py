"""The stacks of an actor are logged even if it hangs in native code."""

import ctypes
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.support.stream_kit import wait_for
from workflow.runtime import ray_executor

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_session")]


class Stuck:
    def hold_the_interpreter(self, sign):
        sign.touch()
        while True:
            ctypes.PyDLL(None).sleep(600)


@pytest.mark.parametrize("as_remote", [False, True])
def test_the_stack_names_the_function(tmp_path, monkeypatch, caplog, as_remote):
    made = ray_executor.RayExecutor(address=None, object_store_mb=256, cpus={}, gpus={})
    with closing(made) as executor:
        node, start = executor.start("learner-0", "learner", Stuck, {})
        process = executor.result(start)
        node.pid, node.host = process.pid, process.host
        executor.call(node, "hold_the_interpreter", tmp_path / "stuck")
        wait_for((tmp_path / "stuck").exists, "the call")
        if as_remote:  # a task on the actor's node then reads them
            monkeypatch.setattr(ray_executor, "socket", SimpleNamespace(gethostname=lambda: "far"))
            monkeypatch.setattr(ray_executor, "STACKS_S", 60.0)
        executor.log_stacks(node)
        monkeypatch.undo()
        executor.kill(node)
    assert "in hold_the_interpreter" in caplog.text
