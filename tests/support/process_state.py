"""A snapshot of what a library could change in the process that calls it."""

import ctypes
import gc
import logging
import os
import random
import resource
import signal
import socket
import sys
import warnings

import numpy as np

SOCKET_OPTIONS = {
    "nodelay": (socket.IPPROTO_TCP, socket.TCP_NODELAY),
    "keepalive": (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
    "user timeout": (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT),
}
LARGE_BYTES = 2**26  # malloc maps such a block by itself, unless it has been tuned

libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p


def native_handler(number):
    action = ctypes.create_string_buffer(256)
    libc.sigaction(number, None, action)
    return action.raw[:8]


def native_environment():
    """Return the variables that a child inherits, also those that native code has set."""
    entries = ctypes.POINTER(ctypes.c_char_p).in_dll(libc, "environ")
    count = next(index for index in range(10**6) if entries[index] is None)
    return dict(entry.decode().split("=", 1) for entry in entries[:count])


def maps_large_blocks():
    block = libc.malloc(LARGE_BYTES)
    is_mapped = bool(ctypes.c_size_t.from_address(block - 8).value & 2)  # glibc's IS_MMAPPED
    libc.free(ctypes.c_void_p(block))
    return is_mapped


def torch_switches():
    import torch

    backends = torch.backends
    return {
        "generator": hash(torch.get_rng_state().numpy().tobytes()),
        "threads": torch.get_num_threads(),
        "deterministic": torch.get_deterministic_debug_mode(),
        "fills": torch.utils.deterministic.fill_uninitialized_memory,
        "dtype": torch.get_default_dtype(),
        "grad": torch.is_grad_enabled(),
        "precision": backends.fp32_precision,
        "products": backends.cuda.matmul.fp32_precision,
        "convolutions": backends.cudnn.conv.fp32_precision,
        "cpu products": backends.mkldnn.matmul.fp32_precision,
        "benchmark": backends.cudnn.benchmark,
        "attention": backends.mha.get_fastpath_enabled(),
    }


def snapshot(connections=()):
    """Return the settings by name. Those of PyTorch are included once it has been imported."""
    limits = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    groups = {
        "variable": native_environment(),
        "handler": {n.name: (signal.getsignal(n), native_handler(n)) for n in signal.Signals},
        "limit": {name: resource.getrlimit(getattr(resource, name)) for name in limits},
        "socket": {
            name: max((each.getsockopt(*option) for each in connections), default=0)
            for name, option in SOCKET_OPTIONS.items()
        },
        "torch": torch_switches() if "torch" in sys.modules else {},
        "process": {
            "folder": os.getcwd(),
            "search path": list(sys.path),
            "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, ()),
            "allocator": maps_large_blocks(),
            "collector": (gc.isenabled(), gc.get_threshold()),
            "scheduling": (os.nice(0), os.sched_getscheduler(0), os.sched_getaffinity(0)),
            "random": hash(random.getstate()),
            "numpy's generator": hash(repr(np.random.get_state())),
            "numpy's errors": np.geterr(),
            "logging": (logging.root.level, list(logging.root.handlers)),
            "hooks": (sys.excepthook, sys.unraisablehook, warnings.showwarning),
            "socket timeout": socket.getdefaulttimeout(),
        },
    }
    return {f"{group} {name}": value for group, of in groups.items() for name, value in of.items()}


def changes(before, after):
    names = sorted(before.keys() | after.keys())
    pairs = {name: (before.get(name), after.get(name)) for name in names}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
