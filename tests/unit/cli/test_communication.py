"""The choice of a communication scheme, as `billow doctor` explains it."""

import re

import pytest

from workflow.averaging.schemes import Capabilities
from workflow.commands.cli.communication import communication, explain


@pytest.mark.parametrize(
    ("gpus", "nccl", "interfaces", "chosen", "reason"),
    [
        ([""], True, [], "shared_memory gloo", "not every learner has a GPU"),
        ([""], False, ["ib0", "ib1"], "shared_memory gloo multi_link", "lists fewer than two"),
        (["a"], True, ["ib0"], "shared_memory nccl", "learners share a GPU"),
        (["a", "b"], False, ["ib0"], "shared_memory gloo", "built without NCCL"),
        (["a", "b"], True, ["ib0", "ib1"], "nccl nccl nccl", "on several hosts"),
    ],
)
def test_the_choice_and_its_reasons(gpus, nccl, interfaces, chosen, reason):
    devices = [Capabilities(machine="m", addresses=("x",), gpu=gpu, nccl=nccl) for gpu in gpus]
    text = "\n".join(explain(devices, interfaces))
    assert re.findall(r"(\w+) is chosen", text) == chosen.split()
    assert reason in text


def test_this_machine_offers_shared_memory():
    assert "on this host: shared_memory is chosen" in communication()
