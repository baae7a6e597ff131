# From people's ratings of film reviews to a model that writes favorable ones. Run it with ../run.sh.
# It sets only LoRA and the size of each run. Learning rates, the KL penalty and length limits are automatic.
# An alpha of 128 instead of 32 moves the weights four times as far per step, which suits such a short run.
defaults:
  - lora@stages.rm.lora: r16
  - lora@stages.ppo.lora: r16
  - lora@stages.grpo.lora: r16
  - lora@stages.raft.lora: r16
  - _self_

vars:
  model: distilbert/distilgpt2
  classifier: distilbert/distilbert-base-uncased-finetuned-sst-2-english
  reader: HuggingFaceTB/SmolLM2-135M
  seed: 0
  example: examples/reviews
  root: runs/reviews
  data: ${vars.root}/data
  runs: ${vars.root}/seed${vars.seed}

stages:
  sft:
    run_dir: ${vars.runs}/sft
    model: {path: "${vars.model}"}
    data: {path: "${vars.data}/demonstrations.jsonl", limit: 320}
    train: {seed: "${vars.seed}", global_batch_size: 16, epochs: 1}
    generation: {num_prompts: 0}
  rm:
    run_dir: ${vars.runs}/rm
    model: {path: "${stages.sft.run_dir}"}
    data: {path: "${vars.data}/pairs.jsonl", limit: 1100}
    train: {seed: "${vars.seed}", max_steps: 24, eval_every: 24}
  merge-lora:
    run_dir: ${vars.runs}/rm_merged
    merge: {adapter: "${stages.rm.run_dir}"}
  ppo:
    run_dir: ${vars.runs}/ppo
    model: {path: "${stages.sft.run_dir}"}
    data: {path: "${vars.data}/prompts.jsonl"}
    reward: {sources: [{path: "${stages.merge-lora.run_dir}"}]}
    ppo: {num_iterations: 32, rollout_batch_size: 32}
    train: {seed: "${vars.seed}", eval_every: 0}
    eval: {num_prompts: 32}
  grpo:
    run_dir: ${vars.runs}/grpo
    model: {path: "${stages.sft.run_dir}"}
    data: {path: "${vars.data}/prompts.jsonl"}
    reward: {sources: [{path: "${stages.merge-lora.run_dir}"}]}
    lora: {alpha: 128}
    ppo: {num_iterations: 32, rollout_batch_size: 32}
    train: {seed: "${vars.seed}", eval_every: 0}
    eval: {num_prompts: 32}
  raft:
    run_dir: ${vars.runs}/raft
    model: {path: "${stages.sft.run_dir}"}
    data: {path: "${vars.data}/prompts.jsonl"}
    reward: {sources: [{path: "${stages.merge-lora.run_dir}"}]}
    lora: {alpha: 128}
    raft: {num_iterations: 4, batch_size: 32}
    train: {seed: "${vars.seed}", global_batch_size: 8, eval_every: 0}
    eval: {num_prompts: 32}
  generate: # for best-of-16, which needs no training
    run_dir: ${vars.runs}/samples
    model: {path: "${stages.sft.run_dir}"}
    data: {path: "${vars.data}/test.jsonl"}
    generate: {samples_per_prompt: 16, seed: "${vars.seed}"}
  score:
    run_dir: ${vars.runs}/scores
    data: {path: "${stages.generate.run_dir}"}
    reward: {sources: [{path: "${stages.merge-lora.run_dir}"}]}
  evaluate:
    run_dir: ${vars.runs}/test
    data: {path: "${vars.data}/test.jsonl"}
    evaluate:
      policies:
        - ${stages.sft.run_dir}
        - ${stages.ppo.run_dir}
        - ${stages.grpo.run_dir}
        - ${stages.raft.run_dir}
      seed: ${vars.seed}
    reward:
      sources:
        - name: good
          type: function
          path: ${vars.example}/judge.py
          function: good
          kwargs: {classifier: "${vars.classifier}", reader: "${vars.reader}"}
        - name: favorable
          weight: 0
          type: function
          path: ${vars.example}/judge.py
          function: favorable
          kwargs: {classifier: "${vars.classifier}"}
