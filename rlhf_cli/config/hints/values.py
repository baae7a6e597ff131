"""Options of other tools whose values we write differently, and values that were given to a config group or section."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import get_args

from rlhf_cli.config.hints.advice import (
    UNKNOWN,
    Advice,
    Request,
    as_boolean,
    as_count,
    as_list,
    as_number,
    as_string,
    as_text,
    unneeded,
    unsupported,
)
from rlhf_cli.config.hints.names import DATA_NAMES, MODEL_NAMES
from rlhf_cli.options.schema.data import TEMPLATE_EXTENSIONS, TemplateKeyword

ADAPTER_NAMES = ("adapter_name_or_path", "adapter_path", "adapter", "lora_path", "peft_model")
BASE_NAMES = ("model_name_or_path", "base_model")
REWARD_MODELS = ("reward_model_name_or_path", "reward_model_path", "reward_model", "reward_pretrain", "reward_path")
REWARD_FUNCTIONS = ("reward_funcs", "reward_func", "reward_function", "reward_fn")
DATASET_CONFIGS = ("dataset_config", "dataset_config_name")
HELD_OUT = ("val_size", "test_size", "eval_dataset", "eval_path", "validation_split_percentage")
DTYPES = {"bfloat16": "bf16", "float16": "fp16", "float32": "fp32"}


def _translated(request: Request, key: str, names: Mapping[str, str]) -> Advice | None:
    """Set an option to our name for the value."""
    if key not in request.command.options:
        return None
    value = request.value and names.get(request.value.lower(), request.value)
    return request.command.assign(key, value)


def _switch(request: Request, key: str, value: str) -> Advice | None:
    """A boolean of theirs that turns on one value of ours."""
    if key not in request.command.options:
        return None
    return Advice({key: value}) if request.is_on else unneeded()


# --- models and data


def model(request: Request) -> Advice | None:
    command = request.command
    if command.name == "chat":
        return Advice(note=f"name the model without a key: rlhf chat {' '.join(as_list(request.value)) or 'MODEL'}")
    if request.name == "model_name_or_path" and request.text("sft_model_path"):
        return unneeded("the policy starts from sft_model_path")
    if request.name in BASE_NAMES and request.text(*ADAPTER_NAMES):
        if "merge.base" in command.options:
            return command.assign("merge.base", request.value)
        return unneeded("the adapter names its base model")
    if "merge.base" in command.options and request.name.startswith("base_"):
        return command.assign("merge.base", request.value)
    key = command.first("model.path", "evaluate.policies", "merge.adapter")
    if key is None and "reward.sources" in command.options:
        return Advice({"reward.sources": f"[{{path: {as_string(request.value)}}}]"})
    return command.assign(key, request.value) if key else None


def data(request: Request) -> Advice | None:
    if "data.path" not in request.command.options:
        return None
    name = request.text("dataset_name", "dataset") if request.name in DATASET_CONFIGS else request.value
    config = request.text(*DATASET_CONFIGS)
    return request.command.assign("data.path", f"{name or UNKNOWN}:{config}" if config else name)


def column(request: Request) -> Advice | None:
    if "data.columns" not in request.command.options:
        return None
    ours = {"dataset_text_field": "text", "input_key": "prompt", "output_key": "response"}
    name = ours.get(request.name, request.name.removeprefix("data.").partition("_")[0])
    return Advice({f"data.columns.{name}": as_string(request.value)})


def image_column(request: Request) -> Advice | None:
    return (
        Advice({"data.columns.images": as_string(request.value)}) if "data.columns" in request.command.options else None
    )


def image_pixels(request: Request) -> Advice | None:
    key = request.command.first("model.processor_kwargs")
    if key is None:
        return None
    name = request.name.removeprefix("image_").removeprefix("data.")
    return Advice({f"{key}.{name}": request.value or UNKNOWN}, "for Qwen; other image processors have other settings")


def frozen_vision(request: Request) -> Advice | None:
    if "model.train_vision" not in request.command.options:
        return None

    def is_trained(*names: str) -> bool:
        return any(as_boolean(request.given[name]) is False for name in names if name in request.given)

    if is_trained("freeze_vision_tower", "freeze_vit"):
        return Advice({"model.train_vision": "all"}, "it trains the connector too")
    return Advice(
        {"model.train_vision": "connector" if is_trained("freeze_multi_modal_projector", "freeze_aligner") else "none"}
    )


def template(request: Request) -> Advice | None:
    key = request.command.first("data.template", "template")
    value = request.value or ""
    if key is None:
        return None
    if value in get_args(TemplateKeyword) or value.lower().endswith(TEMPLATE_EXTENSIONS):
        return Advice({key: value})
    if request.name == "chat_template_path":  # TRL copies the template of the model that it names
        return unsupported(f"save that template as a .jinja file for {key}")
    return unneeded(f"the tokenizer's chat template is used; {key} takes another one as a .jinja file")


def thinking(request: Request) -> Advice | None:
    key = request.command.first("data.chat_template_kwargs", "chat_template_kwargs")
    return Advice({f"{key}.enable_thinking": as_text(request.is_on)}) if key else None


def loss_mask(request: Request) -> Advice | None:
    if "data.loss_on" not in request.command.options:
        return None
    if request.name == "assistant_only_loss" and not request.is_on:
        if "completion_only_loss" in request.given:
            return unneeded()
        return Advice({"data.loss_on": UNKNOWN}, "all for conversations, completion for prompts with completions")
    if request.name == "completion_only_loss" and request.is_set("assistant_only_loss"):
        return unneeded()
    on_prompt = request.is_on == (request.name in ("train_on_prompt", "train_on_inputs"))
    return Advice({"data.loss_on": "all" if on_prompt else "completion"})


def validation_fraction(request: Request) -> Advice | None:
    key = "data.validation_split_percentage"
    if key not in request.command.options:
        return None
    fraction = as_number(request.value)
    if fraction is None and request.name.endswith("_split"):
        return request.command.assign("data.eval_split", request.value)
    is_fraction = fraction is not None and 0 <= fraction < 1
    return Advice({key: f"{100 * (fraction or 0):g}" if is_fraction else UNKNOWN}, "in percent")


def evaluation(request: Request) -> Advice | None:
    """TRL evaluates on the dataset's test split if it is asked to evaluate at all."""
    if "data.eval_split" not in request.command.options:
        return None
    if not request.is_on or request.text(*HELD_OUT):
        return unneeded("a run evaluates if it has held-out rows")
    split = request.text("dataset_test_split", "eval_split") or "test"
    return Advice({"data.eval_split": split}, "or data.eval_path, or data.validation_split_percentage")


