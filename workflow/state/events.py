"""Every event of a run's journal. As a program, this module prints docs/development/events.md."""

import sys
from enum import StrEnum

from workflow.state.journal import ACTORS


class LossCause(StrEnum):
    """Why an actor or the simulation is gone."""

    DEATH = "death"
    TIMEOUT = "timeout"
    CONSEQUENCE = "consequence"  # of a fault or a decision that has an event of its own


_CAUSE = "Its `cause` is `death`, `timeout` or `consequence`."
EVENTS = {
    **{f"{kind}/join": "The actor has started, as `pid` on `host`." for kind in ACTORS.values()},
    **{f"{kind}/lost": f"The actor is gone. {_CAUSE}" for kind in ACTORS.values()},
    "callback/failed": "The callback in `value` raised an error.",
    "callback/image": "A callback returned the image `name`, which was saved as `file`.",
    "callback/numbers": "The numbers that the callbacks returned, in `terms`.",
    "checkpoint/damaged": "A resume lost samples, because their stored frames are damaged.",
    "checkpoint/refused": "A checkpoint was not written.",
    "checkpoint/weights": "The weights of the checkpoint in `value` are saved, without the rest.",
    "checkpoint/written": "The checkpoint in `value` is complete. Training paused for `wait_s`. "
    "All checkpoints so far have written `total_bytes`.",
    "cluster/small": "The cluster lacks resources, and the run waits for more nodes.",
    "dataset/step": "`billow.dataset` has prepared the batches of a step.",
    "diagnosis/action": "A remedy was applied to `node`.",
    "ensemble/batch": "For steering: a micro-batch's `iterations`, and its `loss` or `losses`.",
    "ensemble/member": "A `member` has changed its state. Its first event has its `parameters`.",
    "ensemble/output": "An output of a `member` became an `iteration` of the run. `compute_s` is "
    "the member's mean time for one so far, if known, with `core_wait_s` and `set_up_s`.",
    "ensemble/queued": "A `member` is waiting for its launcher to start it.",
    "ensemble/rewind": "A resume has undone the members' outputs `after` an iteration.",
    "fault/inject": "One of the config's `faults` sent a `signal` to a `node`.",
    "fault/missed": "One of the config's `faults` could not be injected.",
    "forgetting/backward_transfer": "How later training changed the losses of earlier outputs.",
    "forgetting/loss": "The loss on each held-out output, in `terms`.",
    "frame/dropped": "The `boxes` of an output gave no samples. `by` names who dropped them.",
    "frame/lost": "A `box` of an output was lost in a fault.",
    "journal/broken": "A journal could not be read for the summary.",
    "journal/lost": "So many events could not be written.",
    "journal/torn": "The truncated last line of a killed writer was removed.",
    "learner/aside": "A `learner` takes no part in the steps for now.",
    "learner/diverged": "The learners' weights differ.",
    "learner/doubted": "There is reason to doubt the weights of a `learner`.",
    "learner/excluded": "A faulty `learner` was removed, and perhaps `replaced`.",
    "learner/faulty": "A `learner` was entered among the run's suspects.",
    "learner/field": "A preview of a predicted field.",
    "learner/gpu": "A learner's reserved `memory_bytes` and, if known, `use_percent`; `version` 1.",
    "learner/heldout_loss": "The validation loss. `sample_set` identifies its data, and "
    "`training_factors` take the terms of `learner/loss` to its scale.",
    "learner/late": "A `learner` did not respond in time, and was left out of a step.",
    "learner/leave": "A `learner` has left, because fewer are wanted.",
    "learner/loss": "The loss of one gradient. Where `learner/losses` is written, it is the step's "
    'mean, with the `learner` "mean".',
    "learner/losses": "The `learners` of a step with their `parts`, `terms` and `busy_s`, if more "
    "than 16 take the collective mean and the step had no fault.",
    "learner/lr": "The learning rate.",
    "learner/rollout_film": "Truth and prediction in the `frames` of one rollout; `version` 1.",
    "learner/inversion": "A held-out sample's `spectra`, and its true and drawn `shares` by bin. "
    "`version` 2 adds the `x` axis and the `unit` of the spectra.",
    "learner/picture": "A preview of true or modelled particles.",
    "learner/rewound": "No learner had the newest weights, so training returns to saved ones.",
    "link/down": "A link has failed. It has the fields of `link/up`, and `resent_bytes`.",
    "link/up": "A `learner` is connected from `address` to `peer_address`. `peer` is an index into "
    "the learners of `reduce/group`.",
    "link/vital": "The interfaces of `ray` and of the `stream`, which "
    "[do not fail over](../distributed-training.md#several-links).",
    "log/warning": "A `process` has logged the warning in `why`.",
    "logger/failed": "A call of a `logger` raised an error, and is repeated.",
    "logger/incomplete": "A `logger` has ended without a part of the run.",
    "logger/lost": "The process of a `logger` has ended early.",
    "logger/slow": "A `logger` has fallen behind.",
    "logger/unfinished": "A `logger` goes on after the end of the run.",
    "memory/resident_bytes": "The memory of the local processes, and in `terms` of each kind.",
    "optimizer/lost": "State that is carried from step to step was lost with its actor.",
    "partner/iteration": "A secondary `stream` has delivered an output.",
    "partner/state": "A secondary `stream` has changed its state.",
    "physics/fields": "The energy of the plasma's fields, with its parts in `terms`.",
    "physics/missing": "The image or curve in `value` cannot be made.",
    "physics/picture": "A preview of the plasma.",
    "producer/await": "The run waits for an external simulation to start again.",
    "producer/dropped": "The producer dropped the `boxes` of an output.",
    "producer/end": "The producer has `ended` or was `stopped`, as `value` says.",
    "producer/iteration": "The producer has written an output with these `boxes`. `compute_s` is "
    "its mean time for one so far, without waits for the run. `core_wait_s` is the part in which "
    "it had no core, and `set_up_s` the time that the mean leaves out, for each output.",
    "producer/load": "The producer's process is loading its code.",
    "producer/lost": f"The simulation is gone. {_CAUSE}",
    "producer/restart": "The producer is started again, as a new `epoch`.",
    "producer/start": "The producer has started, as `pid`.",
    "producer/unread": "No reader received the `boxes` of an output.",
    "recorder/end": "The recording has ended.",
    "recorder/iteration": "An output was recorded.",
    "recorder/join": "The recorder has started, as `pid`.",
    "recorder/lost": "The recorder has failed.",
    "reduce/block": "A block of so many steps has finished, with its `sent_bytes`.",
    "reduce/disputed": "The result of a `learner` is contradicted `by` others.",
    "reduce/group": "These `learners` have formed a group. It names their scheme and devices.",
    "reduce/link_test": "A test of the links between the learners has found these `broken`.",
    "reduce/rechecked": "The `part` and the norm of a suspect gradient that "
    "[followed from the data](protocols.md#wrong-results).",
    "reduce/rolled_back": "A step has failed, and is attempted again.",
    "reduce/skipped": "A step gave no update.",
    "reduce/unprotected": "A robust rule could not protect the update of a step.",
    "reduce/update": "A step, with the gradients that were `heard`, `missing` and `used`.",
    "reducer/excluded": "A faulty reducer was removed.",
    "reducer/late": "A reducer did not respond in time.",
    "replay/ages": "Histograms of the outputs that a replay shard holds.",
    "replay/fill": "The numbers of samples in a replay shard.",
    "replay/pace": "The steps that were drawn since the last output, and the outputs `waiting`.",
    "run/bottleneck": "The part that limits the run's rate.",
    "run/end": "The run is over, with the status in `value`, and any `signal` that it got.",
    "run/finishing": "The work that remains after the last step.",
    "run/heartbeat": "The driver is alive. `why` says what it waits for, if anything.",
    "run/repeat": "So many lost steps are taken again. Their earlier events are superseded.",
    "run/resume": "The run continues a checkpoint. The events `since` its offset are superseded, "
    "and `why` says how it had ended.",
    "run/simulation_wait": "How long the run has held up its simulation.",
    "run/start": "The expected `iterations` (or null), `max_steps` and `steps_after_end`.",
    "sample/insert": "The samples of an output have entered replay.",
    "sample/lost": "Samples were lost on their way to a replay shard, or in it.",
    "stages/block": "The memory, traffic and idle time of a pipeline stage in a block.",
    "stages/routes": "The stages that form each of the `pipelines`.",
    "stages/split": "The `layers` and the `parameters` of each stage.",
    "stream/bytes": "The size of an output, and how much of it was read, in `terms`.",
    "stream/iteration": "An output with so many boxes has arrived.",
    "stream/regime": "An output with so many boxes is held out after all, for its new regime.",
    "stream/no_first_iteration": "The first output is overdue.",
    "stream/no_partner": "A secondary stream is overdue.",
    "stream/reach": "The readers connect to a `stream`, after `waited_s`.",
    "stream/redeal": "The `boxes` of the reader `node` were passed `to` others.",
    "stream/state": "The `stream` has changed its state.",
    "stream/unreadable": "A reader has skipped an output that it cannot read.",
    "transform/leave": "A reader has disconnected.",
    "validation/baselines": "The scores of the model and of its baselines.",
    "validation/last_outputs": "The final scores on the `iterations` after the last trained one.",
    "validation/members": "The `parameters` and `errors` of each validation member.",
    "validation/new_outputs": "The scores on an `iteration` before it was trained on, and the "
    "error of the same weights on `held_out` samples.",
    "validation/rollout": "The VRMSE of `model` and `persistence` after 1, 2, ... steps, with NaN "
    "where there is no sample, and the `verdict`, as `rollout` in summary.json.",
    "validation/remedy": "The final model loses; `why` names the likely remedy.",
    "vote/deal": "The learners that compute each micro-batch of a step.",
    "vote/excluded": "A `learner` was excluded after the votes that it lost.",
    "vote/fault": "The gradients of a micro-batch differ.",
    "vote/near": "Differing gradients were compared within the tolerance.",
    "weights/digest": "The digest of the weights of a `learner`.",
}

HEADER = """\
<!-- Generated by: python -m workflow.state.events > docs/development/events.md -->

# Journal events

These are all events of a run's [journal](formats.md#journal), with their main fields. An event's
number or state is in `value`, and its reason in `why`. Some names have
[older words](formats.md#stored-names).

| Event | Meaning |
|---|---|
"""


def render() -> str:
    """Return the page of the manual."""
    names = sorted(EVENTS)
    return HEADER + "".join(f"| `{name}` | {EVENTS[name]} |\n" for name in names)


if __name__ == "__main__":
    sys.stdout.write(render())
