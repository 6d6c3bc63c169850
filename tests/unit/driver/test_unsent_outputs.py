"""The outputs that a dead `Writer` never sent are counted once, whichever generation sees them."""

from types import SimpleNamespace

import pytest

import billow
from workflow.driver.source import source_restarts
from workflow.driver.source.source_restarts import SourceSupervisor
from workflow.ingest.messages import IterationInfo
from workflow.ingest.scheduling.reconcile import ArrivalOrder
from workflow.state.ledger import Ledger

GIVEN = 3


@pytest.mark.parametrize("generations", [[0], [2], [0, 0], [0, 1], [2, 0], [0, 0, 2]], ids=str)
def test_generations_that_share_a_contact_count_its_outputs_once(generations, monkeypatch):
    monkeypatch.setattr(source_restarts.StepRange, "outputs_given", lambda *_: GIVEN)
    ledger, boxes = Ledger(), [billow.Box(index=0, offset=(), extent=())]
    ingest = SimpleNamespace(contact=SimpleNamespace(path="s.sst", text="a"), over=lambda: True)
    supervisor = SimpleNamespace(
        source=SimpleNamespace(live=True),
        _config=SimpleNamespace(source=SimpleNamespace(contact="s.sst")),
        _ingest=ingest,
        _counted=None,
        _counted_in=None,
    )
    for generation, arrivals in enumerate(generations, 1):
        order = ArrivalOrder(f"s#{generation}", ledger, foreign=True)
        ingest.in_flight = SimpleNamespace(order=order)
        for step in range(arrivals):
            order.report(
                IterationInfo(
                    number=step, time_s=0, boxes=boxes, records=(), size_bytes=0, steps=[step]
                )
            )
        for _ in range(2):  # in each turn of the driver
            SourceSupervisor._count_unsent_outputs(supervisor)
    assert sum(ledger.unnumbered.values()) == GIVEN - sum(generations)
