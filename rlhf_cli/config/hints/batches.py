"""Batch sizes and training length in the terms of other tools and stages, which count other things than we do."""

from __future__ import annotations

import math
from collections.abc import Callable

from rlhf_cli.config.hints.advice import UNKNOWN, Advice, Request, as_count, as_number, unneeded, unsupported

PER_DEVICE = ("per_device_train_batch_size", "per_device_batch_size")
ACCUMULATION = ("gradient_accumulation_steps", "gradient_accumulation", "accumulation_steps", "grad_accum")
PROCESSES = ("num_processes", "nproc_per_node", "num_gpus", "gpus")
GROUP_SIZE = ("num_generations", "samples_per_prompt")
TRL_BATCH_SIZE = 8  # per device, by default
TRL_GROUP_SIZE = 8


def _factors(request: Request) -> tuple[int, int, int]:
    """The batch size per device, the accumulation steps and the number of GPUs."""
    per_device = request.integer(*PER_DEVICE, "micro_batch_size") or TRL_BATCH_SIZE
    gpus = request.integer(*PROCESSES) or as_count((request.text("launch") or "").removeprefix("gpus"))
    return per_device, request.integer(*ACCUMULATION) or 1, gpus or 1


def _has_batch(request: Request) -> bool:
    return request.integer(*PER_DEVICE, *ACCUMULATION, "generation_batch_size", "steps_per_generation") is not None


