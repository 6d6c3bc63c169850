"""An import hook for the `sitecustomize` modules of the fake GPUs."""

import sys
from importlib import import_module
from importlib.machinery import PathFinder


def install_after_torch(module_name):
    """Call a module's `install` as soon as this process has imported PyTorch."""

    class AfterTorch:
        @staticmethod
        def find_spec(name, path=None, target=None):
            if name != "torch":
                return None
            spec = PathFinder.find_spec(name)
            execute = spec.loader.exec_module

            def exec_module(module):
                execute(module)
                import_module(module_name).install()

            spec.loader.exec_module = exec_module
            return spec

    sys.meta_path.insert(0, AfterTorch)
