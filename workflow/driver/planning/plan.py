"""Build the plug-ins of a config and check that they are compatible, before anything starts.

Every mismatch raises ConfigError: a missing plug-in, a field of the wrong type, a record that the
stream lacks, a model input that no transform produces, or more actors than boxes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from learners.reducers.tolerance import accepts_count
from learners.replay_policies import may_use_descriptors
from workflow.averaging import Averaging, Cheapest, Direct, Grid, Mesh
from workflow.averaging.exchange import Aggregation
from workflow.averaging.plans import LinkCosts
from workflow.averaging.traits import Division, RuleTraits
from workflow.config.loader import Config
from workflow.config.schema import MAX_REDUCERS
from workflow.config.section import PlugIn
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.abilities.model_abilities import supports
from workflow.data.abilities.transform_abilities import Sampler
from workflow.data.contract import DataContract
from workflow.data.plugins import signature_of
from workflow.data.protocols import (
    Assignment,
    Attack,
    Compression,
    Normaliser,
    Producer,
    Rule,
    Transform,
    Weighing,
)
from workflow.data.types import Array, Sample
from workflow.driver.planning.adapters import build_chain, build_optimizer, learner_options
from workflow.driver.planning.assumptions import assumptions_of
from workflow.driver.planning.chain_defaults import (
    build_model,
    build_sampler,
    check_rollouts,
    with_chain_defaults,
    with_source_defaults,
)
from workflow.driver.planning.pretrained import adapt_to_pretrained
from workflow.driver.planning.recipe import with_learning_rate, with_threads
from workflow.driver.planning.rules import build_rule, check_rule
from workflow.driver.planning.run_length import RunLength, estimate_length, with_step_limit
from workflow.driver.planning.schedule_length import LENGTHS, declared_length, with_schedule_length
from workflow.driver.planning.source_schema import SourceSchema, infer_source_schema
from workflow.driver.planning.topology import (
    InPlaceLearner,
    check_sharded_reducer,
    check_stages,
    check_topology,
    why_reducers,
)
from workflow.driver.plugin_abilities import (
    ChecksItself,
    ComputesGradients,
    HasBoxIndices,
    HasLag,
)
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.assignments import Balanced, RoundRobin, build_assignment
from workflow.ingest.assumptions import Assumptions
from workflow.ingest.box_choice import BoxChoice
from workflow.ingest.ensemble.checks import first_member
from workflow.ingest.ensemble.members import single_producer
from workflow.ingest.holding_out import count_held_out
from workflow.monitor.diagnosis.models import load_classifier
from workflow.scoring.estimates import check_named
from workflow.state.plugin_code import describe_code
from workflow.training.replay.pacing import check_pacing
from workflow.training.validation.callbacks import check_callbacks
from workflow.votes.evidence import Evidence
from workflow.votes.placements import Placement
from workflow.votes.redundancy import Always, Redundancy

log = logging.getLogger(__name__)

MAX_MESSAGE_LENGTH = 1200  # plug-ins quote config values, which can be of any length
MAX_GRID_DIMENSIONS = 16

# Modules in which plug-ins given by a bare name are looked up.
AVERAGING = "workflow.averaging"
REDUNDANCY = "workflow.votes.redundancy"
PLACEMENTS = "workflow.votes.placements"
CHOICES = "learners.replay_policies"


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The components of a run. Plug-ins are picklable, so actors can be built remotely."""

    config: Config
    given: Config  # as the user wrote it, without the values that were derived
    producer: Producer | None  # None for a contact or a command; member 0 of an ensemble
    chain: tuple[Transform, ...]
    assumptions: Assumptions
    assignment: Assignment
    averaging: Averaging
    redundancy: Redundancy
    placement: Placement
    compression: Compression | None
    normaliser: Normaliser | None
    model: Any
    optimizer: Any
    rule: Rule
    attacks: Mapping[int, Attack]
    reducer_attacks: Mapping[int, Attack]
    keep: Any  # replay policies
    draw: Any
    evict: Any
    shard: Any  # classes
    learner: Any
    reducer: Any  # None without `reducer.use`
    boxes: int | None  # of an iteration, if known before the start
    records: tuple[str, ...] | None  # of the stream, if known before the start
    moments: Mapping[str, Array] = field(default_factory=dict)  # to start from
    iterations: int | None = None  # of the source or one ensemble member, if known before the start
    sampler: Sampler | None = None  # builds the batches, if they hold only parts of the samples
    pretrained: Mapping[str, Any] | None = None  # see `Pretrained.source`
    code: Mapping[str, Any] = field(default_factory=dict)  # digests of the user's plug-ins
    contract: DataContract | None = None  # of the run that is resumed
    scores_on_own_scale: bool = True  # otherwise the validation loss has that of the statistics
    holds_out_strided: bool = False  # the second of every group of trajectories
    reordered: Mapping[str, tuple[int, ...]] = field(default_factory=dict)  # see `SourceSchema`
    length: RunLength = field(default_factory=RunLength)
    auto_steps: int | None = None  # of a schedule whose length was `auto`

    def with_auto_steps(self, steps: int | None) -> Plan:
        """Return the plan whose schedule keeps its last rate, if it has this many steps."""
        if steps is None or steps != declared_length(self.config.learners.schedule, LENGTHS):
            return self
        return replace(self, auto_steps=steps, optimizer=replace(self.optimizer, steps=steps))

    @property
    def cut(self) -> Callable[[Sample], Sample] | None:
        """Gives a validation sample the size that `replay.augment` gives those of training."""
        return getattr(self.sampler, "cut", None)

    @property
    def cuts_domain(self) -> bool:
        """Whether the samples are patches for a model of the whole domain."""
        return getattr(self.sampler, "cuts_domain", False)

    @property
    def boxes_read(self) -> int | None:
        """The number of boxes that are read of an iteration, if known before the start."""
        choice = BoxChoice.of(self.config, self.chain)
        return min(self.boxes, choice.count) if self.boxes and choice else self.boxes

    @property
    def shard_capacity(self) -> int:
        """The number of samples that a replay shard is expected to hold when it is full."""
        replay = self.config.replay
        of_output = math.ceil((self.boxes_read or 1) / self.config.parts)
        of_batch = math.ceil(replay.batch_size * (1 - replay.replay_fraction))
        return replay.reservoir + (replay.recent or max(replay.least_recent, of_output, of_batch))

    @property
    def describes_samples(self) -> bool:
        """Whether readers sketch their frames; see `workflow.ingest.descriptors`."""
        return any(map(may_use_descriptors, (self.keep, self.draw, self.evict)))

    @property
    def lag(self) -> int:
        """Delay in training steps before replay receives losses; 0 if no policy uses them."""
        policies = (self.keep, self.draw, self.evict)
        return max((policy.lag for policy in policies if supports(policy, HasLag)), default=0)

    @property
    def quorum(self) -> int:
        """Gradients required for an update: the configured quorum, or more if the rule needs it."""
        counts = range(self.configured_quorum, self.gradients)
        accepted = (count for count in counts if accepts_count(self.rule, count))
        return next(accepted, self.gradients)

    @property
    def learners_per_step(self) -> int:
        """The number of learners that a step needs, while none is known to be faulty."""
        if self.config.reducer.votes:
            return self.redundancy.least()
        return 1 if self.recomputes else self.quorum

    @property
    def configured_quorum(self) -> int:
        """The number of gradients that `reducer.quorum` asks for."""
        most = min(self.config.gradients, self.gradients)
        return min(most, self.config.reducer.wanted(most))

    @property
    def gradients(self) -> int:
        """Gradients in a complete step."""
        return _gradients_per_step(self.config, self.rule, self.learner)

    @property
    def mean(self) -> bool:
        """Whether the rule is a plain mean."""
        return _works_on_sums(self.rule)

    @property
    def reducer_ranks(self) -> bool:
        """Whether the run has reducers. Otherwise the learners aggregate their gradients."""
        return bool(why_reducers(self.config, self.rule))

    @property
    def division(self) -> Division:
        """How several reducers share the work of a step."""
        if self.config.reducer.use and self.config.reducer.count > 1:
            return Division.FIXED_CHUNKS
        return Division.ANY_CHUNK

    @property
    def gram_chunks(self) -> int:
        """Into how many chunks a rule that compares whole gradients is divided."""
        reducer = self.config.reducer
        if self.reducer_ranks:
            return reducer.count * reducer.replicas if reducer.count > 1 and not reducer.use else 1
        return self.config.learners.count if RuleTraits.of(self.rule).uses_gram else 1

    @property
    def aggregation(self) -> Aggregation:
        """All that the exchange of gradients takes from the config."""
        reducer = self.config.reducer
        return Aggregation(
            rule=self.rule,
            gradients=self.gradients,
            voting=reducer.votes,
            exact=reducer.votes and reducer.tolerance is None,
            averaging=self.averaging,
            compression=self.compression,
            gram_chunks=self.gram_chunks,
            momentum=reducer.momentum,
            reducers=reducer.count if self.reducer_ranks else 0,
            replicas=reducer.replicas,
            plugin=reducer.use is not None,
            division=self.division,
            sends_weights=reducer.sends == "weights",
            optimizer=self.optimizer,
            threads=self.config.learners.thread_count,
            attacks=bool(self.attacks or self.reducer_attacks),
        )

    @property
    def works_in_place(self) -> bool:
        """Whether training bypasses the learner class's `gradient`, `vote` and `apply`."""
        return isinstance(self.learner, InPlaceLearner) and self.learner.works_in_place()

    @property
    def recomputes(self) -> bool:
        """Whether a learner may recompute another's micro-batch. Robust rules forbid this."""
        return _recomputes(self.rule, self.learner)


