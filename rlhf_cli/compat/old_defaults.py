"""The defaults that have changed since release 0.5.0, with the values that `defaults_of=0.5.0` restores.

The rules behind an automatic learning rate have changed too; they read `defaults_of` themselves. The earlier
limits of over-optimization are not restored, because they discarded healthy policies.
"""

from typing import Any

EVERY_STAGE = "*"
ZERO2 = {"stage": 2, "overlap_comm": False, "contiguous_gradients": True}
# Defaults of the schema: the stages (`ppo` includes `grpo`), the option, and its value. Stages that lack the option
# skip the row. An option that is newer than 0.5.0 has the value of its `before`.
OPTIONS: list[tuple[str, str, Any]] = [
    (EVERY_STAGE, "model.gradient_checkpointing", False),
    (EVERY_STAGE, "model.tiled_mlp", False),
    (EVERY_STAGE, "data.hold_out_per_path", False),
    (EVERY_STAGE, "data.row_weights", False),
    ("ppo raft distill score generate evaluate annotate", "data.cell_types", "legacy"),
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
# Values of the shipped presets: the file below conf/, the option, and its value.
PRESETS: list[tuple[str, str, Any]] = [
    ("deepspeed/auto", "deepspeed.name", "zero2"),
    ("deepspeed/auto", "deepspeed.json", {"zero_optimization": ZERO2}),
    ("optim/ppo", "optim.eps", 1e-5),
    ("optim/ppo", "optim.warmup_ratio", 0.0),
]
# Defaults of each entry of reward.sources.
REWARD_SOURCE = {"max_length": 2048}
