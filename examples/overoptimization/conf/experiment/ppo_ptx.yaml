# @package _global_
# PPO with a language-model loss on sentences from editorials. Only its last policy is compared with the control's.
defaults:
  - ppo
  - _self_
vars: {method: ppo_ptx}
stages:
  ppo:
    train: {eval_every: 18, save_every: 18}
    ppo:
      result: last
      ptx:
        coef: 1.0
        batch_size: 8
        data: {path: "${vars.runs}/data/pretraining.jsonl"}