def _recomputes(rule: Rule, learner: object) -> bool:
    if not (_works_on_sums(rule) and supports(learner, ComputesGradients)):
        return False
    return "name" in signature_of(learner.gradient).parameters


def _gradients_per_step(config: Config, rule: Rule, learner: object) -> int:
    """The mean counts each micro-batch once; a robust rule counts each learner once."""
    if _recomputes(rule, learner):
        return config.parts
    return min(config.parts, config.gradients) if _works_on_sums(rule) else config.gradients


def plan(config: Config) -> Plan:
    """Build every plug-in of a config and check that they fit together; ConfigError if not."""
    try:
        return _plan(config)
    except ConfigError as e:
        e.args = (plugins.shorten(str(e), MAX_MESSAGE_LENGTH),)
        raise


def _plan(config: Config) -> Plan:
    given = config
    if config.diagnosis.model is not None:
        load_classifier(config.diagnosis.model)
    source = config.source
    producer: Producer | None = None
    if source.ensemble is not None:
        producer = first_member(config)
    elif source.producer is not None:
        producer = single_producer(config)
    chain = build_chain(config, lambda: infer_source_schema(config, producer).records)
    config = with_chain_defaults(config, chain)
    model = build_model(config, chain)
    if ragged.collates(model):
        chain = (*chain, ragged.Ragged())
        if config.learners.stages is not None:
            raise ConfigError("learners.stages cannot split a model that has 'collate'.")
    else:
        chain = chains.with_field_check(chain)
    assignment = build_assignment(config.transforms.assignment)
    _check_memories(config, assignment, chain)
    normaliser = _optional(config.transforms.normaliser, Normaliser, "transforms.normaliser")
    schema = infer_source_schema(config, producer)
    pretrained = adapt_to_pretrained(model, normaliser, chains.time_windows(chain), schema.outputs)
    model, normaliser = pretrained.model, pretrained.normaliser
    config = with_source_defaults(config, schema)
    boxes = schema.boxes
    chains.check(chain, schema.records)
    if boxes is not None:
        _check_boxes(config, boxes, chain)
    if supports(normaliser, ChecksItself):
        normaliser.check(chains.output_shapes(chain))
    _check_training(config, schema)
    _check_arrays(model, chain)
    check_named(config.validation.baselines, chains.output_shapes(chain), model)
    for use in config.validation.quantities:
        plugins.load(use, "validation.quantities")
    check_rollouts(config, model, normaliser, chain)
    sampler = build_sampler(config, model, normaliser, chain)
    learner = plugins.load(config.learners.use, "learners.use")
    _check_average(config, learner)
    _check_cooldown(config, learner)
    config = _eager_if_needed(config, learner)
    check_callbacks(config, learner)
    rule = build_rule(config.reducer)
    gradients = _gradients_per_step(config, rule, learner)
    _warn_of_unused_micro_batches(config, gradients)
    config = with_threads(with_step_limit(config, chain, schema))
    estimate = partial(estimate_length, config, chain, schema)
    config, length, auto_steps = with_schedule_length(config, estimate)
    config = with_learning_rate(config, model, has_other_step=pretrained.has_other_step)
    optimizer = _optimizer(config, gradients)
    if supports(learner, ChecksItself):
        learner.check(model, optimizer, **learner_options(config, learner.check))
    check_stages(config, rule, learner, model, optimizer)
    check_rule(rule, config.gradients)
    averaging = _averaging(config, rule)
    check_topology(config, rule, averaging)
    reducer = plugins.load(config.reducer.use, "reducer.use") if config.reducer.use else None
    check_sharded_reducer(config, reducer, rule, averaging)
    redundancy = _redundancy(config)
    built = Plan(
        config=config,
        given=given,
        producer=producer,
        chain=chain,
        assumptions=assumptions_of(config, model, chain),
        assignment=assignment,
        averaging=averaging,
        redundancy=redundancy,
        placement=_placement(config, redundancy),
        compression=_compression(config, rule),
        normaliser=normaliser,
        model=model,
        optimizer=optimizer,
        rule=rule,
        attacks={
            i: _attack(spec, f"learners.attacks.{i}") for i, spec in config.learners.attacks.items()
        },
        reducer_attacks={
            i: _attack(spec, f"reducer.attacks.{i}") for i, spec in config.reducer.attacks.items()
        },
        keep=_choice(config, "keep"),
        draw=_choice(config, "draw"),
        evict=_choice(config, "evict"),
        shard=plugins.load(config.replay.use, "replay.use"),
        learner=learner,
        reducer=reducer,
        boxes=boxes,
        records=schema.records,
        iterations=schema.iterations,
        reordered=schema.reordered,
        moments=pretrained.moments,
        pretrained=pretrained.source,
        code=describe_code(
            config.learners.model, [config.transforms.chain, config.transforms.normaliser]
        ),
        sampler=sampler,
        length=length,
    )
    return built.with_auto_steps(auto_steps)