def dtype(request: Request) -> Advice | None:
    key = request.command.first("model.dtype", "merge.output_dtype", "dtype")
    if key is None:
        return None
    if (name := request.name.removeprefix("pure_")) in DTYPES.values():
        return _switch(request, key, name)
    if request.name in ("dtype", "torch_dtype") and (request.is_set("bf16") or request.is_set("fp16")):
        return unneeded("bf16 or fp16 sets the precision")
    return _translated(request, key, DTYPES)


def no_checkpointing(request: Request) -> Advice | None:
    return _switch(request, "model.gradient_checkpointing", "false")


def attention(request: Request) -> Advice | None:
    names = {"fa2": "flash_attention_2", "true": "flash_attention_2", "disabled": "eager", "false": "auto"}
    return _translated(request._replace(value=request.value or "true"), "model.attn_implementation", names)


def quantization(request: Request) -> Advice | None:
    key = request.command.first("model.quantization", "quantization")
    if key is None:
        return None
    if request.name == "quantization_bit" and request.value != "4":
        return unsupported(f"{key}=nf4 loads 4-bit weights")
    if not request.is_on:
        return unneeded()
    return Advice({"lora.enabled": "true", key: "nf4"} if "lora" in request.command.groups else {key: "nf4"})


def quantization_type(request: Request) -> Advice | None:
    return unneeded() if request.value == "nf4" else unsupported("4-bit weights are nf4")


