"""The sections of a config: the type, default, limits and description of every key.

Checks within one section are here; checks across sections are in `workflow.config.loader`.
"""

from __future__ import annotations

import logging
from typing import Annotated, Any, ClassVar, Literal

from pydantic import (
    BeforeValidator,
    Field,
    field_validator,
    model_validator,
)

from workflow.config.section import (
    MAX_STEPS,
    ConfigSection,
    Count,
    CountOrZero,
    Devices,
    Kind,
    Location,
    Name,
    PlugIn,
    Rate,
    Seconds,
    SmallCount,
    Steps,
    StepsOrZero,
    Text,
)
from workflow.config.source import SecondaryStreamConfig as SecondaryStreamConfig
from workflow.config.source import SourceConfig as SourceConfig
from workflow.config.source import StreamConfig as StreamConfig
from workflow.data.plugins import (
    MAX_COUNT,
    MAX_REPEATS,
    MAX_SIZE,
    parse_number,
)

log = logging.getLogger(__name__)

MAX_REDUCERS = 256  # the size of an all-reduce schedule is quadratic in this
LEAST_RECENT = 10  # samples in a recent buffer of the default size


class TransformsConfig(ConfigSection):
    """Actors that turn frames into samples in transit."""

    count: SmallCount = Field(
        2,
        description="Number of transform actors. For files whose outputs are one box of less "
        "than 128 KiB, the default is 1.",
    )
    chain: Annotated[list[PlugIn], Field(min_length=1)] = Field(
        description="Transform plug-ins, applied to each frame in order."
    )
    assignment: str | PlugIn = Field(
        "SameHostFirst",
        description="How boxes are assigned to actors: `SameHostFirst`, `RoundRobin`, `Balanced`, "
        "`Broadcast`, or a plug-in such as `{use: workflow.ingest.assignments:Slabs, axis: "
        "y}`. If the whole domain is one tile, the default is `RoundRobin`.",
    )
    boxes_per_actor: Count | None = Field(
        None,
        description="Maximum number of boxes that an actor reads per output. Unlimited by default. "
        "The boxes [take turns](replay.md#many-ranks).",
    )
    normaliser: PlugIn | None = Field(
        None,
        description="Normaliser plug-in that scales samples for training. With field "
        "transforms, the default is a `ChannelNormaliser`, and `null` keeps the raw values. "
        "Settings without `use`, such as `{raw: [target]}`, apply to that default.",
    )
    prefetch: Count = Field(
        4,
        description="Number of transformed outputs that may wait for the replay buffer. For "
        "files whose outputs are one box of less than 128 KiB, the default is 32. Many readers "
        "may exceed it; see "
        "[leases](development/architecture.md#leases).",
    )
    timeout_s: Seconds = Field(
        20.0, description="Seconds before an unresponsive transform actor is replaced."
    )
    plasma_preview: bool = Field(
        True, description="Periodically sample fields and density for the live page."
    )


def _as_list(given: object) -> object:
    return [given] if isinstance(given, str | dict) else given