def _check_average(config: Config, learner: Any) -> None:
    if config.learners.ema is None:
        return
    if config.learners.stages is not None or config.reducer.sends == "weights":
        raise ConfigError(
            "learners.ema needs learners that update the whole model. Remove it, or "
            "learners.stages and reducer.sends: weights."
        )
    if "ema" not in (plugins.parameters_of(learner) or ("ema",)):
        raise ConfigError(f"learners.ema: '{config.learners.use}' does not take the argument ema.")


def _check_cooldown(config: Config, learner: Any) -> None:
    if not config.learners.cooldown:
        return
    updates_in_parts = config.learners.stages is not None or config.reducer.sends == "weights"
    if updates_in_parts or not hasattr(learner, "rate_factor"):
        raise ConfigError(
            "learners.cooldown needs learners of the class TorchLearner that update the whole "
            "model. Remove it, or learners.use, learners.stages and reducer.sends: weights."
        )


def _eager_if_needed(config: Config, learner: Any) -> Config:
    """Turn `learners.compile` off, and say why, if these learners cannot use it."""
    obstacles = {
        "votes compare gradients that all learners must round alike": config.reducer.votes,
        "the model is split into learners.stages": config.learners.stages is not None,
        "the class of learners.use has no argument compile": "compile"
        not in (plugins.parameters_of(learner) or ()),
    }
    reason = next((text for text, applies in obstacles.items() if applies), "")
    if not (config.learners.compile and reason):
        return config
    log.warning("learners.compile: the step runs eagerly, because %s.", reason)
    learners = config.learners.model_copy(update={"compile": False})
    return config.model_copy(update={"learners": learners})


