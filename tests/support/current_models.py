"""The shapes of current models, and their memory plans on a node with 8 GPUs of 80 GB and 1 TiB of CPU memory."""

import copy
import importlib
import io
from contextlib import redirect_stdout, suppress
from unittest import mock

from transformers import Gemma4Config, GptOssConfig, Qwen3_5Config, Qwen3_5MoeConfig

from rlhf_cli.common.files import write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.models.heads.reward_head import reward_config
from rlhf_cli.models.memory.estimate import SPARE
from rlhf_cli.options.schema import STAGES
from rlhf_cli.training.plan import choice
from rlhf_cli.training.plan.overrides import lora_group, unset_options, with_overrides
from rlhf_cli.training.plan.search import Hardware, Search
from tests.support.dry_run_inputs import write_model
from tests.support.simulated_runs import HOST_BYTES, QWEN3_8B, QWEN3_30B_A3B, QWEN3_32B, USABLE, WORLD_SIZE, Finished

GEMMA4_31B = Gemma4Config(
    architectures=["Gemma4ForConditionalGeneration"],
    text_config={
        "hidden_size": 5376,
        "intermediate_size": 21504,
        "num_hidden_layers": 60,
        "num_attention_heads": 32,
        "num_key_value_heads": 16,
        "num_global_key_value_heads": 4,
        "attention_k_eq_v": True,
        "sliding_window": 1024,
        "hidden_size_per_layer_input": 0,
    },
)
MODELS = {
    "Qwen3-8B": QWEN3_8B,
    "Qwen3.5-9B": Qwen3_5Config(architectures=["Qwen3_5ForConditionalGeneration"]),
    "gpt-oss-20b": GptOssConfig(num_hidden_layers=24, num_local_experts=32),
    "Qwen3-30B-A3B": QWEN3_30B_A3B,
    "Gemma-4-31B": GEMMA4_31B,
    "Qwen3-32B": QWEN3_32B,
    "Qwen3.5-35B-A3B": Qwen3_5MoeConfig(architectures=["Qwen3_5MoeForConditionalGeneration"]),
}
NODE = Hardware(USABLE[80], choice.HOST_FRACTION * HOST_BYTES / WORLD_SIZE)
PROMPT_TOKENS = 1024
ROW_TOKENS = 4096
SUPERVISED = f"data.max_length={ROW_TOKENS} train.global_batch_size=256"
RL = f"data.max_prompt_length={PROMPT_TOKENS} generation.max_new_tokens=8192 generation.engine=vllm"
COMMANDS = {
    "sft": SUPERVISED,
    "rm": SUPERVISED,
    "dpo": SUPERVISED,
    "ppo": f"{RL} ppo.rollout_batch_size=1024",
    "raft": f"{RL} raft.batch_size=128 raft.top_fraction=0.125",
    "grpo": f"{RL} ppo.rollout_batch_size=1024 reward.sources=[{{type:rouge}}]",
}
TABLE_HEAD = (
    "| model | stage | trained weights | ZeRO stage | offloaded GiB per rank | GPUs per vLLM | responses per GPU |",
    "| --- | --- | --- | ---: | ---: | ---: | ---: |",
)


def write_inputs(folder, model, stage):
    """Return the arguments of a stage. Every letter is a token, and a reward model has the policy's shape."""
    words = [f"model.path={write_model(folder / 'policy', copy.deepcopy(model))}", f"data.path={folder / 'rows.jsonl'}"]
    words += [f"data.cache_dir={folder / 'cache'}", "data.template=none", "data.validation_split_percentage=0"]
    row = {"prompt": "a" * PROMPT_TOKENS, "reference": "a"}
    if COMMANDS[stage] == SUPERVISED:
        length = ROW_TOKENS - PROMPT_TOKENS - 1
        row = {"prompt": row["prompt"], "chosen": "a" * length, "rejected": "e" * length}
    write_rows(folder / "rows.jsonl", [row])
    if stage in ("ppo", "raft"):
        reward = write_model(folder / "reward", reward_config(model, None), "ForSequenceClassification")
        words.append(f"reward.sources=[{{path: {reward}}}]")
    return [*words, *COMMANDS[stage].split(), "launch=gpus8"]


def open_search(folder, model, stage, *overrides):
    """Return the search that a stage's dry run makes."""
    searches = []

    def stop(workload, config, requested, *_):
        searches.append(Search(workload, config, unset_options(requested), NODE))
        raise Finished

    with redirect_stdout(io.StringIO()):
        config = compose_stage(stage, [*write_inputs(folder, model, stage), *overrides]).config
        with mock.patch.object(choice, "choose", stop), suppress(Finished):
            importlib.import_module(STAGES[stage].module).dry_run(config, WORLD_SIZE)
    return searches[0]


def plan_stage(folder, model, stage):
    """Return a search and its plan: with LoRA if the optimizer of all weights does not fit on the GPUs."""
    search = open_search(folder, model, stage)
    sharded = with_overrides(search.config, {"deepspeed": "zero3"})
    usable = NODE._replace(gpu_bytes=round((1 - SPARE) * NODE.gpu_bytes))
    if not Search(search.workload, sharded, search.unset - {"deepspeed"}, usable).can_fit():
        config = with_overrides(search.config, lora_group("r16"))
        search = Search(search.workload.with_config(config), config, search.unset, NODE)
    return search, search.fastest()


def table_row(name, stage, search, plan):
    config = with_overrides(search.config, search.completed(plan.options))
    weights = "LoRA" if config.lora.enabled else "all"
    cells = [name, f"`{stage}`", weights, config.deepspeed.zero_stage, round(plan.needs.host / 2**30), "-", "-"]
    if COMMANDS[stage] != SUPERVISED:
        slots = search.workload.estimate(config, NODE.gpu_bytes).concurrent_responses
        cells[-2:] = config.generation.vllm.tensor_parallel, slots
    return f"| {' | '.join(map(str, cells))} |"
