"""Choose the learners that compute each micro-batch of a step."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

from workflow.errors import ConfigError
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.replay.batch_scheduler import PreparedStep
from workflow.training.replay.shard_server import BatchManifest
from workflow.training.voting.step_vote import StepVote
from workflow.votes.evidence import Evidence
from workflow.votes.hosts import across_hosts
from workflow.votes.manifest import AUDITED, Manifest, MicroBatchSpec, assign_step, step_key
from workflow.votes.placements import Placement, Redrawn
from workflow.votes.redundancy import Redundancy


class GroupAssigner:
    """Draws the voting groups of each step.

    Args:
        learners: The run's learners.
        evidence: The disagreements so far, on which the redundancy may depend.
        redundancy: Chooses the number of learners per micro-batch.
        placement: Forms the groups.
        seed: The run's seed.
    """

    def __init__(
        self,
        learners: LearnerGroup,
        evidence: Evidence,
        *,
        redundancy: Redundancy,
        placement: Placement,
        seed: int,
    ) -> None:
        self._learners = learners
        self._evidence = evidence
        self._redundancy = redundancy
        self._placement = placement
        self._seed = seed
        self._secret = secrets.token_hex()  # learners must not be able to predict audits

    def assign(
        self,
        prepared: PreparedStep,
        parts: Sequence[int],
        *,
        weights: str,
        environment: str,
        voters: Sequence[str],
        probation: Sequence[str],
    ) -> tuple[Manifest, dict[str, Any]]:
        """Return a step's manifest, and the `vote/deal` fields from which it can be audited.

        Args:
            prepared: The step's micro-batches.
            parts: The indices of those to assign.
            weights: The digest of the weights that all gradients must use.
            environment: The voters' common fingerprint, or "" if it is unknown.
            voters: The learners whose ballots count.
            probation: Excluded learners that each compute a gradient to be checked.
        """
        step = prepared.step
        secret_key = step_key(self._seed, step, self._secret)
        copies = self._redundancy.copies(len(parts), self._evidence, step=step, key=secret_key)
        audit_key = secret_key if AUDITED in copies else ""
        draw = partial(
            assign_step,
            step,
            seed=self._seed,
            weights=weights,
            environment=environment,
            parts=[micro_batch_spec(prepared.manifests[part]) for part in parts],
            copies=copies,
            audit_key=audit_key,
            learners=voters,
            probation=probation,
        )
        hosts = self._hosts_of(voters)
        placement = self._placement
        try:
            manifest = draw(placement=across_hosts(placement, hosts))
        except ConfigError:  # Latin squares do not fit while a learner is missing
            placement = Redrawn()
            manifest = draw(placement=across_hosts(placement, hosts))

        fields: dict[str, Any] = {
            "step": step,
            "weights": weights,
            "key": manifest.key,
            "parts": parts,
            "copies": manifest.copies,
            "groups": manifest.groups,
            "shadows": dict(manifest.shadows),
            "manifest": manifest.digest,
            "among": voters,
            "placement": str(placement),
        }
        if hosts:
            fields["hosts"] = hosts
        if audit_key:
            fields["audit_key"] = audit_key
        return manifest, fields

    def _hosts_of(self, names: Sequence[str]) -> dict[str, str]:
        """Return the machine of each learner, or {} unless they are on several machines."""
        members = self._learners.members
        hosts = {name: str(members[name].node.host) if name in members else "" for name in names}
        known = set(hosts.values()) - {""}
        return hosts if len(known) > 1 else {}


def majority_environment(
    vote: StepVote, used: Sequence[str], *, least: int
) -> tuple[str, list[str]]:
    """Return the most common environment and the learners that vote.

    Args:
        vote: The vote, with the environments reported so far.
        used: The learners that are available.
        least: The fewest voters. If the environment has fewer learners, all of `used` vote.
    """
    bases = vote.known_bases()
    environments = {name: bases[name].environment for name in used if name in bases}
    counts = Counter(environments[name] for name in sorted(environments))
    if not counts:
        return "", list(used)
    environment, count = counts.most_common(1)[0]
    if count < least:
        return environment, list(used)
    # A learner that has not replied yet is assumed to be like the majority.
    voters = [name for name in used if environments.get(name, environment) == environment]
    return environment, voters


def micro_batch_spec(manifest: BatchManifest) -> MicroBatchSpec:
    """Build a micro-batch's spec from its replay shard's manifest."""
    samples = tuple((stream, iteration, box) for stream, iteration, box in manifest.samples)
    return MicroBatchSpec(data=manifest.digest, rows=samples)
