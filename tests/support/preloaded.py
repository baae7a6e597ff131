"""Imported only by the fork server of ranks.py: what most ranks import sooner or later, 8 seconds of one core."""

import atexit
import gc
import importlib
import io
import pkgutil

MODULES = [
    *("deepspeed", "peft", "transformers", "hydra", "rich.live"),
    *("matplotlib.figure", "matplotlib.backends.backend_agg", "rlhf_cli.reporting.plots"),
    *("transformers.models.llama.modeling_llama", "tests.support.ranks", "tests.support.stage_cases"),
    *("torch._inductor.lowering", "torch._inductor.scheduler"),  # DeepSpeed's first engine on a simulated GPU
    *(f"transformers.models.{name}.modeling_{name}" for name in ("gemma3", "gpt2", "mistral", "qwen3", "qwen3_moe")),
    *("pytest", "tests.support.family_runs", "torch.utils.tensorboard"),  # what the modules of tests and runs import
]


def fill_caches() -> None:
    """Do once what libraries do on first use, which would otherwise take a quarter of each forked run."""
    import deepspeed
    from matplotlib.figure import Figure
    from transformers.conversion_mapping import get_checkpoint_conversion_mapping

    get_checkpoint_conversion_mapping("llama")  # compiles the patterns of every family
    for module in pkgutil.iter_modules(deepspeed.module_inject.__path__):
        if module.name in ("auto_ep_config", "auto_ep_layer"):  # every engine imports them, in versions that have them
            importlib.import_module(f"deepspeed.module_inject.{module.name}")
    figure = Figure()
    figure.add_subplot()
    figure.savefig(io.BytesIO(), format="png")


gc.disable()
try:
    for module in MODULES:
        importlib.import_module(module)
    fill_caches()
finally:
    gc.freeze()  # as a rank does; a collection in a forked process would also copy every inherited page
    gc.enable()
    atexit.register(gc.unfreeze)  # nanobind reports Triton's frozen objects as leaks
