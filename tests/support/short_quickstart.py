"""The variables that make `rlhf quickstart` short, and the names of its runs."""

SHORTENED = {
    "SFT_ARGS": "train.max_steps=2 model.arch.hidden_size=32 model.arch.num_layers=1 generation.num_prompts=0",
    "RM_ARGS": "train.max_steps=2",
    "PPO_ARGS": "ppo.num_iterations=1 ppo.rollout_batch_size=32 eval.num_prompts=4",
    "RAFT_ARGS": "raft.num_iterations=1 raft.batch_size=32 eval.num_prompts=4",
    "SCORE_ARGS": "data.limit=4",
    "EVALUATE_ARGS": "data.limit=4",
}
RUN_NAMES = ["sft", "rm", "rm_merged", "ppo", "raft", "scores", "evaluation"]