def lora(request: Request) -> Advice | None:
    """`lora=VALUE` for a value that is not a choice of the group, and the switches of other tools."""
    if "lora" not in request.command.groups:
        return unneeded("an adapter is recognized by its files") if request.name == "finetuning_type" else None
    value = (request.value or "true").lower()
    if value in ("full", "null") or as_boolean(value) is False:
        return Advice({"lora": "none"})
    if value == "lora" or as_boolean(value):
        return Advice({"lora": "r16"})
    if value == "freeze":
        return Advice({"model.trainable.mode": "last_layers"})
    if rank := re.fullmatch(r"(?:r|rank)?[=_]?([1-9]\d{0,4})", value):
        if rank[1] == "16":
            return Advice({"lora": "r16"})
        return Advice({"lora": "r16", "lora.r": rank[1]}, "lora.alpha stays 32")
    return model(request._replace(name="adapter")) if "/" in value else None


def lora_rank(request: Request) -> Advice | None:
    """LLaMA-Factory's alpha follows the rank."""
    rank = as_count(request.value)
    follows = "finetuning_type" in request.given and "lora_alpha" not in request.given
    if not (rank and follows and "lora.r" in request.command.options):
        return None
    return Advice({"lora.r": str(rank), "lora.alpha": str(2 * rank)}, "alpha is twice the rank, as in LLaMA-Factory")


def lora_targets(request: Request) -> Advice | None:
    return _translated(request, "lora.target_modules", {"all": "all-linear"})


def lora_dropout(request: Request) -> Advice | None:
    if "lora" not in request.command.groups or "lora.dropout" in request.command.options:
        return None
    return unsupported("this stage trains without dropout") if as_number(request.value) else unneeded()


# --- optimization


def optimizer(request: Request) -> Advice | None:
    if "optim.lr" not in request.command.options:
        return None
    is_adamw = (request.value or "").lower().startswith("adamw") and "bit" not in (request.value or "")
    return (unneeded if is_adamw else unsupported)("the optimizer is always AdamW")


def betas(request: Request) -> Advice | None:
    if "optim.betas" not in request.command.options:
        return None
    both = f"[{request.text('adam_beta1', 'beta1') or 0.9},{request.text('adam_beta2', 'beta2') or 0.999}]"
    return request.command.assign("optim.betas", both)


def _has_no_warmup(request: Request) -> bool:
    return request.text("lr_scheduler_type") == "constant" and "optim.schedule" in request.command.options


def schedule(request: Request) -> Advice | None:
    if request.value == "cosine" and "optim.schedule" in request.command.options:  # theirs decays to 0
        return Advice({"optim.schedule": "cosine", "optim.min_lr_ratio": "0"})
    if request.name == "lr_scheduler_type" and _has_no_warmup(request):
        return Advice({"optim.schedule": "constant", "optim.warmup_ratio": "0"}, "in transformers it has no warmup")
    names = {"constant_with_warmup": "constant", "cosine_with_min_lr": "cosine"}
    return _translated(request, "optim.schedule", names)


def warmup(request: Request) -> Advice | None:
    """transformers reads a value below 1 as a fraction of the steps, and prefers warmup_steps to warmup_ratio."""
    if "optim.warmup_ratio" not in request.command.options:
        return None
    if _has_no_warmup(request):
        return unneeded("transformers ignores it unless the schedule is constant_with_warmup")
    is_ratio = request.name == "warmup_ratio"
    if is_ratio and as_number(request.text("warmup_steps")):
        return unneeded("warmup_steps overrides it")
    if not is_ratio and as_number(request.value) == 0 and request.text("warmup_ratio"):
        return unneeded()
    if not is_ratio and (steps := as_count(request.value)):
        settings = {"optim.warmup_ratio": "1e-9", "optim.min_warmup_steps": str(steps)}
        return Advice(settings, "warmup takes the larger of the two, and a ratio of 0 turns it off")
    advice = request.command.assign("optim.warmup_ratio", request.value)
    if request.is_flag and advice.complete_settings and as_number(request.value):  # they have no minimum
        return Advice({**advice.settings, "optim.min_warmup_steps": "0"})
    return advice


def zero(request: Request) -> Advice | None:
    """A ZeRO stage, a DeepSpeed file, or the name of an Accelerate config that contains a stage."""
    if "deepspeed" not in request.command.groups:
        return None
    value = (request.value or "").lower()
    if value.endswith(".json"):
        return Advice({"deepspeed": str(request.value)})
    stage = re.search(r"(?:^|zero|stage|_z)[_-]?([0-3])(?!\d)", value)
    if stage is None:
        return Advice({"deepspeed": UNKNOWN}, "it takes a ZeRO stage such as zero3, or the path of a JSON file")
    offload = "_offload" if "offload" in value and stage[1] in "23" else ""
    return Advice({"deepspeed": f"zero{stage[1]}{offload}"})


