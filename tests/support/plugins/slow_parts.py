"""Plug-ins that make one stage of a run slow."""

import time
from dataclasses import dataclass

from learners.replay_policies import Uniform
from workflow.driver.source.sources import open_stream

SECONDS = 0.2


@dataclass(frozen=True, kw_only=True)
class SlowDraw(Uniform):
    def draws(self, held, count, rng):
        time.sleep(SECONDS)
        return super().draws(held, count, rng)


def slow_loss(output, target):
    time.sleep(SECONDS)
    return (output - target).square().mean()


class SlowLink:
    """Wraps a stream reader and its iterations, so that reading records takes time."""

    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)

    def poll(self):
        arrival = self._inner.poll()
        return None if arrival is None else SlowLink(arrival)

    def read(self, *arguments):
        time.sleep(SECONDS)
        return self._inner.read(*arguments)


def open_slow_stream(*arguments, **options):
    return SlowLink(open_stream(*arguments, **options))
