"""Plain functions as transforms."""

import pytest

from tests.support.plugins.plain_torch import Noise
from transforms.function import Function
from workflow.data.plugins import Call
from workflow.ingest import chain


def pick(arrays, record):
    return {"x": arrays[record]}


def test_a_frame_is_dropped_only_if_the_function_reads_a_record_that_it_lacks():
    frame = next(Noise().iterations(0, hosting=None))[0]

    def run(record):
        call = Call.of({"use": f"{__name__}:pick", "record": record}, "chain")
        stage = Function(function=call, records=("u", "v"), all_required=False, outputs={"x": None})
        return chain.run([stage], frame, seed=0)

    assert run("u").arrays["x"] == pytest.approx(frame.arrays["u"])
    assert run("v").reason == "missing: v"
    with pytest.raises(KeyError, match="typo"):
        run("typo")
