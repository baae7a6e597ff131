# @package _global_
# The reward model selects among responses of the SFT model to the test prompts.
stages:
  generate:
    run_dir: ${vars.out}/best_of_n_responses
    data: {path: "${vars.data}/test.jsonl", limit: "${vars.num_test_prompts}"}
    generate: {samples_per_prompt: 16}
  score:
    run_dir: ${vars.out}/test/best_of_n
    data: {path: "${vars.out}/best_of_n_responses"}
    reward: {sources: ["${vars.proxy}", "${vars.gold}"]}
    score: {comparisons: false, probes: false, probe_rows: 500}
