"""What a run does differently from those of earlier releases, without a setting that says so.

A checkpoint stores one number, `rules`, and a resumed run keeps the behaviour with which it began.
"""

from __future__ import annotations

from dataclasses import dataclass

RULES_VERSION = 5


@dataclass(frozen=True)
class Behaviour:
    """The meaning of a version of the rules."""

    rules: int = RULES_VERSION

    @property
    def varies_held_out_trajectory(self) -> bool:
        """The held-out trajectories of a file do not follow a fixed stride."""
        return self.rules >= 2

    @property
    def keeps_pretrained_statistics(self) -> bool:
        """By default, `init_from` takes the statistics as well as the weights."""
        return self.rules >= 2

    @property
    def scores_on_own_scale(self) -> bool:
        """The validation loss is on the scale of its samples, not on that of the statistics."""
        return self.rules >= 2

    @property
    def fair_replay(self) -> bool:
        """See `fair` of `learners.replay.Shard`."""
        return self.rules >= 3

    @property
    def recent_buffer_grows(self) -> bool:
        """By default, the recent buffer holds a whole output."""
        return self.rules >= 3

    @property
    def steady_means(self) -> bool:
        """The means of the normalisation do not follow every sample."""
        return self.rules >= 3

    @property
    def holds_out_only_kept(self) -> bool:
        """See `workflow.ingest.holding_out`. Otherwise every candidate is held out."""
        return self.rules >= 4

    @property
    def skips_empty_boxes(self) -> bool:
        """`transforms.boxes_per_actor` chooses among the boxes that have particles."""
        return self.rules >= 4

    @property
    def patches_of_domain(self) -> bool:
        """See `transforms.patches`. Otherwise each patch is a domain of its own."""
        return self.rules >= 5

    @property
    def inner_changes(self) -> bool:
        """With `predict_change`, modules inside a network stop adding their input."""
        return self.rules >= 5