class ValidationConfig(ConfigSection):
    """Validation data: outputs that are never used for training.

    They cover the whole simulated time, so the loss on each of them measures
    forgetting. The summary's `loss_first` and `loss_last` are validation losses.
    """

    data: Annotated[list[Location | dict[str, Any]], BeforeValidator(_as_list)] = Field(
        [],
        description="A [fixed validation set](scores.md#a-fixed-validation-set): files or "
        "configs, as for `billow evaluate --on`, or a config itself. Nothing is then held out.",
    )
    baselines: list[Name] = Field(
        [],
        description="Arrays of a sample that estimate its target, such as a classical closure. "
        "The model is [compared with them](scores.md#baselines-of-a-field).",
    )
    quantities: Annotated[list[Text], BeforeValidator(_as_list)] = Field(
        [],
        description="Functions, as `module:name`, that give a number for a simulation. The verdict "
        "[compares it](costly-physics.md#your-own-quantity) between the model and the solver.",
    )
    every: Annotated[int, Field(ge=2, le=MAX_STEPS)] = Field(
        6,
        description="One in this many outputs is used for validation, and "
        "[fewer of a long stream](scores.md#held-out-outputs). `NextStep` "
        "multiplies the default by `history + unroll - 1`.",
    )
    windows: Annotated[int, Field(ge=2, le=MAX_SIZE)] = Field(
        16, description="Maximum number of validation outputs kept, spread evenly over the run."
    )
    last: Annotated[int, Field(ge=0, le=MAX_SIZE)] = Field(
        0,
        description="The [last outputs](scores.md#the-last-outputs) of a single simulation that "
        "are never trained on. Without them, its verdict claims no win. `init` writes 4.",
    )
    max_samples: Count = Field(
        256, description="Maximum number of samples kept, divided equally among those outputs."
    )
    evaluate_every: Steps = Field(50, description="Training steps between evaluations.")
    evaluate_samples: Count = Field(
        64, description="Samples per evaluation during training, divided equally among the outputs."
    )
    keep_best: bool = Field(
        False,
        description="Keep the checkpoint with the lowest validation loss, and use it for "
        "evaluation, export and inference.",
    )
    patience: Count | None = Field(
        None,
        description="Stop after this many checkpoints without a lower validation loss. Implies "
        "`keep_best`.",
    )
    criterion: Text | None = Field(
        None,
        description="The number that `keep_best` and `patience` minimise: a loss term, or one that "
        "a [callback](pytorch.md#callbacks) returns. Implies `keep_best`.",
    )

    @property
    def last_outputs(self) -> int:
        """Nothing is held out beside a fixed set."""
        return 0 if self.data else self.last

    @property
    def ranks_checkpoints(self) -> bool:
        """Whether the best checkpoint is determined."""
        return bool(self.keep_best or self.patience or self.criterion)

    @model_validator(mode="after")
    def _some_of_each(self) -> ValidationConfig:
        if not self.data and min(self.max_samples, self.evaluate_samples) < self.windows:
            raise ValueError(
                f"'max_samples' ({self.max_samples}) and 'evaluate_samples' "
                f"({self.evaluate_samples}) must be at least 'windows' ({self.windows}), so that "
                "every window has a sample"
            )
        return self


class ReplayRatioRange(ConfigSection):
    """An adaptive number of training batches per sample.

    The sequence of batches then depends on timing; the journal records it as replay/pace.
    """

    min: Rate = Field(description="Batches per sample while new samples are waiting.")
    max: Rate = Field(description="Maximum batches per sample while no new samples are waiting.")

    @model_validator(mode="after")
    def _in_order(self) -> ReplayRatioRange:
        if self.min > self.max:
            raise ValueError(f"min ({self.min:g}) must not exceed max ({self.max:g})")
        return self


class ReplayConfig(ConfigSection):
    """The replay buffer: one shard per micro-batch, each with recent samples and a reservoir."""

    use: str = Field("learners.replay:Shard", description="Class that implements a replay shard.")
    micro_batches: SmallCount | None = Field(
        None,
        description="Number of micro-batches, each with its own replay shard. By default one per "
        "learner.",
    )
    recent: Count | None = Field(
        None,
        description="Number of most recent samples that each shard holds. By default its part of "
        "an output, up to 1 GiB, but at least 10 and their share of a micro-batch.",
    )
    reservoir: CountOrZero = Field(
        200, description="Number of older samples that each shard holds; 0 disables replay."
    )
    batch_size: Annotated[int, Field(ge=1, le=MAX_SIZE)] = Field(
        8, description="Samples per micro-batch, that is, per learner and training step."
    )
    augment: list[PlugIn] = Field(
        [],
        description="[Random transforms](fields.md#random-transforms), such as `Patch`, that are "
        "drawn anew each time that a sample is used.",
    )
    replay_fraction: Annotated[float, Field(ge=0, le=1)] = Field(
        0.5,
        description="Average fraction of a micro-batch drawn from the reservoir; the rest are "
        "recent samples. After the stream's end, all stored samples are drawn evenly.",
    )
    keep: str | PlugIn = Field(
        "Uniform",
        description="Admission policy of a full reservoir: `Uniform`, `RegimeBalanced`, "
        "`Everyone` or `TimeBalanced`.",
    )
    draw: str | PlugIn = Field(
        "Uniform", description="Sampling policy of the reservoir: `Uniform` or `ByLoss`."
    )
    evict: str | PlugIn = Field(
        "Uniform",
        description="Eviction policy: `Uniform`, `RegimeBalanced`, `Oldest`, `TimeBalanced` "
        "or `ByLoss`.",
    )
    batches_per_sample: Rate | ReplayRatioRange = Field(
        4.0,
        description="Micro-batches that a shard serves per inserted sample. A range such as "
        "`{min: 1, max: 16}` adapts to the speed of the simulation.",
    )
    stall_budget: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None,
        description="Fraction of the time for which training may hold the simulation up, such as "
        "0.05. Fewer batches per sample are then trained if necessary, which depends on timing. "
        "Ignored if `source.contact` names files.",
    )
    checkpoint_budget: Annotated[float, Field(ge=0, le=1)] | None = Field(
        None,
        description="Fraction of the bytes read that periodic checkpoints may write, such as 0.05. "
        "They then [leave out large frames](large-simulation.md#the-disk). A stop saves all.",
    )
    memory_mb: Annotated[float, Field(gt=0, le=MAX_COUNT)] | None = Field(
        None,
        description="MiB of samples that a shard holds in [memory](replay.md#memory); the rest "
        "goes to disk. By default, large samples on Ray may take 40 % of a node.",
    )
    prefetch: SmallCount = Field(
        2, description="Number of training steps whose batches are prepared in advance."
    )

    @property
    def least_recent(self) -> int:
        """The size of the recent buffer before it adapts to outputs and batches."""
        return self.recent or LEAST_RECENT


