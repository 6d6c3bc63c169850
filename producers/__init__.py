"""Producers of frames: plasma simulations, a load generator and playback of recordings."""

from producers.kernel_cache import kernels_folder as kernels_folder
