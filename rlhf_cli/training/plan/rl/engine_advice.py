"""Tell a run that uses the built-in engine when vLLM would be faster."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from rlhf_cli.common.notices import notify
from rlhf_cli.models.memory.estimate import cache_bytes
from rlhf_cli.options import schema
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.rollout.builtin.sampler import MAX_SHORT_ROWS
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.rollout.vllm.memory import GPU_ROWS
from rlhf_cli.training.plan import cost, fit
from rlhf_cli.training.plan.choice import ChosenPlan
from rlhf_cli.training.plan.overrides import OFFLOAD_TRAINER, TENSOR_PARALLEL, unset_options
from rlhf_cli.training.plan.rl.memory import with_engine
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.plan.search import Search
from rlhf_cli.training.run.data.inputs import TokenizerBundle

MIN_SAVING = 0.1  # of the time of generation
LARGE_POLICY = 1 / 4  # of a GPU, in 16 bits; beside a smaller one's plan, `suggest_vllm` finds room for vLLM
MIN_SPEEDUP = 2  # of an iteration, before the lengths of its responses are known

log = logging.getLogger(__name__)


def suggest_vllm_plan(choice: ChosenPlan) -> None:
    """Give a note if a large policy has a much faster plan with vLLM, whether or not that is installed.

    The built-in engine needs all weights on each GPU, so the first iteration alone may take hours.
    """
    search = choice.search
    config = search.config
    gpu_bytes = search.hardware.gpu_bytes
    assert isinstance(config, RlConfig)
    assert isinstance(search.workload, RlWorkload)
    if choice.plan is None or gpu_bytes is None or config.generation.engine != "own" or not config.fast_paths:
        return
    if 2 * search.workload.sizes[0].total < LARGE_POLICY * gpu_bytes:
        return
    config = with_engine(config, "vllm")
    unset = search.unset | (unset_options(config) & {TENSOR_PARALLEL, OFFLOAD_TRAINER})
    try:
        schema.check(config)
        needs = Search(search.workload, config, unset, search.hardware).fastest().needs
    except Exception:  # advice must not cost the run its own plan
        log.info("no plan with vLLM could be estimated", exc_info=True)
        return
    speedup = choice.plan.needs.total_seconds / needs.total_seconds
    if speedup >= MIN_SPEEDUP and needs.problem is None and fit.fits(needs.phases, gpu_bytes):
        install = "" if config.generation.vllm.python_path.is_file() else "run `rlhf install-vllm` and "
        notify(
            "faster_engine",
            f"the built-in engine needs the whole policy on each GPU. With vLLM, an iteration of full-length responses"
            f" would be an estimated {speedup:.1f} times as fast; {install}add generation.engine=vllm. Runs with vLLM"
            " are not bitwise reproducible",
        )


def suggest_vllm(
    config: RlConfig, bundle: TokenizerBundle, longest: int, lengths: Sequence[int], world_size: int, gpu_bytes: int
) -> None:
    """Give a note if vLLM fits beside the run's memory plan, and would repay its start.

    Args:
        longest: The tokens of the longest prompt.
        lengths: The sampled tokens of each response of an iteration.
    """
    if config.generation.engine != "own" or choose_engine(config, True, [bundle.used_processor])[0] != "vllm":
        return
    workload = RlWorkload(config, bundle, longest, world_size, for_gpu=True)
    plans = [workload.estimate(with_engine(config, engine), gpu_bytes) for engine in ("own", "vllm")]
    if plans[1].vllm_problem() or not fit.fits(plans[1].checked_phases, gpu_bytes):
        return
    fewest = max(lengths) // (1 + config.iterations.lag)
    rows = [plan.concurrent_responses for plan in plans]
    if config.generation.batch_size == "auto" and config.generation.refill:  # both engines fit more short responses
        factor = plans[0].length / (longest + sum(lengths) / len(lengths))
        limits = (MAX_SHORT_ROWS, GPU_ROWS)
        rows = [max(full, min(limit, int(factor * full))) for full, limit in zip(rows, limits, strict=True)]
    own_steps, vllm_steps = (max(fewest, sum(lengths) // (world_size * count)) for count in rows)
    own = cost.generation_seconds(workload.sizes[0], own_steps, 1)
    assert plans[1].vllm is not None
    vllm = cost.vllm_seconds(workload.sizes[0], vllm_steps, plans[1].vllm.settings.tensor_parallel)
    num_read = sum(length * (longest + length) // 2 for length in lengths) // world_size
    attention = cost.CACHE_BYTE * cache_bytes(workload.models.trained[0].config, plans[0].dtype, 1, num_read)
    own += attention + cost.sampling_seconds(workload.sizes[0], plans[0].config, sum(lengths) / world_size)
    vllm += attention + cost.sampling_seconds(workload.sizes[0], plans[1].config, sum(lengths) / world_size)
    if own - vllm > max(MIN_SAVING * own, cost.VLLM_START / config.iterations.num_iterations):
        notify(
            "faster_engine",
            f"vLLM is installed, and would generate an estimated {own / vllm:.1f} times as fast, its weight transfer"
            f" included ({vllm_steps:,} decoding steps per iteration; built-in engine: {own_steps:,}). To use it, stop"
            " the run and resume it with generation.engine=auto. Runs with vLLM are not bitwise reproducible",
        )
