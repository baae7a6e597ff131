# @package _global_
# PPO with a KL penalty. It is also the control of PPO-ptx.
vars: {method: ppo}
stages:
  ppo:
    ppo: {kl_coef: 0.1, num_iterations: 18}
    eval: {tax_path: "${vars.runs}/data/tax.jsonl", tax_rows: 128}
