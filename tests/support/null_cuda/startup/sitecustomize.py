"""Give the null device its numbers as soon as a process has imported torch.

Importing torch here instead would hide whether a program sets torch's variables in time.
"""

import importlib
import importlib.machinery
import sys
from pathlib import Path

ROOT = Path(__file__).parents[4]


class TorchLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        sys.path.append(str(ROOT))
        importlib.import_module("tests.support.null_cuda.values").install()


class TorchFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "torch":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name)
        if spec is not None:
            spec.loader = TorchLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, TorchFinder)