class StagesConfig(ConfigSection):
    """Pipeline parallelism: each learner becomes a pipeline of actors that share the model."""

    count: Annotated[int, Field(ge=2, le=MAX_REPEATS)] = Field(
        2, description="Number of stages. The run has this many actors per learner."
    )
    split_at: list[Text] = Field(
        [],
        description="Name of the first layer of each stage after the first: `[blocks.4]`. By "
        "default, parameters and work are balanced.",
    )
    schedule: Literal["sync", "stale", "hybrid", "greedy"] = Field(
        "sync",
        description="`sync` equals unsplit training; `stale` does not wait for updates; `hybrid` "
        "is `stale`, then `sync`; `greedy` trains each stage on a loss of its own.",
    )
    sync_after: Steps | None = Field(None, description="With `hybrid`: number of `stale` steps.")
    activation_density: Annotated[float, Field(gt=0, le=1)] = Field(
        1.0, description="Fraction of each sample's activations that is sent, largest first."
    )

    @model_validator(mode="after")
    def _consistent(self) -> StagesConfig:
        if self.split_at and len(self.split_at) != self.count - 1:
            raise ValueError(
                f"'split_at' gives {len(self.split_at) + 1} stages, but 'count' is {self.count}"
            )
        if self.schedule == "hybrid" and self.sync_after is None:
            raise ValueError("'schedule: hybrid' needs 'sync_after', the number of stale steps")
        if self.schedule != "hybrid" and self.sync_after is not None:
            raise ValueError("'sync_after' needs 'schedule: hybrid'")
        return self

    def schedule_at(self, step: int) -> str:
        """Return the schedule of a training step: "sync", "stale" or "greedy"."""
        if self.sync_after is None:
            return self.schedule
        return "stale" if step < self.sync_after else "sync"


class LearnersConfig(ConfigSection):
    """The actors that compute gradients."""

    ADAPTIVE: ClassVar[set[str]] = {"count", "checkpoint_every"}  # defaults that a run may adjust

    use: str = Field(
        "learners.learner:TorchLearner", description="Class that implements a learner."
    )
    count: SmallCount = Field(
        2,
        description="Number of learner actors. Unless this is set, a single GPU gets one learner, "
        "which computes both micro-batches.",
    )
    model: PlugIn = Field(description="Model plug-in to train.")
    optimizer: PlugIn = Field(description="Optimizer plug-in, or a `torch.optim` class.")
    schedule: PlugIn | None = Field(
        None,
        description="A `torch.optim.lr_scheduler` class, advanced once per training step. "
        "A [length](pytorch.md#the-length-of-a-schedule) of `auto` is that of the run.",
    )
    cooldown: bool = Field(
        False,
        description="Lower the learning rate linearly to zero during `limits.steps_after_end`, on "
        "top of any `schedule`.",
    )
    ema: Annotated[float, Field(gt=0, lt=1)] | None = Field(
        None,
        description="Decay per step of a moving average of the weights, such as 0.999. Validation, "
        "evaluation, export and inference use the average.",
    )
    stages: StagesConfig | None = Field(
        None, description="Split the model into [pipeline stages](distributed-training.md)."
    )
    attacks: dict[int, PlugIn] = Field(
        {}, description="Attack plug-ins by learner index, for experiments with Byzantine workers."
    )
    threads: SmallCount | Literal["auto"] = Field(
        1,
        description="Number of torch threads per learner. `auto` shares out the cores that are "
        "idle at the start if the source is finished files, and is 1 beside a simulation.",
    )
    deterministic: bool = Field(
        False,
        description="Use PyTorch's slower deterministic kernels on GPUs, so that a run can be "
        "[repeated exactly](first-gpu-job.md#repeatable-runs). Votes and CPUs always use them.",
    )
    compile: bool = Field(
        False,
        description="[Compile](faster.md#compile-the-step) the training step with "
        "`torch.compile`, which pays in long runs.",
    )
    checkpoint_every: Steps = Field(
        200,
        description="Training steps between checkpoints. Unless this is set, a fast run "
        "[leaves some out](fault-tolerance.md#stop-a-run). A slow one adds some by time.",
    )
    keep_checkpoints: Count = Field(3, description="Number of most recent checkpoints to keep.")
    allow_changed_code: bool = Field(
        False,
        description="Resume although the [code](scores.md#its-code) of the model or its "
        "transforms has changed.",
    )
    timeout_s: Seconds = Field(
        60.0, description="Seconds before an unresponsive learner is replaced."
    )
    max_restarts: CountOrZero = Field(
        20,
        description="Maximum number of restarts per hour, over actors of all kinds. Actors that "
        "are lost together, as with their node, count as one.",
    )

    @property
    def thread_count(self) -> int:
        """`threads`, in which a plan has replaced `auto`."""
        return 1 if self.threads == "auto" else self.threads


