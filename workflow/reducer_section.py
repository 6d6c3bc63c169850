"""The `reducer` section of a config."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from workflow.plugins import parse_number
from workflow.sections import PlugIn, Seconds, Section, SmallCount, Steps

MAX_REDUCERS = 256  # the size of an all-reduce schedule is quadratic in this


class Reducer(Section):
    """How the learners' gradients are aggregated into one update."""

    KEY = "reducer"

    use: str | None = Field(
        None, description="Class that implements a reducer. By default chosen from the other keys."
    )
    redundancy: SmallCount | str | PlugIn = Field(
        1,
        description="Odd number of learners that compute each micro-batch and vote on it; 1 "
        "disables voting. `Adaptive` uses 1 with audits, and more after a "
        "disagreement.",
    )
    tolerance: Annotated[float, Field(gt=0, lt=1)] | None = Field(
        None,
        description="With voting: largest difference, relative to their norm, at which gradients "
        "from different hardware agree. By default only identical machines vote "
        "together.",
    )
    placement: str | PlugIn = Field(
        "Redrawn",
        description="With voting: how learners are grouped. `Redrawn` (new groups every step), "
        "`Fixed`, `Latin` (Latin squares of prime order), or a plug-in.",
    )
    liars: SmallCount | None = Field(
        None,
        description="With voting: maximum number of Byzantine learners. By default just under "
        "half.",
    )
    count: Annotated[int, Field(ge=1, le=MAX_REDUCERS)] = Field(
        1, description="Number of reducers that share the aggregation."
    )
    copies: Annotated[int, Field(ge=1, le=MAX_REDUCERS)] = Field(
        1,
        description="Odd number of groups of `count` reducers that each compute the update. The "
        "bitwise majority is used, so 3 tolerates one Byzantine group.",
    )
    attacks: dict[int, PlugIn] = Field(
        {}, description="With replicas: Attack plug-ins by reducer index, for experiments."
    )
    sends: Literal["update", "weights"] = Field(
        "update",
        description="What learners receive. With `weights`, each reducer runs the optimizer on "
        "its shard.",
    )
    averaging: str | PlugIn = Field(
        "Cheapest",
        description="All-reduce schedule of several reducers: `Cheapest`, `Direct`, `Ring`, "
        "`Grid`, or a plug-in such as `{use: workflow.averaging:Mesh, rows: 2, "
        "columns: 4}`.",
    )
    compression: PlugIn | None = Field(
        None, description="Compression plug-in for the traffic between reducers."
    )
    rule: str | PlugIn = Field(
        "mean",
        description="Aggregation rule: a name in `learners.reducers`, such as `median`, or a "
        "plug-in.",
    )
    quorum: Annotated[float, Field(gt=0)] = Field(
        0.5,
        description="Gradients required for an update: a fraction if below 1, otherwise a count.",
    )
    deadline_s: Seconds = Field(
        20.0, description="Seconds to wait for the gradients of one training step."
    )
    max_skipped: Steps = Field(
        20, description="Maximum number of consecutive training steps without an update."
    )

    @field_validator("redundancy", mode="before")
    @classmethod
    def _quoted_number(cls, value: object) -> object:
        return parse_number(value) if isinstance(value, str) else value

    @model_validator(mode="after")
    def _checked(self) -> Reducer:
        if self.copies % 2 == 0:
            raise ValueError(f"replicas must be an odd number (got {self.copies})")
        if self.count == 1 and self.averaging != "Cheapest":
            raise ValueError(
                "averaging has no effect with one reducer. Remove it, or set count to 2 or more"
            )
        against = {
            "tolerance": self.tolerance is not None,
            "sends": self.sends == "weights",
            "compression": self.compression is not None,
        }
        if self.copies > 1 and (key := next((key for key, given in against.items() if given), "")):
            raise ValueError(
                f"replicas cannot be combined with '{key}', because their updates are compared "
                "bit for bit. Remove one of the two"
            )
        there = self.copies * self.count if self.copies > 1 else 0
        if wrong := [i for i in self.attacks if not 0 <= i < there]:
            raise ValueError(
                f"attacks names reducer {wrong[0]}, but there are {there} replicated reducers "
                "(replicas x count)"
            )
        return self

    @model_validator(mode="after")
    def _with_votes(self) -> Reducer:
        of_votes = {
            "tolerance": self.tolerance is not None,
            "max_byzantine": self.liars is not None,
            "placement": self.placement != "Redrawn",
        }
        if not self.votes and (idle := [key for key, given in of_votes.items() if given]):
            raise ValueError(
                f"{', '.join(idle)}: has no effect without voting. Remove it, or set redundancy: 3"
            )
        if self.quorum > 1 and self.quorum % 1:
            raise ValueError(
                f"quorum must be a fraction below 1 or a whole number (got {self.quorum:g})"
            )
        return self

    @model_validator(mode="after")
    def _odd(self) -> Reducer:
        if isinstance(self.redundancy, int) and self.redundancy % 2 == 0:
            raise ValueError(
                f"redundancy must be an odd number (got {self.redundancy}); an even number costs "
                "more and tolerates no more Byzantine learners"
            )
        return self

    @property
    def votes(self) -> bool:
        """Whether learners vote on what they computed."""
        return self.redundancy != 1

    def most_liars(self, learners: int) -> int:
        """Return the number of Byzantine learners that voting assumes."""
        return self.liars or max(1, (learners - 1) // 2)

    def wanted(self, learners: int) -> int:
        """Return the number of gradients that make a quorum."""
        if self.quorum >= 1:
            return int(self.quorum)
        return max(1, int(-(-learners * self.quorum // 1)))