def processes(request: Request) -> Advice | None:
    count = re.fullmatch(r"(?:gpus?)?(\d+)", request.value or "")
    if count is None or "launch.num_processes" not in request.command.options:
        return None
    return request.command.assign("launch.num_processes", count[1])


# --- objectives


def beta(request: Request) -> Advice | None:
    command = request.command
    key = command.first("dpo.beta", "kto.beta", "ppo.kl_coef", "raft.kl_coef")
    if key is None:
        return None
    advice = command.assign(key, request.value)
    if command.name == "grpo" and as_number(request.value) and request.text("advantage") != "rloo":
        settings = {**advice.settings, "ppo.kl_in": "loss", "ppo.kl_estimator": "k3"}
        return Advice(settings, "the KL penalty in the loss, as in TRL")
    return advice


def divergence(request: Request) -> Advice | None:
    """TRL's distillation trainers choose the divergence with beta."""
    if "distill.divergence" not in request.command.options:
        return None
    weight = as_number(request.value)
    if weight in (0, 1):
        return Advice({"distill.divergence": "reverse_kl" if weight else "forward_kl"})
    jsd_beta = request.command.assign("distill.jsd_beta", request.value)
    return jsd_beta._replace(settings={"distill.divergence": "jsd", **jsd_beta.settings})


def on_policy_fraction(request: Request) -> Advice | None:
    if "distill.responses" not in request.command.options:
        return None
    fraction = as_number(request.value)
    if fraction in (0, 1):
        return Advice({"distill.responses": "student" if fraction else "data"})
    return unsupported("distill.responses is either student or data; run one after the other")


def epsilon(request: Request) -> Advice | None:
    """TRL clips both sides by epsilon unless epsilon_high is given; `rlhf grpo` has its own upper range."""
    if request.command.name != "grpo" or request.text("epsilon_high", "clip_range_high"):
        return None
    advice = request.command.assign("ppo.clip_range", request.value)
    return advice._replace(settings={**advice.settings, "ppo.clip_range_high": advice.settings["ppo.clip_range"]})


def loss(request: Request) -> Advice | None:
    command = request.command
    if "dpo.loss" in command.options:
        if as_list(request.text("loss_type")) != ["sigmoid", "sft"]:
            return None if request.name == "loss_weights" else command.assign("dpo.loss", request.value)
        weights = [as_number(weight) for weight in as_list(request.text("loss_weights") or "1,1")]
        if len(weights) != 2 or not weights[0] or weights[1] is None:
            return Advice({"dpo.sft_coef": UNKNOWN})
        return command.assign("dpo.sft_coef", f"{weights[1] / weights[0]:g}")
    if command.name == "kto" and request.name != "loss_weights":
        return unneeded() if request.value == "kto" else unsupported("`rlhf kto` has only the KTO loss")
    if request.name == "loss_weights":
        return None
    names = {"grpo": "responses", "dapo": "tokens", "bnpo": "tokens", "dr_grpo": "length"}
    return _translated(request, "ppo.loss_average", names)


def reference(request: Request) -> Advice | None:
    return unsupported("the reference is the model in model.path") if request.command.name in ("dpo", "kto") else None


def stage(request: Request) -> Advice | None:
    """LLaMA-Factory selects the method with an option."""
    if request.value == request.command.name:
        return unneeded()
    return Advice(note="the stage is the command, as in `rlhf dpo`; `rlhf --help` lists them", is_lost=True)


def method(request: Request) -> Advice | None:
    if request.value not in ("rloo", "reinforce++") or "ppo.advantage" not in request.command.options:
        return None
    return Advice({"ppo.advantage": request.value})


def scale_rewards(request: Request) -> Advice | None:
    if request.command.name != "grpo":
        return None
    return _translated(request, "ppo.group_std", {"group": "true", "none": "false"})


def ratio(request: Request) -> Advice | None:
    return _translated(request, "ppo.ratio", {"sequence": "response"})


def truncated(request: Request) -> Advice | None:
    if request.name == "mask_truncated_completions":
        return _switch(request, "ppo.missing_eos", "ignore")
    return _switch(request, "ppo.missing_eos", f"subtract:{request.value or UNKNOWN}")


