"""Carry out the attack `Equivocate` in the direct all-reduce."""

from __future__ import annotations

from collections.abc import Set

import numpy as np
import torch
from torch import Tensor

from learners.attacks import Equivocate
from learners.peers.chunks import Chunk
from learners.peers.transport import Transport


class Equivocator:
    """Replaces the chunks that go to the last aggregators."""

    def __init__(self, attack: Equivocate, transport: Transport) -> None:
        self._attack = attack
        self._transport = transport
        self._forged: dict[int, Tensor] = {}  # by the address of the true gradient

    def chunk_for(
        self, owner: int, peers: Set[int], chunk: Chunk, gradient: Tensor, step: int
    ) -> Tensor:
        """Return what `owner`, one of the aggregating `peers`, receives of a gradient's chunk."""
        if owner not in sorted(peers)[-self._attack.peers :]:
            return chunk.of(gradient)
        if gradient.data_ptr() not in self._forged:
            self._forged[gradient.data_ptr()] = self._transport.allocate(len(gradient))
        true = chunk.of(gradient).cpu().numpy().copy()
        rng = np.random.default_rng(step)
        values = self._attack.attack(true, step=step, rng=rng)
        return chunk.of(self._forged[gradient.data_ptr()]).copy_(torch.tensor(values))
