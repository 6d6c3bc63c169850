"""Install `on_host` as soon as this process has imported PyTorch."""

import sys
from importlib.machinery import PathFinder


class AfterTorch:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "torch":
            return None
        spec = PathFinder.find_spec(name)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            import on_host

            on_host.install()

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, AfterTorch)
