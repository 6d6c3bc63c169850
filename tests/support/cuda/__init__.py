"""PyTorch's CUDA build without a GPU: only NVIDIA's libraries are mocked.

`runtime.cpp` has the calls that must do something, and all others are empty stubs. Kernels
therefore do nothing, and `site/on_host.py` computes with those of the CPU.
"""

import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from importlib import metadata
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
TORCH = metadata.version("torch").partition("+")[0]
PACKAGES = ROOT / "build" / f"cuda-{TORCH}-{sys.implementation.cache_tag}"  # 1 GB
HEADERS = ("nvidia-cuda-runtime==13.0.*", "nvidia-cuda-crt==13.0.*")
NVIDIA = re.compile(r"lib(cu|nv|nccl)")
OWNERS = {  # of the symbols that do not name their library
    "nccl": "libnccl",
    "cusparseLt": "libcusparseLt",
    "cuFile": "libcufile",
    "nvshmem": "libnvshmem",
    "nvrtc": "libnvrtc",
    "nvml": "libnvidia-ml",
    "cudnn": "libcudnn",
    "cupti": "libcupti",
    "cu[A-Z]": "libcuda.so",
}


def environment(folder):
    """Build the mock in a folder, and return the variables of a machine with four GPUs."""
    if not PACKAGES.exists():
        install = sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile"
        _run(*install, "--target", PACKAGES, f"torch=={TORCH}", *HEADERS)
    build(folder, PACKAGES)
    return os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, [HERE / "site", PACKAGES, ROOT])),
        "LD_LIBRARY_PATH": str(folder),
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
        "MOCK_DIR": str(folder),
    }


def _run(*words):
    return subprocess.check_output([*map(str, words)], text=True)


def _symbols(*options):
    return {line.split()[-1] for line in _run("nm", *options).splitlines()}


def _needed_symbols(packages):
    """Return what PyTorch takes from each of NVIDIA's libraries."""
    libraries, undefined = {"libcuda.so.1", "libnvidia-ml.so.1"}, set()
    for file in packages.glob("torch/lib/*.so"):
        linked = re.findall(r"NEEDED.*\[(.*)\]", _run("readelf", "-d", file))
        libraries.update(filter(NVIDIA.match, linked))
        undefined |= _symbols("-D", "--undefined-only", file)
    symbols = defaultdict(set)
    for symbol in undefined:
        name, _, version = symbol.partition("@")
        owner = next((owner for start, owner in OWNERS.items() if re.match(start, name)), None)
        if version in libraries:
            symbols[version].add(name)
        elif owner and (NVIDIA.match(version) or version in ("", "NVSHMEM")):
            symbols[min(one for one in libraries if one.startswith(owner))].add(name)
    return {library: symbols[library] for library in libraries}


def build(folder, packages):
    """Build the mock for a folder with PyTorch and the `HEADERS`."""
    shutil.rmtree(packages / "nvidia/cu13/lib", ignore_errors=True)  # PyTorch would prefer that
    mock, stubs, versions = folder / "runtime.o", folder / "stubs.c", folder / "versions"
    include = packages / "nvidia/cu13/include"
    _run("g++", "-O2", "-fPIC", "-c", "-std=c++17", "-I", include, HERE / "runtime.cpp", "-o", mock)
    mocked = _symbols("--defined-only", "-g", mock)
    needed = _needed_symbols(packages)
    runtime = next(library for library in needed if library.startswith("libcudart"))
    for library in [runtime, *needed.keys() - {runtime}]:
        stubs.write_text("".join(f"long {n}() {{ return 0; }}\n" for n in needed[library] - mocked))
        version = "NVSHMEM" if "nvshmem" in library else library.replace("-", "_")
        versions.write_text(f"{version} {{ global: *; }};")
        options = f"-Wl,-soname,{library},--version-script={versions},--no-as-needed,-rpath,$ORIGIN"
        sources = [mock if library == runtime else folder / runtime, "-x", "c", stubs]
        _run("g++", "-w", "-shared", "-fPIC", options, *sources, "-o", folder / library)