def _rollout(request: Request) -> tuple[int, int]:
    """TRL's responses per generation batch, and the optimizer steps of one pass over them."""
    per_device, accumulation, gpus = _factors(request)
    per_step = per_device * accumulation * gpus
    if request.command.name == "ppo" and not request.integer("num_generations"):
        return per_step, request.integer("num_mini_batches") or 1
    steps = request.integer("steps_per_generation") or accumulation
    size = request.integer("generation_batch_size") or per_device * steps * gpus
    return size, max(1, size // per_step)


def batch(request: Request) -> Advice | None:
    """TRL sets the batch by its factors, and we set their product."""
    command = request.command
    is_per_device = request.name in PER_DEVICE
    if "train.micro_batch_size" not in command.options:
        key = command.first("generation.batch_size", "reward.batch_size")
        return command.assign(key, request.value) if key and is_per_device else None
    is_rollout = "ppo.rollout_batch_size" in command.options
    if not is_rollout and request.name in ("generation_batch_size", "steps_per_generation"):
        return None
    key = command.first("ppo.rollout_batch_size", "distill.batch_size") or "train.global_batch_size"
    if as_count(request.value) is None:
        return Advice({key: UNKNOWN}, "batch size per device x accumulation steps x GPUs")
    per_device, accumulation, gpus = _factors(request)
    settings = {"train.micro_batch_size": str(per_device)} if is_per_device else {}
    on_gpus = f"{gpus} GPU{'s' * (gpus > 1)}"
    note = f"{per_device} per device x {accumulation} accumulated x {on_gpus}"
    if not is_rollout:
        return Advice(settings | {key: str(per_device * accumulation * gpus)}, note)
    size, steps = _rollout(request)
    group_size = request.integer(*GROUP_SIZE) or (TRL_GROUP_SIZE if command.name == "grpo" else 1)
    per_step = per_device * accumulation * gpus
    if size % group_size or size % per_step or size % (steps * per_device * gpus):
        whole = f"in whole groups of {group_size} and whole optimizer steps of {per_step}"
        note = f"responses per iteration over all GPUs, {whole}; {size} on {on_gpus} does not fit"
        return Advice(settings | {key: UNKNOWN}, note)
    return Advice(settings | {key: str(size), "ppo.num_mini_batches": str(steps)}, f"{note} per optimizer step")


def rollout_batch_size(request: Request) -> Advice | None:
    """OpenRLHF counts prompts."""
    prompts = as_count(request.value)
    group_size = request.integer("n_samples_per_prompt")
    if "ppo.rollout_batch_size" not in request.command.options or not (prompts and group_size):
        return None
    return Advice({"ppo.rollout_batch_size": str(prompts * group_size)}, "it counts responses, not prompts")


def train_batch_size(request: Request) -> Advice | None:
    """OpenRLHF counts the responses of an optimizer step, and verl the prompts of an iteration."""
    if "ppo.rollout_batch_size" not in request.command.options:
        return None
    note = "an iteration has ppo.rollout_batch_size responses and ppo.num_mini_batches optimizer steps"
    return Advice({"ppo.num_mini_batches": UNKNOWN}, note)


def _iterations_key(request: Request) -> str | None:
    return request.command.first("ppo.num_iterations", "raft.num_iterations", "distill.num_iterations")


def _in_iterations(request: Request, key: str) -> Advice:
    """A number of optimizer steps, for an option of an RL stage that counts iterations."""
    steps = as_count(request.value)
    is_trl_grpo = request.is_flag and request.command.name == "grpo"
    if steps and "ppo.ppo_epochs" in request.command.options and (_has_batch(request) or is_trl_grpo):
        default_epochs = 4 if request.command.name == "ppo" and not request.integer("num_generations") else 1
        passes = None if "ppo.num_iterations" in request.given else request.integer("num_iterations")
        given_epochs = request.integer("num_ppo_epochs", "ppo_epochs") or passes
        epochs = given_epochs or default_epochs
        mini_batches = request.integer("num_mini_batches") or _rollout(request)[1]
        per_iteration = mini_batches * epochs
        note = f"it counts iterations, here of {per_iteration} optimizer step{'s' * (per_iteration > 1)}"
        settings = {key: str(math.ceil(steps / per_iteration))}
        if epochs > 1 and not given_epochs:  # the other tool's default
            settings["ppo.ppo_epochs"] = str(epochs)
        if not _has_batch(request):  # whose hint would set it
            settings["ppo.num_mini_batches"] = str(mini_batches)
        return Advice(settings, note)
    return request.command.assign(key, request.value, "it counts iterations: batches that are generated and trained on")


def max_steps(request: Request) -> Advice | None:
    key = request.command.first("train.max_steps") or _iterations_key(request)
    if key is None:
        return None
    if as_number(request.value) == -1:
        return unneeded()
    return request.command.assign(key, request.value) if key == "train.max_steps" else _in_iterations(request, key)


def iterations(request: Request) -> Advice | None:
    """In TRL's GRPO and RLOO, `num_iterations` is the number of passes over each generated batch."""
    command = request.command
    key = command.first("train.max_steps") or _iterations_key(request)
    if key != "ppo.num_iterations" or request.name != "num_iterations":
        return command.assign(key, request.value) if key else None
    if request.is_flag or request.integer("num_generations"):
        note = "passes over each batch, as in TRL; ppo.num_iterations is the number of batches"
        return command.assign("ppo.ppo_epochs", request.value, note)
    return command.assign(key, request.value, "TRL's option of this name is ppo.ppo_epochs")


def epochs(request: Request) -> Advice | None:
    command = request.command
    if request.name == "num_train_epochs" and request.integer("max_steps") and "train.seed" in command.options:
        return unneeded("max_steps overrides it")
    if "raft.epochs" in command.options:
        return command.assign("raft.epochs", request.value, "in each iteration; train.epochs is over the prompts")
    return command.assign("train.epochs", request.value) if "train.epochs" in command.options else None


def episodes(request: Request) -> Advice | None:
    if "ppo.num_iterations" not in request.command.options:
        return None
    total = as_count(request.value)
    value = str(math.ceil(total / _rollout(request)[0])) if total and _has_batch(request) else UNKNOWN
    return Advice({"ppo.num_iterations": value}, "episodes / responses per iteration")


def interval(request: Request) -> Advice | None:
    key = "train.eval_every" if request.name.startswith("eval") else "train.save_every"
    if key not in request.command.options:
        return None
    return _in_iterations(request, key) if _iterations_key(request) else request.command.assign(key, request.value)


def save_strategy(request: Request) -> Advice | None:
    if "train.save_every" not in request.command.options:
        return None
    settings = {"train.save_every": UNKNOWN, "train.keep_checkpoints": UNKNOWN}
    note = "" if _iterations_key(request) else "--dry-run shows the steps of an epoch"
    return Advice(settings, note) if request.is_on else unneeded()


def logging_steps(request: Request) -> Advice | None:
    return unneeded("every iteration is logged") if _iterations_key(request) else None


def candidates(request: Request) -> Advice | None:
    """RAFT sets the number of responses per prompt through the fraction that it keeps."""
    if "raft.top_fraction" not in request.command.options:
        return None
    count = as_count(request.value)
    return Advice({"raft.top_fraction": f"{1 / count:.10g}" if count else UNKNOWN}, "1 / responses per prompt")


def raft_batch_size(request: Request) -> Advice | None:
    if "raft.batch_size" not in request.command.options:
        return None
    return Advice({"raft.batch_size": UNKNOWN}, "it counts the responses that an iteration keeps")


def max_length(request: Request) -> Advice | None:
    """Stages that generate limit the prompt and the response separately, and the others limit their sum."""
    options = request.command.options
    if "data.max_prompt_length" in options:
        if "prompt" in request.name or "completion" in request.name:
            return None
        settings = {"data.max_prompt_length": UNKNOWN, "generation.max_new_tokens": UNKNOWN}
        return Advice(settings, "the prompt and the response have separate limits")
    if "data.max_length" in options and ("prompt" in request.name or "completion" in request.name):
        return unsupported("data.max_length limits the prompt and the response together")
    return None


# A rule returns None where it does not apply, which leaves the name to the tables in `names.py`.
RULES: dict[Callable[[Request], Advice | None], str] = {
    batch: " ".join([*PER_DEVICE, *ACCUMULATION, "generation_batch_size", "steps_per_generation"]),
    rollout_batch_size: "rollout_batch_size",
    train_batch_size: "train_batch_size",
    raft_batch_size: "rollout_batch_size",
    max_steps: "max_steps steps num_steps train_steps num_train_steps max_train_steps total_steps",
    iterations: "num_iterations iterations iters num_iters max_iters max_iterations num_raft_iteration",
    epochs: "epochs num_train_epochs num_epochs n_epochs max_epochs",
    episodes: "total_episodes",
    interval: "save_steps save_interval checkpoint_every eval_steps eval_interval",
    save_strategy: "save_strategy",
    logging_steps: "logging_steps log_every log_steps",
    candidates: "num_generations samples_per_prompt n_samples_per_prompt num_candidates best_of k",
    max_length: "max_length max_seq_length max_seq_len max_len cutoff_len max_prompt_length max_completion_length",
}
