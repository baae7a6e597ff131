# The manual as a searchable site: `zensical serve`, or `zensical build --strict`.
site_name: rlhf
site_dir: build/site
use_directory_urls: false
extra_css: [site.css]

theme:
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight

validation:
  invalid_links: true
  invalid_link_anchors: true

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Overview: index.md
  - Start:
      - start/install.md
      - guides/pipeline.md
      - start/coming-from-trl.md
  - Guides:
      - guides/eight-gpus.md
      - guides/sft.md
      - guides/dpo.md
      - guides/rm.md
      - guides/grpo.md
      - guides/ppo.md
      - guides/reviews.md
      - guides/reasoning.md
      - guides/tools.md
      - guides/agent.md
      - guides/distill.md
      - guides/objectives.md
      - guides/inspect.md
      - guides/evaluate.md
      - guides/annotate.md
      - guides/export.md
      - guides/runs.md
      - guides/configs.md
      - guides/update.md
      - guides/sweep.md
      - guides/python.md
  - Topics:
      - topics/data.md
      - topics/rewards.md
      - topics/judges.md
      - topics/images.md
      - topics/automatic.md
      - topics/best-policy.md
      - topics/gpus.md
      - topics/speed.md
      - topics/clusters.md
      - topics/engines.md
      - topics/overoptimization.md
  - Reference:
      - reference/commands.md
      - reference/python.md
      - reference/configuration.md
      - reference/runs.md
      - reference/models.md
      - reference/methods.md
      - reference/reward-models.md
      - reference/episodes.md
      - reference/metrics.md
      - reference/evaluation.md
      - reference/troubleshooting.md
      - reference/notices.md
      - reference/benchmarks.md
      - reference/other-tools.md
      - reference/upgrading.md
      - Options:
          - config.md
          - options/annotate.md
          - options/chat.md
          - options/data.md
          - options/deepspeed.md
          - options/distill.md
          - options/dpo.md
          - options/environment.md
          - options/eval.md
          - options/evaluate.md
          - options/export.md
          - options/generate.md
          - options/generation.md
          - options/kto.md
          - options/launch.md
          - options/logging.md
          - options/lora.md
          - options/merge.md
          - options/model.md
          - options/optim.md
          - options/ppo.md
          - options/raft.md
          - options/reward.md
          - options/rm.md
          - options/run.md
          - options/score.md
          - options/train.md
