# @package _global_
# One gold-labelled pair for each test prompt, on which the LLM judge is measured.
stages:
  generate:
    run_dir: ${vars.out}/pair_responses
    data: {path: "${vars.data}/test.jsonl", limit: "${vars.num_test_prompts}"}
    generate: {samples_per_prompt: 2}
  score:
    run_dir: ${vars.out}/pairs
    data: {path: "${vars.out}/pair_responses"}
    score: {probes: false, probe_rows: 500}
