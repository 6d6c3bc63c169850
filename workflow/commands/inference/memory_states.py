"""The recurrent states of one box, for a model that has a memory in place of its history."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from workflow.data.types import Array, Dropped, Sample
from workflow.data.windows.rollout import Memory
from workflow.data.windows.steps import INPUT, TARGET
from workflow.data.windows.tracks import FILLING


@dataclass(frozen=True, eq=False)
class _State:
    values: Array  # (1, state channels, *grid)
    frames: int  # that it has seen

    def ends_with(self, frame: Array) -> bool:
        return np.array_equal(self.values[:, -frame.shape[1] :], frame, equal_nan=True)


class MemoryStates:
    """Turns samples with one input frame into those with a state.

    A sample continues the state that ends with its input frame. After a gap there is none, and a
    new one starts. Each member has `stride` states, which take turns.
    """

    def __init__(self) -> None:
        self.stride = 1
        self._states: dict[int, list[_State]] = {}  # by member, or -1

    @property
    def size_bytes(self) -> int:
        return sum(state.values.nbytes for states in self._states.values() for state in states)

    def with_state(self, sample: Sample, memory: Memory, *, advance: bool) -> Sample | Dropped:
        """Return the model's sample. With `advance`, its target then enters the state."""
        inputs = np.asarray(sample.arrays[INPUT])
        channels = len(sample.arrays[TARGET])
        frame = inputs[None, :channels]
        states = self._states_of(sample)
        ending = (state for state in states if state.ends_with(frame))
        state = next(ending, None) or _State(memory.start(frame), 1)
        if advance:
            values = memory.advance(state.values, np.asarray(sample.arrays[TARGET])[None])
            others = [other for other in states if other is not state]
            states[:] = [*others, _State(values, state.frames + 1)][-self.stride :]
        if state.frames < memory.frames:
            return Dropped(key=sample.key, by="NextStep", reason=FILLING, kind="no_window")
        whole = np.concatenate([state.values[0], inputs[channels:]])
        return replace(sample, arrays={**sample.arrays, INPUT: whole})

    def _states_of(self, sample: Sample) -> list[_State]:
        member = sample.member
        if member is not None and member.running is not None:
            alive = {member.index, *member.running}
            self._states = {i: states for i, states in self._states.items() if i in alive}
        return self._states.setdefault(member.index if member else -1, [])
