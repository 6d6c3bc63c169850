"""Compute CUDA operations with CPU kernels, below autograd and autocast, in the same memory."""

import threading

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

aten, CPU = torch.ops.aten, torch.device("cpu")
NATIVE = {
    "empty",
    "empty_strided",
    "empty_like",
    "new_empty",
    "new_empty_strided",
    "record_stream",
    "set_",
    "resize_",
    "is_pinned",
    "_pin_memory",
    "pin_memory",
    "_local_scalar_dense",
    "lift_fresh",
    "is_set_to",
    "detach_",
}
MIXING = {"copy_", "_to_copy", "_foreach_copy_"}
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}


def on_host(t):
    if isinstance(t, torch.device) and t.type == "cuda":
        return CPU
    if isinstance(t, torch.Generator) and t.device.type == "cuda":
        return None
    if not (isinstance(t, Tensor) and t.is_cuda):
        return t
    storage = t.untyped_storage()
    view = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    host = (
        torch.empty(0, dtype=t.dtype).set_(view, t.storage_offset(), t.shape, t.stride())
        if t.numel()
        else torch.empty(t.shape, dtype=t.dtype)
    )
    torch._C._set_conj(host, t.is_conj())
    torch._C._set_neg(host, t.is_neg())
    return host


class OnHost(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs, name = kwargs or {}, func._schema.name.partition("::")[2]
        given = [t for t in tree_leaves((args, kwargs)) if isinstance(t, Tensor)]
        gpu = next((t.device for t in given if t.is_cuda), None)
        device = kwargs.get("device") or gpu
        if (
            not (gpu or (device and device.type == "cuda"))
            or func.is_view
            or name in NATIVE
            or torch.Tag.inplace_view in func.tags
        ):
            return func(*args, **kwargs)
        checked = [] if name in MIXING else [args[0], *args[2:3]] if name in INDEXING else given
        if gpu and any(t.is_cpu and t.ndim for t in checked):
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but found cuda:0 and cpu ({name})"
            )
        if name.startswith("_fft") and args[0].dtype == torch.bfloat16:
            raise RuntimeError("Unsupported dtype BFloat16")
        hosts = {id(t): on_host(t) for t in given}
        own_args, own_kwargs = tree_map(
            lambda v: hosts.get(id(v), v) if isinstance(v, Tensor) else on_host(v), (args, kwargs)
        )
        result = func(*own_args, **own_kwargs)
        originals = {id(hosts[id(t)]): t for t in given}

        def back(t):
            if not isinstance(t, Tensor):
                return t
            if id(t) in originals:
                return originals[id(t)]
            if device.type != "cuda":
                return t
            t = t.resolve_conj() if 0 not in t.stride() else t.contiguous()
            moved = torch.empty_strided(t.shape, t.stride(), dtype=t.dtype, device=device)
            on_host(moved).copy_(t)
            return moved

        return tree_map(back, result)


def install():
    torch.backends.cudnn.enabled = False
    for switch in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{switch}_sdp")(False)
    bootstrap = threading.Thread._bootstrap_inner

    def under_mode(self):
        with OnHost():
            bootstrap(self)

    threading.Thread._bootstrap_inner = under_mode
    OnHost().__enter__()