def _warn_of_unused_micro_batches(config: Config, gradients: int) -> None:
    if gradients < config.parts:
        log.warning(
            "replay.micro_batches: each step uses only %d of its %d micro-batches, because this "
            "rule or learner class allows one gradient per learner. Set learners.count to %d.",
            *(gradients, config.parts, config.parts),
        )
    if config.spare_learners:
        log.warning(
            "learners.count: %d of the %d learners add nothing to a step, which has %d "
            "micro-batches. Unless they are meant as spares, remove replay.micro_batches.",
            *(config.spare_learners, config.learners.count, config.parts),
        )


def _optimizer(config: Config, gradients: int) -> Any:
    """Build the optimizer, scaled for the total batch size of a training step."""
    optimizer = build_optimizer(config.learners)
    batch_size = min(config.parts, gradients) * config.replay.batch_size
    return optimizer.for_batch_size(batch_size)


def _optional(spec: PlugIn | None, protocol: type[Any], where: str) -> Any:
    if spec is None:
        return None
    plugin = plugins.build(spec, where)
    plugins.check_protocol(plugin, protocol, where)
    return plugin


def _averaging(config: Config, rule: Rule) -> Averaging:
    """Build the all-reduce schedule and check that it supports the rule."""
    asked = config.reducer
    where = "reducer.averaging"
    averaging: Averaging = plugins.build_named(asked.averaging, AVERAGING, Averaging, where)
    traits = RuleTraits.of(rule)
    is_divided = traits.by_column if asked.use else traits.is_divisible
    if asked.count > 1 and not (is_divided or isinstance(rule, Weighing)):
        raise ConfigError(
            f"reducer.rule: {rule} needs complete gradients, but each of the {asked.count} "
            "reducers sees only a shard. Use one reducer, or a coordinate-wise or distance-based "
            "rule such as median or krum."
        )
    if not (_works_on_sums(rule) or isinstance(averaging, Cheapest | Direct)):
        raise ConfigError(
            f"{where}: {averaging} exchanges partial sums, but {rule} needs the individual "
            "gradients. Remove the key, or use the rule mean."
        )
    if isinstance(averaging, Grid) and averaging.dimensions > MAX_GRID_DIMENSIONS:
        raise ConfigError(f"{where}: dimensions must be at most {MAX_GRID_DIMENSIONS}.")
    if isinstance(averaging, Mesh) and averaging.rows * averaging.columns > MAX_REDUCERS:
        raise ConfigError(f"{where}: rows x columns must be at most {MAX_REDUCERS}.")
    if not isinstance(averaging, Cheapest | Direct):
        members = asked.count if asked.count > 1 else config.learners.count
        averaging.plan(range(members), size=1, links=LinkCosts())
    return averaging


