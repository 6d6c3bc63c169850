"""A failed step is reported with its cause, and not with what the other ranks saw of it."""

import pytest

from learners.peers.transport import ExchangeFailed, peer_disconnected
from learners.peers.worker import _exchange_fault
from workflow.averaging.blocks import Fault


@pytest.mark.parametrize("text", ["", "connection reset"])
def test_a_cause_precedes_the_disconnections_that_follow_it(text):
    cause = _exchange_fault(ExchangeFailed("the message from rank 2 is damaged"))
    assert min([_exchange_fault(peer_disconnected(text)), cause], key=Fault.order) is cause
