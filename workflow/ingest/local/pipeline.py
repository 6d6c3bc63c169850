"""Turn the frames of one series into samples in the calling process.

    frame ──reorder──▶ compare with the contract ──▶ the member's transforms ──▶ sample

Every command but `billow run` goes through a `Pipeline`. A run spreads the same parts over its
actors: they describe and transform the frames, and `InFlight` compares the descriptions.
"""

from __future__ import annotations

import copy
import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from workflow.data.abilities.transform_abilities import NamesParameters, supports
from workflow.data.contract import DataContract
from workflow.data.contract.ranges import RangeCheck
from workflow.data.protocols import Transform
from workflow.data.types import QUIET, DropKind, Dropped, Frame, Sample
from workflow.errors import ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.contracts import (
    ContractCheck,
    FrameDescriber,
    with_known_detectors,
    with_known_grids,
    with_known_units,
)

log = logging.getLogger(__name__)

REASONS = 3  # for dropping boxes, that are reported


class DropReport(Counter[tuple[str, DropKind]]):
    """The number of boxes without a sample, by reason and kind."""

    def faults(self) -> list[tuple[str, int]]:
        """Return the reasons other than land and a time window's start, the most common first."""
        return [(reason, n) for (reason, kind), n in self.most_common() if kind not in QUIET]

    def no_samples(
        self, where: object, chain: Sequence[Transform], has: Iterable[str]
    ) -> DataError:
        """Return the error for a source, which `has` some records, that gave no sample."""
        contents = ", ".join(sorted(has))
        lacks = contents and chains.missing_records(chain, has)
        return DataError(
            f"{where}: no frame produced a sample. The transforms need "
            f"{', '.join(chains.required_records(chain))}"
            + (f"; the source contains {contents}." if contents else ".")
            + "".join(f" Most were dropped: {reason}." for (reason, _), _ in self.most_common(1))
            + (" If the records are spread over several series, list them all." if lacks else "")
        )


class Pipeline:
    """The state of the transforms for one series, which may hold an ensemble.

    Args:
        chain: The transforms, in order. They are copied.
        seed: Of their random draws.
        contract: That of a trained model. Data that does not fit it raises ConfigError. Without
            one, frames that do not fit the first are dropped, as in a run.
        where: Names the series in messages.
        stores: Whether time windows share their large frames, which makes them stored arrays.

    Attributes:
        windows: The time windows, if the chain has any.
        drops: What `sample` has dropped.
    """

    def __init__(
        self,
        chain: Sequence[Transform],
        *,
        seed: int,
        contract: DataContract | None = None,
        where: object = "",
        stores: bool = False,
    ) -> None:
        self._prepare = chains.prepare_stored if stores else chains.prepare
        if contract is not None and (names := contract.parameters):
            chain = [s.with_names(names) if supports(s, NamesParameters) else s for s in chain]
        if contract is not None:
            chain = with_known_units(chain, contract)
        self._chains = chains.MemberChains(chain)
        self._seed = seed
        self._model = contract
        self._where = f"{where}: " if where else ""
        self._describer = FrameDescriber(self._chains.shared)
        self._check = ContractCheck(self._chains.shared, contract, self._where)
        self._ranges = RangeCheck(contract or DataContract())
        self._has_begun = False
        self._latest = DataContract()
        self.drops = DropReport()
        self.windows = chains.time_windows(self._chains.shared)
        if self.windows is not None and contract is not None:
            self.windows.expect(contract)

    @property
    def contract(self) -> DataContract:
        """The given contract, with what the frames have added to it."""
        contract = self._check.contract
        return contract.including(self.windows.contract()) if self.windows else contract

    def own_contract(self) -> DataContract:
        """Return the contract with the grid of the latest frame, which may be another region."""
        contract = self.contract
        return replace(contract, dimensions={**contract.dimensions, **self._latest.dimensions})

    def with_seed(self, seed: int) -> Pipeline:
        """Return a copy of an unused pipeline for other draws, which repeats no warning."""
        other = copy.deepcopy(self, {id(one): one for one in (self._check, self._ranges)})
        other._seed = seed
        return other

    def admit(self, frame: Frame | Dropped) -> Frame | Dropped:
        """Return a frame in the model's order, if it fits the contract."""
        if isinstance(frame, Dropped):
            return frame
        if self._model is not None:
            frame = with_known_detectors(frame, self._chains.shared, self._model)
            frame = with_known_grids(frame, self._model)
            self._ranges.check(frame.parameters, self._where)
        first = not frame.member.step if frame.member else not self._has_begun
        self._has_begun = True
        self._latest = self._describer.describe(frame)
        refusal = self._check.refusal(self._latest, first=first)
        if refusal and self._model is not None:
            raise ConfigError(f"{self._where}{refusal}. Use data like that of the training.")
        return Dropped(key=frame.key, by="contract", reason=refusal) if refusal else frame

    def stages(self, frame: Frame) -> Sequence[Transform]:
        """Return the transforms that hold the state of a frame's member."""
        return self._chains.of(frame)

    def sample(self, frame: Frame | Dropped) -> Sample | Dropped:
        """Admit and transform the next frame."""
        made: Sample | Frame | Dropped = self.admit(frame)
        if isinstance(made, Frame):
            stages = self.stages(made)
            made = self._prepare(stages, made, seed=self._seed)
            if isinstance(made, Frame):
                made = chains.finish(stages, made, seed=self._seed)
        if isinstance(made, Dropped):
            self.drops[made.reason, made.kind] += 1
        return made

    def samples(self, frames: Iterable[Frame | Dropped], records: set[str]) -> Iterator[Sample]:
        """Yield the samples of all frames, and then warn of those that were dropped.

        Args:
            frames: The whole series.
            records: Those that it has, once it is read.

        Raises:
            DataError: There is no sample.
        """
        count = 0
        for made in map(self.sample, frames):
            if isinstance(made, Sample):
                count += 1
                yield made
        if not count and self.windows and self.windows.other_step:
            raise DataError(self._where + self.windows.step_mismatch())
        if not count:
            raise self.drops.no_samples(self._where[:-2], self._chains.shared, records)
        for reason, boxes in self.drops.faults()[:REASONS]:
            log.warning("%s%d frames dropped: %s", self._where, boxes, reason)
