"""A stage that draws nothing gets no generator, but one that builds on it does."""

from dataclasses import replace

import numpy as np
import pytest

from transforms.fields import Channels
from workflow.data.types import Box, Frame
from workflow.ingest import chain as chains
from workflow.ingest.chain.sampling import frame_rng

BOX = Box(index=0, offset=(0,), extent=(4,))
FRAME = Frame(stream="s", iteration=3, time_s=3, dt_s=1, box=BOX, arrays={"u": np.zeros(4)})


def with_noise(frame, rng):
    return replace(frame, arrays={"u": frame.arrays["u"] + rng.random(4)})


class Subclass(Channels):
    def apply(self, frame, rng):
        return super().apply(with_noise(frame, rng), rng)


class Wrapper:
    def __init__(self, **arguments):
        self._stage = Channels(**arguments)

    def __getattr__(self, name):
        return getattr(self._stage, name)

    def apply(self, frame, rng):
        return self._stage.apply(with_noise(frame, rng), rng)


@pytest.mark.parametrize("stage", [Subclass, Wrapper])
def test_a_stage_that_builds_on_channels_gets_the_generator_of_its_frame(stage):
    sample = chains.run([stage(records=("u",))], FRAME, seed=5)
    expected = frame_rng(5, FRAME.key).random(4)
    np.testing.assert_allclose(sample.arrays["target"][0], expected, rtol=1e-6)