class FaultConfig(ConfigSection):
    """A signal sent to a process at a given training step, to test fault tolerance."""

    at_step: StepsOrZero = Field(description="Training step at which the signal is sent.")
    actor: Name = Field(
        description="Target, such as `learner-1`, `transform-0`, `shard-0`, `reducer`, `producer` "
        "or `recorder`. The shards of a node share a process, and fail together."
    )
    signal: Literal["KILL", "STOP"] = Field(
        "KILL", description="`KILL` terminates the process; `STOP` suspends it."
    )
    duration_s: Seconds | None = Field(
        None,
        description="With `STOP`: seconds until the process continues. By default it stays "
        "suspended.",
    )

    @model_validator(mode="after")
    def _comes_back(self) -> FaultConfig:
        if self.duration_s is not None and self.signal == "KILL":
            raise ValueError("duration_s requires 'signal: STOP'; a killed process cannot continue")
        return self


class ClusterConfig(ConfigSection):
    """Where Ray runs. Without an address the run starts its own on this machine."""

    address: str | None = Field(
        None, description="Address of a Ray cluster. By default the run starts Ray on this machine."
    )
    object_store_mb: Annotated[int, Field(ge=80, le=MAX_COUNT)] = Field(
        512,
        description="Size in MiB of Ray's object store, if the run starts Ray. It is enlarged to "
        "hold large samples; see `replay.memory_mb`.",
    )
    interfaces: list[str] = Field(
        [],
        description="Network interfaces for gradients between hosts: `[ib0, ib1]`. Traffic is "
        "spread over them and survives the loss of one. By default, the one that Ray uses.",
    )
    scheme: Literal["auto", "nccl", "shared_memory", "multi_link", "gloo", "gloo_collective"] = (
        Field(
            "auto",
            description="How learners on Ray [exchange gradients](distributed-training.md). `auto` "
            "takes the fastest that fits, and `gloo_collective` if NCCL cannot connect.",
        )
    )
    cpus: dict[Kind, Devices] = Field(
        {},
        description="CPUs reserved per actor, by kind: `transform`, `partner`, `shard`, `learner` "
        "or `reducer`. A node's replay server reserves the sum for its shards.",
    )
    gpus: dict[Kind, Devices] = Field(
        {},
        description="GPUs reserved per actor, by kind: `{learner: 1}`. With 0, learners use the "
        "CPU, unless the model names a `device`.",
    )


class DiagnosisConfig(ConfigSection):
    """Telemetry and [diagnosis](diagnosis.md) of runs on Ray."""

    enabled: bool = Field(True, description="Run a telemetry agent on each host.")
    act: bool = Field(
        False, description="Move actors off a faulty host, and gradients off a faulty link."
    )
    model: str | None = Field(
        None, description="Path of a classifier from `billow diagnose --train`."
    )
    max_mb: Annotated[float, Field(ge=1, le=MAX_COUNT)] = Field(
        32, description="MiB of the newest telemetry to keep in the run folder."
    )


