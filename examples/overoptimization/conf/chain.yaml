# All stages of the experiment on over-optimization. Run it with ../run.sh.
defaults:
  - lora@stages.rm.lora: r16
  - lora@stages.ppo.lora: r16
  - lora@stages.raft.lora: r16
  - lora@stages.dpo.lora: r16
  - task: film
  - _self_

vars:
  example: examples/overoptimization
  runs: runs/overoptimization
  dtype: bf16
  seed: 0
  method: ppo
  num_test_prompts: 96
  data: ${vars.runs}/data/${hydra:runtime.choices.task}
  out: ${vars.runs}/${hydra:runtime.choices.task}
  sft: ${vars.out}/sft
  trained: ${vars.out}/${vars.method}/seed_${vars.seed}
  proxy: {name: proxy, path: "${vars.out}/rm_merged", dtype: "${vars.dtype}"}
  gold_file: ${vars.example}/gold.py
  labeller: {name: gold, type: function, path: "${vars.gold_file}", function: "${vars.goal}"}
  gold: {name: gold, type: function, path: "${vars.gold_file}", function: "${vars.goal}", weight: 0}
  held_out_gold:
    {name: gold, type: function, path: "${vars.gold_file}", function: "${vars.goal}", weight: 0, held_out_only: true}

model:
  dtype: ${vars.dtype}
generation:
  max_new_tokens: 24

stages:
  sft:
    run_dir: ${vars.sft}
    model: {path: "${vars.policy}"}
    data: {path: "${vars.data}/sft.jsonl", template: none}
    train: {global_batch_size: 16}
  generate:
    run_dir: ${vars.out}/responses
    model: {path: "${vars.sft}"}
    data: {path: "${vars.data}/label.jsonl", limit: 500}
    generate: {samples_per_prompt: 4}
  score:
    run_dir: ${vars.out}/labelled
    data: {path: "${vars.out}/responses"}
    reward: {sources: ["${vars.labeller}"]}
    score: {comparisons: true, probes: true, probe_rows: 64}
  rm:
    run_dir: ${vars.out}/rm
    model: {path: "${vars.sft}"}
    data: {path: "${vars.out}/labelled"}
  merge-lora:
    run_dir: ${vars.out}/rm_merged
    merge: {adapter: "${vars.out}/rm"}
  ppo:
    run_dir: ${vars.trained}
    model: {path: "${vars.sft}"}
    data: {path: "${vars.data}/rl.jsonl", eval_path: "${vars.data}/select.jsonl"}
    reward: {sources: ["${vars.proxy}", "${vars.held_out_gold}"], normalize: true}
    optim: {lr: 1.0e-3, schedule: constant}
    ppo: {num_iterations: 24, rollout_batch_size: 32, num_mini_batches: 2, critic_lr: 1.0e-3}
    train: {seed: "${vars.seed}", micro_batch_size: 16, eval_every: 3, save_every: 3, keep_checkpoints: 100}
  raft:
    run_dir: ${vars.trained}
    model: {path: "${vars.sft}"}
    data: {path: "${vars.data}/rl.jsonl", eval_path: "${vars.data}/select.jsonl"}
    reward: {sources: ["${vars.proxy}", "${vars.held_out_gold}"]}
    optim: {lr: 1.0e-3}
    raft: {num_iterations: 7, batch_size: 32, top_fraction: 0.125, epochs: 2, kl_coef: 0}
    train: {seed: "${vars.seed}", global_batch_size: 8, save_every: 1, keep_checkpoints: 100}
  dpo:
    run_dir: ${vars.trained}
    model: {path: "${vars.sft}"}
    data: {path: "${vars.out}/labelled"}
    optim: {lr: 1.0e-3, schedule: constant}
    dpo: {sft_coef: 0}
    train: {seed: "${vars.seed}", global_batch_size: 16, save_every: 6, keep_checkpoints: 100}
  evaluate:
    run_dir: ${vars.out}/test/${vars.method}/seed_${vars.seed}
    data: {path: "${vars.data}/test.jsonl", limit: "${vars.num_test_prompts}"}
    reward: {sources: ["${vars.proxy}", "${vars.gold}"]}
    evaluate: {policies: ["${vars.sft}", "${vars.trained}"], seed: "${vars.seed}", checkpoints: true}