def _compression(config: Config, rule: Rule) -> Compression | None:
    """Build the compression, which requires the mean."""
    compression: Compression | None = _optional(
        config.reducer.compression, Compression, "reducer.compression"
    )
    if compression is not None and not _works_on_sums(rule):
        raise ConfigError(
            "reducer.compression requires the rule mean, because other rules treat omitted values "
            f"as zeros. This config has the rule {rule}."
        )
    return compression


def _works_on_sums(rule: Rule) -> bool:
    """Return whether a rule can be computed from partial sums of gradients."""
    return RuleTraits.of(rule).of_sums


def _redundancy(config: Config) -> Redundancy:
    """Build the redundancy policy and check that there are enough learners."""
    asked = config.reducer.redundancy
    where = "reducer.redundancy"
    if isinstance(asked, int):
        return Always(copies_each=asked)
    chosen: Redundancy = plugins.build_named(asked, REDUNDANCY, Redundancy, where)
    if chosen.least() > config.learners.count:
        raise ConfigError(
            f"{where}: {chosen} needs at least {chosen.least()} learners, but learners.count is "
            f"{config.learners.count}."
        )
    return chosen


def _placement(config: Config, redundancy: Redundancy) -> Placement:
    """Build the placement and check that it can group this number of learners."""
    placement: Placement = plugins.build_named(
        config.reducer.placement, PLACEMENTS, Placement, "reducer.placement"
    )
    if config.reducer.votes:
        names = [f"learner-{i}" for i in range(config.learners.count)]
        copies = redundancy.copies(config.parts, Evidence(max_byzantine=1), step=0, key="0")
        placement.groups(names, copies, key="0")
    return placement


