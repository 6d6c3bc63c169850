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
from torch.utils.weak import WeakIdKeyDictionary

from learners.components.complex_values import as_real

LARGE_VALUES = 2**15  # in a tensor, from which a call of its own costs less than a second pass
UNUSED = 2.0**-40  # too small to influence distance-based rules


def _lacks_gradient(parameter: nn.Parameter) -> bool:
    return parameter.requires_grad and parameter.grad is None


def _real_gradient(parameter: nn.Parameter) -> Tensor:
    gradient = parameter.grad
    if gradient is None:
        gradient = torch.zeros_like(parameter)
    return as_real(gradient.to_dense() if gradient.is_sparse else gradient)


def _gradient_for(parameter: nn.Parameter, values: Tensor) -> Tensor:
    """Convert real float32 values to a parameter's type and strides."""
    if parameter.dtype is torch.float32 and parameter.is_contiguous():
        return values
    if parameter.is_complex():
        values = torch.view_as_complex(values.clone() if values.storage_offset() % 2 else values)
    if parameter.is_contiguous():
        return values.to(parameter.dtype)
    return torch.empty_like(parameter).copy_(values)  # fused optimizers assume equal strides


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
        self._views = WeakIdKeyDictionary()

    def _views_of(self, flat: Tensor) -> list[Tensor]:
        """Return each parameter's part of a vector, in its real shape. Most vectors are reused."""
        views: list[Tensor]
        views, addresses = self._views.get(flat, ([], None))  # type: ignore[no-untyped-call]
        if [view.data_ptr() for view in views] != addresses:  # an optimizer may assign `grad.data`
            parts = flat.detach()[: self.gradient_size].split_with_sizes(self.sizes)
            pairs = zip(parts, self._parameters, strict=True)
            views = [part.view(as_real(parameter).shape) for part, parameter in pairs]
            self._views[flat] = views, [view.data_ptr() for view in views]
        return views

    def pieces(self, indices: Iterable[int]) -> list[Tensor]:
        """Return the gradients of some parameters as real vectors, with zeros for missing ones."""
        return [_real_gradient(self._parameters[i]).flatten() for i in indices]

    def write(self, indices: range, out: Tensor, weight: float = 1.0) -> None:
        """Write the same, times a weight, to their place in `out` (size,) on their device."""
        gradients = [_real_gradient(self._parameters[i]) for i in indices]
        targets = self._views_of(out)[indices.start : indices.stop]
        first, end = self.offsets[indices.start], self.offsets[indices.stop]
        if weight != 1 and end - first >= LARGE_VALUES * len(indices):
            for gradient, target in zip(gradients, targets, strict=True):
                torch.mul(gradient.float(), weight, out=target)
            return
        torch._foreach_copy_(targets, gradients)
        if weight != 1:
            out[first:end].mul_(weight)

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
            members = list(run)
            indices = range(members[0], members[-1] + 1)
            if self._parameters[0].device == out.device:
                self.write(indices, out)
            else:
                place = slice(self.offsets[indices.start], self.offsets[indices.stop])
                out[place] = torch.cat(self.pieces(indices))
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
        if gradients is None or gradients.data_ptr() == flat.data_ptr():
            gradients = flat
        flags = [] if all_used else flat[self.gradient_size : self.buffer_offset].tolist()
        pieces = self._views_of(gradients)
        flagged = [i for i, flag in enumerate(flags) if flag]
        used = torch.stack([pieces[i].any() for i in flagged]).tolist() if flagged else []
        unused = {i for i, is_used in zip(flagged, used, strict=True) if not is_used}
        for i, (parameter, piece) in enumerate(zip(self._parameters, pieces, strict=True)):
            is_used = parameter.requires_grad and i not in unused
            parameter.grad = _gradient_for(parameter, piece) if is_used else None

    def clear_gradients(self) -> None:
        """Set every `.grad` to None."""
        self._packed.clear()
        for parameter in self._parameters:
            parameter.grad = None