def _reward_source(name: str) -> str:
    """The entry of reward.sources for a built-in reward, a Python function or a model."""
    if name in ("accuracy_reward", "reasoning_accuracy_reward"):
        return "type: math"
    if name in ("math", "code", "rouge"):
        return f"type: {name}"
    if name.endswith(".py"):
        return f"type: function, path: {name}, function: {UNKNOWN}"
    if function := re.fullmatch(r"(.+\.py):(\w+)", name):
        return f"type: function, path: {function[1]}, function: {function[2]}"
    if "/" in name:
        return f"path: {name}"
    file = "" if "." in name else f" path: {UNKNOWN},"  # a dotted name is imported
    return f"type: function,{file} function: {as_string(name)}"


def rewards(request: Request) -> Advice | None:
    if "reward.sources" not in request.command.options:
        has_model = "reward" in request.command.options and request.name in REWARD_MODELS
        return request.command.assign("reward", request.value) if has_model else None
    if request.name in ("reward", "rewards", "reward_type") and "{" in (request.value or ""):
        return Advice({"reward.sources": f"[{(request.value or '').strip('[]')}]"})
    if request.name in ("reward", "rewards", "reward_type"):
        names = as_list(request.value)
        sources = [_reward_source(name) for name in names if re.search(r"[/.]|^(math|code|rouge)$", name)]
    else:
        sources = [f"path: {as_string(path)}" for path in as_list(request.text(*REWARD_MODELS))]
        sources += map(_reward_source, as_list(request.text(*REWARD_FUNCTIONS)))
    weights = as_list(request.text("reward_weights"))
    if len(weights) == len(sources):
        sources = [f"{source}, weight: {weight}" for source, weight in zip(sources, weights, strict=True)]
    elif weights:
        sources = [f"{source}, weight: {UNKNOWN}" for source in sources]
    entries = ", ".join(f"{{{source}}}" for source in sources or [f"type: {UNKNOWN}"])
    return Advice({"reward.sources": f"[{entries}]"})


# --- generation and outputs


def temperature(request: Request) -> Advice | None:
    if "distill.temperature" not in request.command.options or request.name != "temperature" or not request.is_flag:
        return None
    (value,) = request.command.assign("distill.temperature", request.value).settings.values()
    return Advice({"generation.temperature": value, "distill.temperature": value}, "TRL uses one for both")


def engine(request: Request) -> Advice | None:
    if request.name in ("use_vllm", "vllm") or request.value == "vllm":
        return _switch(request, "generation.engine", "vllm")
    return None


def sampling(request: Request) -> Advice | None:
    key = request.command.first("generation.temperature", "temperature")
    if key is None:
        return None
    is_greedy = request.is_on == (request.name == "greedy")
    if is_greedy and "eval.temperature" in request.command.options:
        return unsupported("training needs sampled responses")
    return Advice({key: "0"}) if is_greedy else unneeded(f"responses are sampled unless {key}=0")


def tool_turns(request: Request) -> Advice | None:
    if "environment.max_turns" not in request.command.options:
        return None
    calls = as_count(request.value)
    return Advice({"environment.max_turns": str(calls + 1) if calls else UNKNOWN}, "it counts the final message too")


def trackers(request: Request) -> Advice | None:
    if "logging.wandb" not in request.command.options:
        return None
    names = [name for name in as_list(request.value) if name not in ("none", "null")]
    if not names:
        return unneeded("only TensorBoard files are written by default")
    if all(name in ("wandb", "mlflow", "trackio", "tensorboard") for name in names):
        return Advice({f"logging.{name}": "true" for name in names})
    return unsupported("the trackers are logging.wandb, logging.mlflow, logging.trackio and logging.tensorboard")


def project(request: Request) -> Advice | None:
    """The project of the trackers that the command names; naming one turns none on."""
    if "logging.wandb" not in request.command.options:
        return None
    named = as_list(request.text("report_to"))
    used = [name for name in ("wandb", "trackio") if name in named or request.is_set(name, f"use_{name}")]
    if not used:
        return Advice(note="set logging.wandb_project or logging.trackio_project with its tracker", is_lost=True)
    return Advice({f"logging.{name}_project": as_string(request.value) for name in used})


