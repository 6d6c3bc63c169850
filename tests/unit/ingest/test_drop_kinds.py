"""The kind of a drop decides what follows from it, whatever its reason says."""

import dataclasses

import numpy as np
import pytest

from transforms.fields import NextStep
from transforms.subsample import Subsample
from workflow.data.types import Box, Dropped, Frame
from workflow.ingest import chain as chains
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.scheduling.outcomes import OutcomeLog
from workflow.state.journal import Journal
from workflow.state.ledger import Ledger


def frame(iteration=0, size=4, value=1.0):
    return Frame(
        stream="s",
        iteration=iteration,
        time_s=float(iteration),
        dt_s=1.0,
        box=Box(index=0, offset=(0,), extent=(size,)),
        arrays={"u": np.arange(size, dtype=np.float32) + value, "e/weighting": np.empty(0)},
    )


@dataclasses.dataclass
class Stage:
    outputs: dict | None

    def needs(self):
        return ("u",)

    def makes(self):
        return {"x": (2,)}

    def apply(self, frame, rng):
        if self.outputs is None:
            raise ValueError("the solver did not produce the expected shape")
        return dataclasses.replace(frame, arrays=self.outputs)


@pytest.mark.parametrize(
    ("stage", "kind"),
    [
        (Stage(None), "error"),
        (Stage({}), "misdeclared"),
        (Stage({"x": np.ones(3)}), "misdeclared"),
        (Stage({"x": np.full(2, np.inf)}), "non_finite"),
        (Subsample(particles=4), "empty"),
    ],
)
def test_a_chain_gives_the_kind_of_a_drop(stage, kind):
    assert chains.run([stage], frame(), seed=0).kind == kind


def test_the_start_of_a_time_window_is_no_fault():
    pipeline = Pipeline([NextStep(records=["u"], period=1)], seed=0)
    frames = [frame(0), frame(1), frame(5), frame(6, value=np.inf)]

    kinds = [getattr(pipeline.sample(one), "kind", None) for one in frames]

    assert kinds == ["no_window", None, "defect", "non_finite"]
    assert len(pipeline.drops.faults()) == 2


@pytest.mark.parametrize("reason", ["no time window", "empty species e", "other words"])
@pytest.mark.parametrize(
    ("kind", "unusable", "warnings"), [("no_window", 0, 0), ("empty", 0, 1), ("defect", 1, 1)]
)
def test_only_defects_count_against_the_limit(tmp_path, caplog, reason, kind, unusable, warnings):
    ledger, key = Ledger(), frame().key
    ledger.produced(key)
    with Journal(tmp_path / "run.jsonl", "driver") as journal:
        outcomes = OutcomeLog(ledger, journal)
        outcomes.dropped([Dropped(key=key, by="mine", reason=reason, kind=kind)])

    assert (outcomes.unusable, len(caplog.records)) == (unusable, warnings)
