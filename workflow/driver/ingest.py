"""Assemble the part of a run that turns frames into samples."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from workflow.config.loader import Config
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.abilities.transform_abilities import HasDetector, NormalisesByChannel, supports
from workflow.data.contract import DataContract
from workflow.driver.factory import ActorFactory, stores_frames
from workflow.driver.planning.plan import Plan
from workflow.driver.source.sources import MemberSource, Source
from workflow.ingest import chain as chains
from workflow.ingest.actors import packing
from workflow.ingest.assumption_check import AssumptionCheck
from workflow.ingest.box_choice import BoxChoice
from workflow.ingest.contracts import ContractCheck
from workflow.ingest.partition import ShardGroups
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.ingest.scheduling.in_flight import InFlight
from workflow.ingest.scheduling.members import MemberIngest
from workflow.ingest.scheduling.mover import FrameMover
from workflow.ingest.scheduling.ordered import OrderedStages
from workflow.runtime.dispatcher import DriverContext
from workflow.training.replay.pacing import make_pacing

log = logging.getLogger(__name__)


def build_ingest(
    driver: DriverContext, plan: Plan, source: Source, actors: ActorFactory, *, inline: bool
) -> IngestCoordinator:
    """Return the coordinator of the transform actors. They start with its `begin_stream`.

    Args:
        driver: The run's shared services.
        plan: The run's config and plug-ins.
        source: The origin of the stream. It must have been started.
        actors: Starts the actors.
        inline: Whether all actors run in the driver's thread.
    """
    config = plan.config
    count = _count_actors(plan, source, inline=inline)
    if source.live and count > 1:
        _warn_of_skipping_readers(config)
    ordered = _ordered_stages(driver, plan, actors.groups, actors=count)
    windows = None if ordered is None else ordered.holders
    assumptions = None
    if ordered is not None:
        assumptions = AssumptionCheck(plan.assumptions, ordered.windows, plan.iterations)
    coordinator: Callable[..., IngestCoordinator]
    if isinstance(source, MemberSource) and source.stream is not None:
        coordinator = partial(
            MemberIngest,
            start=partial(actors.member_transform, windows=windows),
            merged=source.stream,
            source=config.source,
            inline=inline,
        )
    else:
        coordinator = partial(IngestCoordinator, start=partial(actors.transform, windows=windows))
    secondary_streams = actors.partners()
    foreign = config.source.contact is not None
    in_flight = InFlight(
        driver.ledger,
        driver.journal,
        assignment=plan.assignment,
        prefetch=config.transforms.prefetch,
        shards=actors.groups,
        held_out_every=0 if config.validation.data else config.validation.every,
        held_out_windows=config.validation.windows,
        held_out_last=config.validation.last_outputs,
        foreign=foreign,
        joins_streams=bool(secondary_streams),
        ordered=ordered,
        mover=FrameMover(driver, actors.groups) if stores_frames(plan) else None,
        sample_bytes=packing.sample_bytes(plan.chain),
        repeated_arrays=len(packing.repeated_arrays(plan.chain)),
        check=_contract_check(plan),
        assumptions=assumptions,
        has_spectra=any(supports(stage, HasDetector) for stage in plan.chain),
        choice=BoxChoice.of(config, plan.chain),
    )
    return coordinator(
        driver,
        in_flight,
        transforms=config.transforms.model_copy(update={"count": count}),
        assignment=plan.assignment,
        live=source.live,
        silence_s=config.source.stream.idle_timeout_s,
        open_deadline_s=config.source.stream.open_timeout_s,
        describe_producer=source.sign_of_life,
        secondary_streams=secondary_streams,
        foreign=foreign,
        backlog=_allows_backlog(config, inline=inline),
    )


def _warn_of_skipping_readers(config: Config) -> None:
    for name, value in config.source.stream.parameters.items():
        is_set = str(value).lower() in ("true", "yes", "on", "1")
        if name.lower() == "alwaysprovidelatesttimestep" and is_set:
            log.warning(
                "With source.stream.parameters.%s, each reader skips other outputs, so most are "
                "lost. Remove it, or set transforms.count=1.",
                name,
            )


def _allows_backlog(config: Config, *, inline: bool) -> bool:
    """Return whether neither the design nor the training rate depends on how many outputs wait."""
    is_steered = config.source.ensemble is not None and config.source.ensemble.is_steered
    return not (is_steered or make_pacing(config, inline=inline).most)


def _count_actors(plan: Plan, source: Source, *, inline: bool) -> int:
    if isinstance(source, MemberSource) and source.stream is not None:
        return 1 if inline else source.stream.actors(plan.config)
    if inline and source.live and plan.producer is None:
        return 1  # a writer admits a second reader at its next step, which waits for the first
    return plan.config.transforms.count


def _ordered_stages(
    driver: DriverContext, plan: Plan, groups: ShardGroups, *, actors: int
) -> OrderedStages | None:
    if chains.time_windows(plan.chain) is None:
        return None
    return OrderedStages(
        driver,
        plan.chain,
        plan.normaliser,
        seed=plan.config.seed,
        groups=groups,
        actors=actors,
        timeout_s=plan.config.transforms.timeout_s,
        no_masks=_why_no_masks(plan),
    )


def _why_no_masks(plan: Plan) -> str:
    """Return why a run must drop the frames that have invalid cells, or ""."""
    if plan.config.learners.stages is not None:
        return "learners.stages cannot mask them"
    if chains.is_ragged(plan.chain):
        return "a model with 'collate' cannot mask them"
    if plan.normaliser is not None and not supports(plan.normaliser, NormalisesByChannel):
        return "only the default normaliser can mask them"
    return ""


def _contract_check(plan: Plan) -> ContractCheck:
    """Begin the contract with what only the config shows."""
    ensemble = plan.config.source.ensemble
    logarithmic = ensemble.logarithmic if ensemble else ()
    model = ModelAttributes(plan.model)
    contract = plan.contract or DataContract(fixed_spacing=model.has_stencil)
    return ContractCheck(
        plan.chain,
        replace(contract, logarithmic=logarithmic),
        relative_positions=model.relative_positions,
        trains=True,
    )
