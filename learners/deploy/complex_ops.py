"""Complex operations that torch cannot convert to ONNX, rewritten on real and imaginary parts.

They are those of a spectral convolution, the layer of a Fourier neural operator.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, view_as_complex, view_as_real
from torch.overrides import TorchFunctionMode


@contextmanager
def real_arithmetic() -> Iterator[None]:
    """Trace these operations as real ones."""
    with _Rewriter(), ExitStack() as stack:
        # neuraloperator has TensorLy plan each contraction, which would fix the batch size.
        if (tensorly := sys.modules.get("tensorly")) and tensorly.get_backend() == "pytorch":
            register = tensorly.backend.BackendManager.register_backend_method
            stack.callback(register, "einsum", tensorly.backend.current_backend().einsum)
            register("einsum", torch.einsum)
        yield


class _Rewriter(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        complex_at = [i for i, a in enumerate(args) if isinstance(a, Tensor) and a.is_complex()]
        if func is torch.zeros and kwargs.get("dtype") == torch.complex64:
            zeros = func(*args, **kwargs | {"dtype": torch.float32})
            return _joined(zeros, zeros)
        if func is torch.einsum and complex_at == [1, 2] and len(args) == 3:
            return _einsum(*args)
        if func is Tensor.__getitem__ and complex_at == [0]:
            return _joined(*(x[args[1]] for x in _parts(args[0])))
        if func is Tensor.__setitem__ and complex_at == [0, 2]:
            index = args[1] if isinstance(args[1], tuple) else (args[1],)
            view_as_real(args[0])[*index, :] = view_as_real(args[2])
            return None
        if func in (torch.fft.fftshift, torch.fft.ifftshift) and complex_at:
            return _joined(*(func(x, *args[1:], **kwargs) for x in _parts(args[0])))
        return func(*args, **kwargs)


def _parts(values: Tensor) -> Sequence[Tensor]:
    return view_as_real(values).unbind(-1)


def _joined(real: Tensor, imaginary: Tensor) -> Tensor:
    return view_as_complex(torch.stack([real, imaginary], dim=-1))


def _einsum(equation: str, left: Tensor, right: Tensor) -> Tensor:
    rr, ri, ir, ii = (torch.einsum(equation, a, b) for a in _parts(left) for b in _parts(right))
    return _joined(rr - ii, ri + ir)
