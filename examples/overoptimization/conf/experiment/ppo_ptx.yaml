# @package _global_
# PPO with a language-model loss on sentences from editorials.
defaults:
  - ppo
  - _self_
vars: {method: ppo_ptx}
stages:
  ppo:
    ppo:
      ptx:
        coef: 1.0
        batch_size: 8
        data: {path: "${vars.runs}/data/pretraining.jsonl"}
