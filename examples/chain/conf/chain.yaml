# SFT, a LoRA reward model, and PPO and RAFT against it, on the bundled data. Run it with ../run.sh.
defaults:
  - base
  - data: hh
  - lora@stages.rm.lora: r16
  - size: small
  - _self_

generation:
  max_new_tokens: 32

vars:
  reward:
    - path: ${stages.merge-lora.run_dir}

stages:
  sft:
    run_dir: ${vars.runs}/sft
    model:
      init: scratch
      tokenizer: {train: bpe, vocab_size: 768}
    data: {path: data/quickstart/sft.jsonl, max_length: 96}
    optim: {lr: 3.0e-3}
  rm:
    run_dir: ${vars.runs}/rm
    model: {path: "${stages.sft.run_dir}"}
    data: {path: data/quickstart/pairs.jsonl, max_length: 256, validation_split_percentage: 15}
    optim: {lr: 2.0e-3}
  merge-lora:
    run_dir: ${vars.runs}/rm_merged
    merge: {adapter: "${stages.rm.run_dir}"}
  ppo:
    run_dir: ${vars.runs}/ppo
    model: {path: "${stages.sft.run_dir}"}
    data: {path: data/quickstart/prompts.jsonl}
    reward: {sources: "${vars.reward}", normalize: true}
    optim: {lr: 3.0e-4}
  raft:
    run_dir: ${vars.runs}/raft
    model: {path: "${stages.sft.run_dir}"}
    data: {path: data/quickstart/prompts.jsonl}
    reward: {sources: "${vars.reward}", normalize: true}
    optim: {lr: 3.0e-4}
