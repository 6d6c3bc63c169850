"""Set up PyTorch: devices, determinism and compilation."""
