"""Give the null device its numbers, or watch a real GPU, as soon as a process has imported torch.

Importing torch here instead would hide whether a program sets torch's variables in time.
"""

import importlib
import importlib.machinery
import os
import sys
from pathlib import Path

ROOT = Path(__file__).parents[4]


class TorchLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        sys.path.append(str(ROOT))
        name = "values" if "NULL_CUDA_GPUS" in os.environ else "recording"
        importlib.import_module(f"tests.support.null_cuda.{name}").install()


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
