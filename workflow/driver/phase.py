"""What a run does in a pass of its main loop."""

from enum import Enum, auto


class Phase(Enum):
    """Steps start only in TRAIN. In every phase, a block that is already running goes on.

    A checkpoint leads from TRAIN through DRAW_AHEAD, FINISH_STEP, SNAPSHOT and COMPARE, and back.
    DRAW_AHEAD and COMPARE occur only if checkpoints are ranked. Otherwise training resumes after
    the snapshot, while a thread writes it.
    """

    TRAIN = auto()  # waits for samples
    DRAW_AHEAD = auto()  # for the next batches, which fix the state of replay that is saved
    FINISH_STEP = auto()  # for the running block, and for learners that load weights
    SNAPSHOT = auto()  # for the replay shards to answer their calls, so they get no new ones
    COMPARE = auto()  # for the scores that decide whether this checkpoint is the best
    CALLBACKS = auto()  # for the user's callbacks, which may stop the run
    RESIZE = auto()  # for learners to join or to leave

    @property
    def precedes_snapshot(self) -> bool:
        """Whether a checkpoint is due, and its state has yet to be taken."""
        return self in (Phase.DRAW_AHEAD, Phase.FINISH_STEP, Phase.SNAPSHOT)
