"""Install `on_host` as soon as this process has imported PyTorch."""

from tests.support.after_torch import install_after_torch

install_after_torch("on_host")
