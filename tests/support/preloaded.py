"""Imported only by the fork server of ranks.py: what most ranks import sooner or later, 8 seconds of one core."""

import gc
import importlib

MODULES = [
    *("deepspeed", "peft", "transformers", "hydra", "rich.live"),
    *("matplotlib.figure", "matplotlib.backends.backend_agg", "rlhf_cli.runtime.output.plots"),
    *("transformers.models.llama.modeling_llama", "tests.support.ranks", "tests.support.stage_cases"),
    *("torch._inductor.lowering", "torch._inductor.scheduler"),  # DeepSpeed's first engine on a simulated GPU
]

gc.disable()
try:
    for module in MODULES:
        importlib.import_module(module)
finally:
    gc.freeze()  # as a rank does; a collection in a forked process would also copy every inherited page
    gc.enable()