def _attack(spec: PlugIn, where: str) -> Attack:
    attack = plugins.build(spec, where)
    if not callable(attack) or isinstance(attack, type):
        raise ConfigError(
            f"{where}: '{spec['use']}' is not an attack on a single gradient. Learners in a run "
            "cannot see each other's gradients; use an attack from learners.attacks."
        )
    return attack  # type: ignore[no-any-return]


def _choice(config: Config, key: str) -> Any:
    """Build the replay policy for `keep`, `draw` or `evict`."""
    spec = getattr(config.replay, key)
    where = f"replay.{key}"
    method = f"{key}s"
    if isinstance(spec, str):
        spec = {"use": spec if ":" in spec else f"{CHOICES}:{spec}"}
    choice = plugins.build(spec, where)
    if not callable(getattr(choice, method, None)) or isinstance(choice, type):
        raise ConfigError(
            f"{where}: {choice!r} has no method '{method}'. See learners/replay_policies.py for "
            "the available policies."
        )
    lag = choice.lag if supports(choice, HasLag) else None
    prepare = config.replay.prefetch
    if lag is not None and lag <= prepare:
        raise ConfigError(
            f"{where}: lag ({lag}) must be greater than replay.prefetch ({prepare}), or a batch "
            "would wait for the losses of later steps."
        )
    return choice


def _check_training(config: Config, schema: SourceSchema) -> None:
    """Check that a source of known length is long enough for one training step."""
    if schema.iterations is None or schema.boxes is None or config.source.ensemble is not None:
        return
    held_out = count_held_out(schema.iterations, config.validation.every, config.validation.windows)
    trained_on = schema.iterations - (0 if config.validation.data else held_out)
    check_pacing(config, trained_on * schema.boxes)


def _check_memories(config: Config, assignment: Assignment, chain: tuple[Transform, ...]) -> None:
    """Check that a stateful transform receives the same boxes in every iteration."""
    moves = isinstance(assignment, RoundRobin | Balanced) and config.transforms.count > 1
    layout = config.source.layout
    members = config.source.ensemble is not None or (layout and layout.has_trajectories)
    if members and chains.history_length(chain):
        raise ConfigError(
            "transforms.chain: a stage that remembers earlier outputs, such as History, would "
            "mix the members of an ensemble. Use transforms.fields:NextStep with 'history'."
        )
    if moves and chains.history_length(chain):
        raise ConfigError(
            f"transforms.assignment: {type(assignment).__name__} gives a box to another actor in "
            "each iteration, but a transform in the chain keeps state per box. Use "
            "SameHostFirst, Slabs or transforms.count=1."
        )


def _check_boxes(config: Config, boxes: int, chain: tuple[Transform, ...]) -> None:
    for stage in chain:
        wanted = stage.indices if supports(stage, HasBoxIndices) else ()
        if wanted and max(wanted) >= boxes:
            raise ConfigError(
                f"transforms.chain: {type(stage).__name__} selects box {max(wanted)}; an output "
                f"of source '{config.source.name}' has boxes 0 to {boxes - 1}."
            )


def _check_arrays(model: Any, chain: tuple[Transform, ...]) -> None:
    """Check that the transforms produce every model input in the right shape."""
    if not hasattr(model, "needs") or not hasattr(model, "build"):
        raise ConfigError(
            f"learners.model: {type(model).__name__} does not implement Model. See "
            "learners/protocols.py."
        )
    made = chains.output_shapes(chain)
    for name, shape in model.needs().items():
        if name not in made:
            raise ConfigError(
                f"learners.model: {type(model).__name__} is trained on {plugins.show(name)}, but "
                f"the transforms produce {plugins.show(sorted(made))}. Add a transform that "
                "produces it."
            )
        if not chains.shapes_match(made[name], shape):
            raise ConfigError(
                f"learners.model: {type(model).__name__} needs '{name}' of shape {shape}, but the "
                f"transforms produce {made[name]} (None means any length)."
            )
