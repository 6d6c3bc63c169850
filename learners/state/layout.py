"""The layout of the flat float32 vector that learners aggregate in each training step.

    [ parameter gradients | one "unused" flag per parameter | buffer changes ]

Complex values are stored as pairs. Everything after the gradients is zero for a network that uses
all parameters and changes no buffer, so it affects no norm or distance. Vectors must be averaged,
not summed.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate, groupby

import torch
from torch import Tensor, nn

UNUSED = 2.0**-40  # too small to influence distance-based rules


def as_real(tensor: Tensor) -> Tensor:
    """View a complex tensor as (..., 2) real numbers; return others unchanged."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def _lacks_gradient(parameter: nn.Parameter) -> bool:
    return parameter.requires_grad and parameter.grad is None


class FlatLayout:
    """Moves gradients between parameters and a flat vector.

    Attributes:
        sizes: Number of values of each parameter.
        offsets: Index of each parameter's first value, followed by `gradient_size`.
        gradient_size: Number of leading values that are gradients.
        buffer_offset: Index of the first buffer change.
        size: Length of the vector.
    """

    def __init__(
        self, parameters: Iterable[nn.Parameter], *, flags: bool = False, buffer_size: int = 0
    ) -> None:
        self._parameters = list(parameters)
        self._flags = flags
        self.sizes = [as_real(p).numel() for p in self._parameters]
        self.offsets = [0, *accumulate(self.sizes)]
        self.gradient_size = self.offsets[-1]
        self.buffer_offset = self.gradient_size + flags * len(self._parameters)
        self.size = self.buffer_offset + buffer_size
        self._packed: set[int] = set()

    def pieces(self, indices: Iterable[int]) -> list[Tensor]:
        """Return the gradients of some parameters as real vectors, with zeros for missing ones."""
        pieces = []
        for parameter in (self._parameters[i] for i in indices):
            if (gradient := parameter.grad) is None:
                gradient = torch.zeros_like(parameter)
            elif gradient.is_sparse:
                gradient = gradient.to_dense()
            pieces.append(as_real(gradient).reshape(-1))
        return pieces

    def mark_packed(self, indices: range) -> None:
        """Free gradients that are already in the vector. The next `pack` leaves their place."""
        self._packed.update(indices)
        for i in indices:
            self._parameters[i].grad = None

    def pack(self, out: Tensor) -> list[int]:
        """Write gradients and flags into `out` (size,); return the unused parameters' indices."""
        unused = []
        for packed, run in groupby(range(len(self._parameters)), self._packed.__contains__):
            if packed:
                continue
            indices = list(run)
            pieces = self.pieces(indices)
            target = out[self.offsets[indices[0]] : self.offsets[indices[-1] + 1]]
            if pieces[0].device == out.device:
                torch.cat(pieces, out=target)
            else:
                target[:] = torch.cat(pieces)
            unused += [i for i in indices if _lacks_gradient(self._parameters[i])]
        if self._flags:
            flags = out[self.gradient_size : self.buffer_offset].zero_()
            if unused:
                flags[unused] = UNUSED
        return unused

    def set_gradients(
        self, flat: Tensor, gradients: Tensor | None = None, *, all_used: bool = False
    ) -> None:
        """Set each `.grad` to a view of `flat`, or of `gradients` (its clipped leading part).

        Frozen and unused parameters get none, so optimizers skip them. A parameter is unused if it
        is flagged and its gradient is zero. This test holds under any weighting of the learners,
        and a false flag cannot suppress the gradients of others. `all_used` says that no flag is
        set, which saves waiting for a GPU.
        """
        gradients = flat[: self.gradient_size] if gradients is None else gradients
        flags = [] if all_used else flat[self.gradient_size : self.buffer_offset].tolist()
        pieces = gradients.split_with_sizes(self.sizes)
        flagged = [i for i, flag in enumerate(flags) if flag]
        used = torch.stack([pieces[i].any() for i in flagged]).tolist() if flagged else []
        unused = {i for i, is_used in zip(flagged, used, strict=True) if not is_used}
        for i, (parameter, piece) in enumerate(zip(self._parameters, pieces, strict=True)):
            if not parameter.requires_grad or i in unused:
                parameter.grad = None
                continue
            values = piece
            if parameter.is_complex():
                aligned = piece.clone() if piece.storage_offset() % 2 else piece
                values = torch.view_as_complex(aligned.view(-1, 2))
            if parameter.is_contiguous():
                parameter.grad = values.view_as(parameter).to(parameter.dtype)
            else:  # fused optimizers assume that a gradient has its parameter's strides
                parameter.grad = torch.empty_like(parameter).copy_(values.view(parameter.shape))

    def clear_gradients(self) -> None:
        """Set every `.grad` to None."""
        self._packed.clear()
        for parameter in self._parameters:
            parameter.grad = None
