"""Released names of aggregation rules, attacks and votes."""

MODULES: dict[str, str] = {}

NAMES: dict[str, str] = {
    "learners.peers.reducer_ranks:WeighingAllReduce": "learners.peers.direct:DirectAllReduce",
    "learners.reducers.mixing:aggregate_transformed": (
        "workflow.compat.adapters.pairwise:aggregate_transformed"
    ),
    **{
        f"learners.reducers.pairwise:{name}": f"workflow.compat.adapters.pairwise:{name}"
        for name in ("centred_gram", "medoid_centred_gram", "squared_distances")
    },
    "workflow.training.voting:StepVote": "workflow.training.voting.step_vote:StepVote",
    "workflow.training.voting:majority_environment": (
        "workflow.compat.adapters.voting:majority_environment"
    ),
    "workflow.training.voting:micro_batch_spec": (
        "workflow.compat.adapters.voting:micro_batch_spec"
    ),
    "workflow.training.voting:vote_result": "workflow.compat.adapters.voting:vote_result",
}

# Every entry of this list gets both renamings, as far as it has these arguments.
_WITH_RENAMED_ARGUMENTS = (
    "learners.collusion:ALittleIsEnough.lie",
    "learners.collusion:InnerProduct.lie",
    "learners.collusion:Mimic.lie",
    "learners.collusion:Worst.lie",
    "learners.collusion:apply_attack",
    "learners.collusion:largest_z",
    "learners.reducers.centres:GeometricMedian.kappa",
    "learners.reducers.gram_rules:GramRule.__call__",
    "learners.reducers.means:mean_with_products",
    "learners.reducers.mixing:NearestNeighbourMixing.kappa",
    "learners.reducers.mixing:kappa_of",
    "learners.reducers.nearest:Krum.kappa",
    "learners.reducers.nearest:MinimumDiameter.kappa",
    "learners.reducers.nearest:MultiKrum.kappa",
    "learners.reducers.nearest:rank_by_score",
    "workflow.compat.adapters.pairwise:centred_gram",
    "learners.reducers.pairwise:check_finite",
    "workflow.compat.adapters.pairwise:medoid_centred_gram",
    "workflow.compat.adapters.pairwise:squared_distances",
    "learners.reducers.rules:Mean.__call__",
    "learners.reducers.rules:Mean.kappa",
    "learners.reducers.rules:MeanAroundMedian.kappa",
    "learners.reducers.rules:Median.kappa",
    "learners.reducers.rules:TensorRule.__call__",
    "learners.reducers.rules:TrimmedMean.kappa",
    "learners.reducers.rules:byzantine_ratio",
    "learners.reducers.rules:check_byzantine_count",
    "learners.reducers.rules:check_gradient_count",
    "learners.reducers.rules:mean_around_median",
    "learners.reducers.rules:weighted_sum",
    "learners.reducers.voted:VotedReducer.distances",
    "learners.reducers.voted:VotedReducer.reduce",
    "learners.reducers.voted:by_micro_batch",
    "learners.reducers.voted:distances",
    "learners.reducers.voted:find_forged",
    "learners.reducers.voted:rule_tolerating",
)

# Configs name a rule by either of its paths.
_RULES_WITH_A_TOLERANCE = (
    "learners.reducers.mixing:AdaptiveClipping",
    "learners.reducers.mixing:NearestNeighbourMixing",
    "learners.reducers.nearest:Bulyan",
    "learners.reducers.nearest:Krum",
    "learners.reducers.nearest:MinimumDiameter",
    "learners.reducers.nearest:MultiKrum",
    "learners.reducers.rules:MeanAroundMedian",
    "learners.reducers:AdaptiveClipping",
    "learners.reducers:Bulyan",
    "learners.reducers:Krum",
    "learners.reducers:MeanAroundMedian",
    "learners.reducers:MinimumDiameter",
    "learners.reducers:MultiKrum",
    "learners.reducers:NearestNeighbourMixing",
)

_LIARS = {"liars": "max_byzantine"}
_OFFERS = {"offers": "gradients"}

KEYWORDS: dict[str, dict[str, str]] = {
    **dict.fromkeys(_WITH_RENAMED_ARGUMENTS, _LIARS | _OFFERS),
    **dict.fromkeys(_RULES_WITH_A_TOLERANCE, _LIARS),
    "workflow.averaging.exchange:Aggregation": {"weighing": "gram_chunks"},
    "learners.reducers.mixing:euclidean_norm": {"offer": "gradient"},
    "workflow.training.voting.coordinator:VoteCoordinator": _LIARS | {"team": "learners"},
    "workflow.training.voting.step_vote:StepVote": {"answers": "replies", "told": "concluded"},
    "workflow.training.voting.step_vote:VoteResult": _OFFERS,
    "workflow.votes.evidence:Evidence": _LIARS,
    "workflow.votes.evidence:Evidence.take": {"heard": "probation_ballots"},
    "workflow.votes.poll:Poll": {
        **_LIARS,
        "dealt": "assigned",
        "dumb": "unreachable",
        "hear": "add_ballot",
    },
    "workflow.votes.rounds:VotingRound": {
        **_LIARS,
        "hear": "add_ballot",
        "heard": "probation_ballots",
    },
}
