"""Keep buffers, such as batch-norm statistics, equal across learners.

A forward pass changes buffers only temporarily. The changes are aggregated with the gradients, and
every learner then adds the same result.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from learners.components.complex_values import as_real
from workflow.errors import ConfigError

YES = torch.tensor(True)


def same_values(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors of one shape are equal, counting NaN as equal to NaN."""
    other = other.to(one.device)
    return torch.equal(one, other) or bool(_same(one, other).all())


def _same(one: Tensor, other: Tensor) -> Tensor:
    return (one == other) | (one.isnan() & other.isnan())


def dense_buffers(network: nn.Module) -> dict[str, Tensor]:
    """Return the buffers by name, except sparse ones, which are taken to be constants."""
    return {name: b for name, b in network.named_buffers() if b.layout == torch.strided}


class Buffers:
    """Measures, undoes and applies changes to a network's buffers, which have `size` values.

    A non-persistent buffer that `forward` creates or resizes is a cache and stays local.
    """

    def __init__(self, network: nn.Module) -> None:
        self._modules = [(f"{n}." if n else "", m) for n, m in network.named_modules()]
        self._places: dict[str, tuple[slice, torch.Size]] = {}
        self.size = 0
        for name, buffer in dense_buffers(network).items():
            first, self.size = self.size, self.size + as_real(buffer).numel()
            self._places[name] = slice(first, self.size), buffer.shape

    def _current(self) -> list[tuple[str, nn.Module, str, Tensor]]:
        return [
            (prefix + key, module, key, buffer)
            for prefix, module in self._modules
            for key, buffer in module._buffers.items()
            if buffer is not None and buffer.layout == torch.strided
        ]

    def tensors(self) -> list[Tensor]:
        """Return the buffers that are no caches."""
        return [b for name, *_, b in self._current() if self._place(name, b) is not None]

    def _place(self, name: str, buffer: Tensor) -> slice | None:
        place, shape = self._places.get(name, (None, None))
        return place if shape == buffer.shape else None

    def _groups(self) -> list[dict[str, Tensor]]:
        """Return the buffers on a GPU by name, grouped so that each group can be flattened.

        Work on a flat copy takes a few kernels, however many buffers there are.
        """
        groups: defaultdict[object, dict[str, Tensor]] = defaultdict(dict)
        for name, *_, buffer in self._current():
            if buffer.is_cpu or self._place(name, buffer) is None:
                continue
            if 0 not in buffer.stride():  # an expanded tensor cannot be written to
                groups[buffer.device, buffer.dtype][name] = buffer
        return [*groups.values()]

    def _split(self, flat: Tensor) -> dict[str, Tensor]:
        """Return each buffer's part of a vector (size,)."""
        sizes = [place.stop - place.start for place, _ in self._places.values()]
        return dict(zip(self._places, flat.split_with_sizes(sizes), strict=True))

    @contextmanager
    def preserved(self, out: Tensor | None = None) -> Iterator[dict[str, Tensor]]:
        """Undo the block's changes to buffers, after writing them into `out` (size,).

        Yields:
            Without `out`, a dict that afterwards says of each buffer that may have changed whether
            it has. The values are on the buffers' device, as reading them would wait for a GPU.

        Raises:
            ConfigError: A buffer holds state but has no fixed shape.
        """
        originals = {name: buffer for name, *_, buffer in self._current()}
        before: dict[str, Tensor] = {}
        for group in self._groups():
            buffers = [*group.values()]
            before.update(zip(group, _unflatten(_flatten(buffers), buffers), strict=True))
        grouped = set(before)
        before |= {n: b.detach().clone() for n, b in originals.items() if n not in grouped}
        changed: dict[str, Tensor] = {}
        try:
            yield changed
        finally:
            if out is not None:
                out.zero_()
            restored: set[str] = set()
            for group in self._groups():
                if news := {name: new for name, new in group.items() if name in grouped}:
                    olds = [before[name] for name in news]
                    changed |= self._measure(news, olds, out)
                    with torch.no_grad():
                        torch._foreach_copy_([originals[name] for name in news], olds)
                    restored.update(news)
            for name, module, key, buffer in self._current():
                if name not in before or before[name].shape != buffer.shape:
                    if key not in module._non_persistent_buffers_set:
                        raise _no_fixed_shape(name)
                    continue
                original, old = originals[name], before[name]
                if name not in restored and not same_values(buffer, old):
                    if (place := self._place(name, buffer)) is None:
                        raise _no_fixed_shape(name)
                    changed[name] = YES
                    if out is not None:
                        out[place] = _difference(buffer.detach(), old).reshape(-1)
                    original.detach().copy_(old)
                module._buffers[key] = original.detach() if original.grad_fn else original

    def _measure(
        self, news: dict[str, Tensor], olds: list[Tensor], out: Tensor | None
    ) -> dict[str, Tensor]:
        """Write the changes of a group into `out` or, without it, return which have changed."""
        new, old = _flatten([*news.values()]), _flatten(olds)
        if out is None:
            differs = _unflatten(~_same(new, old), olds)
            return {name: values.any() for name, values in zip(news, differs, strict=True)}
        parts = self._split(out)
        targets = [parts[name] for name in news]
        torch._foreach_copy_(targets, _unflatten(_difference(new, old).flatten().to(out), targets))
        return {}

    @torch.no_grad()
    def add(self, changes: Tensor) -> None:
        """Add aggregated changes (size,). Integer and Boolean buffers are rounded."""
        parts, added = self._split(changes), set[str]()
        for group in self._groups():
            buffers = [*group.values()]
            _add(flat := _flatten(buffers), _flatten([parts[name] for name in group]))
            torch._foreach_copy_(buffers, _unflatten(flat, buffers))
            added.update(group)
        variances = []
        for name, _, key, buffer in self._current():
            if name not in added:
                if self._place(name, buffer) is None or not parts[name].any():
                    continue
                _add(buffer, parts[name])
            if key == "running_var":
                variances.append(buffer)
        if variances:  # robust rules bound the error, but not the sign
            torch._foreach_clamp_min_(variances, 0)


def _flatten(tensors: list[Tensor]) -> Tensor:
    """Return a copy of the tensors' values as one vector."""
    with torch.no_grad():
        flat = torch._C._nn.flatten_dense_tensors(tensors)
        return flat.clone() if len(tensors) == 1 else flat  # that of one tensor is a view


def _unflatten(flat: Tensor, like: list[Tensor]) -> list[Tensor]:
    """Return views of a vector in the shapes of the given tensors."""
    return [*torch._C._nn.unflatten_dense_tensors(flat, like)]


def _add(buffer: Tensor, change: Tensor) -> None:
    values = as_real(buffer.detach())
    change = change.view_as(values)
    if values.is_floating_point():
        values.copy_(torch.where(change == 0, values, values.nan_to_num(0, 0, 0) + change))
    else:
        values.copy_(values.long() + change.round().long())


def _difference(new: Tensor, old: Tensor) -> Tensor:
    """Return new - old. A non-finite old value, as a running minimum starts with, counts as 0."""
    new, old = as_real(new), as_real(old)
    if not old.is_floating_point():
        return new.long() - old.long()
    return torch.where(_same(new, old), 0, new - old.nan_to_num(0, 0, 0))


def _no_fixed_shape(name: str) -> ConfigError:
    return ConfigError(
        f"learners.model: the buffer '{name}' is created or resized in forward, so learners cannot "
        "keep it equal. Register it with its final shape in __init__ or, if it is only a cache of "
        "constants, with persistent=False."
    )
