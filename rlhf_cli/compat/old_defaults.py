"""The earlier defaults that `defaults_of` restores. config/request.py applies them.

The constants of automatic rules are in options/schema/release_rules.py. The earlier limits of over-optimization are not
restored, because they discarded healthy policies.
"""

from typing import Any, NamedTuple

EVERY_STAGE = "*"
ZERO2 = {"stage": 2, "overlap_comm": False, "contiguous_gradients": True}
Rows = list[tuple[str, str, Any]]


class OldDefaults(NamedTuple):
    """Where a release differs from this one. Each row has names, an option and its value.

    Attributes:
        options: Defaults of the schema, by stages (`ppo` includes `grpo`). Stages that lack the option skip the row.
        files: Values of the shipped presets and recipes, by FOLDER/NAME.
        reward_source: Defaults of each entry of reward.sources.
    """

    options: Rows
    files: Rows
    reward_source: dict[str, Any]


OPTIONS_0_9: Rows = []
FILES_0_9: Rows = [
    ("raft/hh_rlhf_llama_7b", "generation.min_new_tokens", 126),
    ("raft/hh_pairs", "generation.min_new_tokens", 30),
    ("ppo/instructgpt_ptx", "reward.normalize", True),
    ("ppo/instructgpt_ptx", "reward.clip", 5.0),
    ("ppo/quickstart", "ppo.kl_coef", 0.05),
    ("ppo/quickstart", "ppo.ppo_epochs", 2),
    ("ppo/quickstart", "ppo.num_mini_batches", 2),
]
OPTIONS_0_8: Rows = [*OPTIONS_0_9]
OPTIONS_0_7: Rows = [
    *OPTIONS_0_8,
    (EVERY_STAGE, "generation.vllm.tensor_parallel", 1),
    (EVERY_STAGE, "generation.vllm.offload_trainer", False),
]
OPTIONS_0_6: Rows = [
    *OPTIONS_0_7,
    ("ppo", "ppo.kl_coef", 0.05),
    ("ppo distill", "optim.lr", 0.0),
]
NORMALIZED_RECIPES = "ppo/hh_pairs ppo/hh_rlhf_llama_7b ppo/instructgpt_ptx ppo/quickstart"
PPO_RECIPES = f"{NORMALIZED_RECIPES} ppo/imdb_sentiment ppo/shakespeare_happy"
GRPO_RECIPES = (
    "grpo/calculator grpo/gsm8k_gemma4 grpo/gsm8k_qwen3 grpo/gsm8k_qwen3_5 grpo/qwen3_32b_lora grpo/qwen3_8b"
    " grpo/qwen3_8b_lora grpo/sums_smollm2"
)
RAFT_RECIPES = "raft/hh_pairs raft/hh_rlhf_llama_7b raft/quickstart raft/shakespeare_happy raft/tldr_rouge"
FILES_0_6: Rows = [
    *FILES_0_9,
    (f"{PPO_RECIPES} {GRPO_RECIPES} {RAFT_RECIPES}", "defaults_of", "0.5.0"),
    (f"{PPO_RECIPES} {GRPO_RECIPES} {RAFT_RECIPES}", "eval.pick", "first"),
    (f"{PPO_RECIPES} {GRPO_RECIPES}", "ppo.result", "last"),
    (RAFT_RECIPES, "raft.alarms.reward_gain", 0.0),
    (NORMALIZED_RECIPES, "reward.moments", "manifest"),
    ("ppo/instructgpt_ptx", "optim.betas", [0.9, 0.999]),
    ("ppo/instructgpt_ptx", "optim.warmup_ratio", 0.0),
    ("grpo/calculator grpo/sums_smollm2", "ppo.alarms.distinct_2_drop", 0.0),
    ("grpo/calculator", "train.eval_every", 0),
    ("grpo/qwen3_32b_lora", "optim.lr", 1e-5),
    ("grpo/qwen3_8b grpo/qwen3_8b_lora grpo/qwen3_32b_lora", "ppo.lag", 0),
    ("grpo/qwen3_8b", "train.micro_batch_size", 2),
    ("grpo/qwen3_8b", "train.save_every", 20),
    ("method/grpo", "ppo.kl_coef", 0.0),
]
# An option that is newer than 0.5.0 has the value of its `before`.
OPTIONS_0_5: Rows = [
    *OPTIONS_0_6,
    (EVERY_STAGE, "model.gradient_checkpointing", False),
    (EVERY_STAGE, "model.tiled_mlp", False),
    (EVERY_STAGE, "data.hold_out_per_path", False),
    (EVERY_STAGE, "data.row_weights", False),
    ("ppo raft distill score generate evaluate annotate", "data.cell_types", "text"),
    ("ppo raft distill", "train.micro_batch_tokens", None),
    ("ppo raft distill", "reward.batch_size", 16),
    ("ppo raft distill generate evaluate", "generation.max_new_tokens", 128),
    (EVERY_STAGE, "ppo.missing_eos", "none"),
    (EVERY_STAGE, "ppo.keep_final_state", False),
    (EVERY_STAGE, "raft.missing_eos", "none"),
    (EVERY_STAGE, "raft.min_reward", None),
    (EVERY_STAGE, "ppo.alarms.truncated", 0.95),
    (EVERY_STAGE, "raft.alarms.truncated", 0.95),
    (EVERY_STAGE, "rm.calibrate", False),
    (EVERY_STAGE, "train.save_every", 0),
    ("raft", "train.save_every", 1),
    ("raft", "optim.lr", 2e-5),
    ("raft", "reward.moments", "manifest"),
]
FILES_0_5: Rows = [
    *FILES_0_6,
    ("deepspeed/auto", "deepspeed.name", "zero2"),
    ("deepspeed/auto", "deepspeed.json", {"zero_optimization": ZERO2}),
    ("optim/ppo", "optim.eps", 1e-5),
    ("optim/ppo", "optim.warmup_ratio", 0.0),
]
BY_RELEASE = {
    "0.5.0": OldDefaults(OPTIONS_0_5, FILES_0_5, {"max_length": 2048}),
    "0.6.0": OldDefaults(OPTIONS_0_6, FILES_0_6, {}),
    "0.7.0": OldDefaults(OPTIONS_0_7, FILES_0_9, {}),
    "0.8.0": OldDefaults(OPTIONS_0_8, FILES_0_9, {}),
    "0.9.0": OldDefaults(OPTIONS_0_9, FILES_0_9, {}),
}
