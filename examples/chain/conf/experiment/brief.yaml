# @package _global_
# PPO with the function of reward.py as a second reward. It has its own directory, and reuses the other stages.
# With the sizes smollm2 and gpus8, a weight other than 0 or 1 turns off the default normalization of the reward.
vars:
  brief_reward: # in place of vars.reward
    - path: ${stages.merge-lora.run_dir}
    - {type: function, path: "${vars.project}/reward.py", function: brevity, name: brevity, weight: 1}

stages:
  ppo:
    run_dir: ${vars.runs}/ppo_brief
    reward: {sources: "${vars.brief_reward}"}
  evaluate:
    run_dir: ${vars.runs}/evaluation_brief
    evaluate:
      policies: ["${stages.sft.run_dir}", "${vars.runs}/ppo", "${stages.ppo.run_dir}"]
    reward: {run: "${stages.ppo.run_dir}"} # both sources, weighed as in training