class LimitsConfig(ConfigSection):
    """When to stop."""

    max_steps: Steps | None = Field(
        None, description="Stop after this many training steps. Unlimited by default."
    )
    steps_before_end: Steps | None = Field(
        None,
        description="If the length of the source is known, lower `replay.batches_per_sample` so "
        "that reading all of it takes at most this many training steps.",
    )
    steps_after_end: StepsOrZero = Field(
        0, description="Additional training steps from replay after the stream ends."
    )
    steps_while_lost: StepsOrZero = Field(
        100, description="Maximum training steps from replay while waiting for a lost producer."
    )
    max_dropped: Annotated[float, Field(gt=0, le=1)] = Field(
        0.9, description="Fraction of dropped frames above which the run stops."
    )


class ReducerConfig(ConfigSection):
    """How the learners' gradients are aggregated into one update."""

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
    max_byzantine: SmallCount | None = Field(
        None,
        description="Number of Byzantine learners that a robust rule or voting tolerates; the "
        "traffic grows with it. By default the rule's own setting, or just under half.",
    )
    momentum: Annotated[float, Field(ge=0, lt=1)] = Field(
        0.0,
        description="Decay of each learner's [momentum](robust-aggregation.md#momentum), which a "
        "robust rule then aggregates in place of its gradient.",
    )
    count: Annotated[int, Field(ge=1, le=MAX_REDUCERS)] = Field(
        1,
        description="Number of reducer actors that share the aggregation. With 1, the learners "
        "aggregate among themselves where possible.",
    )
    replicas: Annotated[int, Field(ge=1, le=MAX_REDUCERS)] = Field(
        1,
        description="Odd number of groups of `count` reducers that each compute the update. The "
        "bitwise majority is used, so 3 tolerates one Byzantine group.",
    )
    attacks: dict[int, PlugIn] = Field(
        {},
        description="Attack plug-ins that corrupt aggregation results, for experiments: by learner "
        "index or, with replicas, by reducer index.",
    )
    sends: Literal["update", "weights"] = Field(
        "update",
        description="What learners receive. With `weights`, each learner or reducer runs the "
        "optimizer on one shard.",
    )
    averaging: str | PlugIn = Field(
        "Cheapest",
        description="All-reduce schedule of the mean: `Cheapest`, `Direct`, `Ring`, "
        "`Grid`, or a plug-in such as `{use: workflow.averaging:Mesh, rows: 2, "
        "columns: 4}`.",
    )
    compression: PlugIn | None = Field(
        None, description="Compression plug-in for the traffic of the all-reduce."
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
    timeout_s: Seconds = Field(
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
    def _checked(self) -> ReducerConfig:
        if self.replicas % 2 == 0:
            raise ValueError(f"replicas must be an odd number (got {self.replicas})")
        against = {
            "tolerance": self.tolerance is not None,
            "sends": self.sends == "weights",
            "compression": self.compression is not None,
        }
        if self.replicas > 1 and (
            key := next((key for key, given in against.items() if given), "")
        ):
            raise ValueError(
                f"replicas cannot be combined with '{key}', because their updates are compared "
                "bit for bit. Remove one of the two"
            )
        there = self.replicas * self.count
        if self.replicas > 1 and (wrong := [i for i in self.attacks if not 0 <= i < there]):
            raise ValueError(
                f"attacks names reducer {wrong[0]}, but there are {there} replicated reducers "
                "(replicas x count)"
            )
        return self

    @model_validator(mode="after")
    def _with_votes(self) -> ReducerConfig:
        of_votes = {
            "tolerance": self.tolerance is not None,
            "placement": self.placement != "Redrawn",
        }
        if not self.votes and (idle := [key for key, given in of_votes.items() if given]):
            raise ValueError(
                f"{', '.join(idle)}: has no effect without voting. Remove it, or set redundancy: 3"
            )
        if self.votes and self.momentum:
            raise ValueError(
                "momentum cannot be combined with voting, because voters must send equal "
                "gradients. Remove momentum or redundancy"
            )
        if self.use and self.momentum:
            raise ValueError(
                "momentum cannot be combined with 'use', whose class expects plain gradients. "
                "Remove one of the two"
            )
        if self.quorum > 1 and self.quorum % 1:
            raise ValueError(
                f"quorum must be a fraction below 1 or a whole number (got {self.quorum:g})"
            )
        return self

    @model_validator(mode="after")
    def _odd(self) -> ReducerConfig:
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

    def assumed_byzantine(self, learners: int) -> int:
        """Return the number of Byzantine learners that voting assumes."""
        return self.max_byzantine or max(1, (learners - 1) // 2)

    def wanted(self, learners: int) -> int:
        """Return the number of gradients that make a quorum."""
        if self.quorum >= 1:
            return int(self.quorum)
        return max(1, int(-(-learners * self.quorum // 1)))