def checkpoint(request: Request) -> Advice | None:
    if "optim.lr" not in request.command.options or as_boolean(request.value) is not None:
        return None
    return unsupported("the same command resumes its own run; to start from other weights, set model.path")


def cache(request: Request) -> Advice | None:
    """The flag means the directory of downloads, and data.cache_dir that of tokenized rows."""
    return unneeded("HF_HOME sets the directory of downloads") if request.is_flag else None


def upload(request: Request) -> Advice | None:
    if "export.push_to_hub" in request.command.options:
        has_no_name = request.name == "push_to_hub" and as_boolean(request.value)
        return Advice({"export.push_to_hub": request.text("hub_model_id") or UNKNOWN}) if has_no_name else None
    if not request.is_on:
        return unneeded()
    repository = request.text("hub_model_id") or "USER/NAME"
    return Advice(note=f"upload the finished run with `rlhf export`, export.push_to_hub={repository}", is_lost=True)


def recipe(request: Request) -> Advice | None:
    if request.command.name == "chat":
        return None
    return Advice({"conf": request.value or UNKNOWN}, "a shipped recipe, or a YAML file with rlhf's options")


# A rule returns None where it does not apply, which leaves the name to the tables in `names.py`.
RULES: dict[Callable[[Request], Advice | None], str] = {
    model: MODEL_NAMES,
    data: " ".join([DATA_NAMES, *DATASET_CONFIGS]),
    column: "dataset_text_field input_key output_key prompt_key chosen_key rejected_key prompt_column response_column"
    " text_column data.prompt data.response data.text data.chosen data.rejected",
    image_column: "image_key image_column data.image_key",
    image_pixels: "max_pixels min_pixels image_max_pixels image_min_pixels data.max_pixels data.min_pixels",
    frozen_vision: "freeze_vision_tower freeze_multi_modal_projector freeze_vit freeze_aligner",
    template: "template chat_template chat_template_path conversation_template",
    thinking: "enable_thinking",
    loss_mask: "completion_only_loss assistant_only_loss train_on_prompt train_on_inputs",
    validation_fraction: "val_size test_size test_split_size val_set_size eval_fraction val_fraction data.val_split"
    " val_split validation_split test_split",
    evaluation: "eval_strategy evaluation_strategy do_eval",
    dtype: "dtype torch_dtype bf16 pure_bf16 fp16 fp32 precision mixed_precision",
    no_checkpointing: "disable_gradient_checkpointing",
    attention: "flash_attn use_flash_attention_2",
    quantization: "load_in_4bit quantization_bit use_qlora qlora",
    quantization_type: "bnb_4bit_quant_type quantization_type",
    lora: "lora use_peft use_lora peft finetuning_type",
    lora_rank: "lora_rank",
    lora_targets: "lora_target lora_targets",
    lora_dropout: "lora_dropout",
    optimizer: "optim optimizer optim.name optim.type",
    betas: "adam_beta1 adam_beta2 beta1 beta2",
    schedule: "lr_scheduler_type lr_scheduler lr_schedule scheduler",
    warmup: "warmup_steps num_warmup_steps warmup warmup_ratio",
    zero: "deepspeed zero_stage zero deepspeed_stage accelerate_config",
    processes: "launch",
    beta: "beta",
    divergence: "beta",
    on_policy_fraction: "lmbda",
    epsilon: "epsilon",
    loss: "loss_type loss_weights pref_loss ppo.loss",
    reference: "ref_model ref_model_name_or_path reference_model ref",
    stage: "stage",
    method: "method",
    scale_rewards: "scale_rewards",
    ratio: "importance_sampling_level",
    truncated: "mask_truncated_completions missing_eos_penalty",
    rewards: " ".join([*REWARD_MODELS, *REWARD_FUNCTIONS, "reward rewards reward_type reward_weights"]),
    engine: "use_vllm vllm generation infer_backend",
    temperature: "temperature",
    sampling: "do_sample greedy",
    tool_turns: "max_tool_calling_iterations",
    trackers: "report_to",
    project: "project",
    checkpoint: "resume_from_checkpoint",
    cache: "cache_dir",
    upload: "push_to_hub hub_model_id",
    recipe: "config recipe config_name config_file config_path cn",
}
