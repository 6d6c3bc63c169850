"""The released description of a host that has failed."""

from pkgutil import resolve_name
from types import SimpleNamespace

import pytest

from producers.parallel.ranks import CutOff
from producers.parallel.rendezvous import disconnection
from workflow.utils.tcp import MessageKind


@pytest.mark.parametrize("kind", [MessageKind.FAILED, MessageKind.CUT_OFF])
def test_only_the_kind_of_a_message_says_that_a_host_was_cut_off(kind):
    line = SimpleNamespace(receive=lambda *kinds, idle: (kind, b"is disconnected from its disk"))
    assert isinstance(disconnection(line, "host 1"), CutOff) == (kind is MessageKind.CUT_OFF)
    describe = resolve_name("producers.parallel.rendezvous:last_words")
    assert describe(line) == "failed: is disconnected from its disk"
