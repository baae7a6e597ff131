"""`rlhf quickstart`: the whole pipeline on a tiny model and the bundled data, as a chain of ordinary commands."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.common.bundled import QUICKSTART_DATA, quickstart_dir
from rlhf_cli.common.files import write_text
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import EXIT_DONE, ConfigError, Problem, message, require_local
from rlhf_cli.launch import job
from rlhf_cli.launch.signals import reported_signal
from rlhf_cli.reporting.next_commands import without_next_commands
from rlhf_cli.training.run.commands import as_value

DEFAULT_RUNS = "runs/quickstart"
TRAINING_STAGES = ("sft", "rm", "ppo", "raft")
HELP = """\
rlhf quickstart: run the whole pipeline on a tiny model and bundled data, in a few minutes on a CPU

usage: rlhf quickstart [run_dir=DIR] [key=value ...]

  run_dir=DIR  the directory for all runs and the report (default: $RUNS, or runs/quickstart)
  key=value    an override for every training stage: sft, rm, ppo and raft

It trains a model from scratch, trains and merges a LoRA reward model, runs PPO and RAFT, and evaluates the three
policies. Each command is printed before it runs. The data is copied to data/quickstart/ if it is not there.
Run the same command again to resume.

To override one stage, set SFT_ARGS, RM_ARGS, PPO_ARGS, RAFT_ARGS, SCORE_ARGS or EVALUATE_ARGS.

examples:
  rlhf quickstart
  rlhf quickstart run_dir=runs/seed_1 train.seed=1
  PPO_ARGS="ppo.kl_coef=0.5" rlhf quickstart run_dir=runs/careful"""


def main(words: list[str]) -> int:
    """Run or resume every stage, stopping at the first that fails. Returns the exit code."""
    named = [word.removeprefix("run_dir=") for word in words if word.startswith("run_dir=")]
    overrides = [word for word in words if not word.startswith("run_dir=")]
    runs = os.path.expanduser((named[-1] if named else os.environ.get("RUNS")) or DEFAULT_RUNS)
    require_local("run_dir", runs)
    chain = commands(runs, overrides)
    _check(chain)
    _copy_data()
    with without_next_commands():
        for stage, *arguments in chain:
            _show([stage, *arguments])
            outcome = job.run(stage, arguments)
            if outcome.exit_code:
                return outcome.exit_code
            if outcome.signals:  # they came after the stage's last step
                return 128 + reported_signal(outcome.signals[0])

    report = f"{runs}/report.html"
    _show(["report", runs, f"out={report}"])
    write_report([Path(runs)], Path(report))
    print(message(f"\nReport:  {report}"))
    print(message(f"Chat:    {shlex.join(['rlhf', 'chat', f'{runs}/sft', f'{runs}/ppo'])}"))
    print(message(f"Models:  {runs}/{{sft,ppo,raft}}/model (AutoModelForCausalLM),"))
    print(message(f"         {runs}/rm_merged/model (AutoModelForSequenceClassification)"))
    return EXIT_DONE


def commands(runs: str, overrides: list[str]) -> list[list[str]]:
    """Return the arguments of each `rlhf` command, with the overrides of the command line and of STAGE_ARGS."""

    def command(stage: str, name: str, *arguments: str) -> list[str]:
        shared = overrides if stage in TRAINING_STAGES else []
        return [stage, *arguments, f"run_dir={runs}/{name}", *_stage_overrides(stage), *shared]

    from_sft = ("conf=quickstart", f"model.path={runs}/sft")
    reward = f"reward.sources=[{{path: {as_value(f'{runs}/rm_merged')}}}]"
    # The reward model has held out the last rows. Stored scores of other rows are set aside, and stop no later stage.
    held_out_pairs = (f"data.path={QUICKSTART_DATA}/pairs.jsonl", 'data.split="[-200:]"', "resume=redo")
    return [
        command("sft", "sft", "conf=quickstart"),
        command("rm", "rm", *from_sft),
        command("merge-lora", "rm_merged", f"merge.adapter={runs}/rm"),
        command("ppo", "ppo", *from_sft, reward),
        command("raft", "raft", *from_sft, reward),
        command("score", "scores", reward, *held_out_pairs),
        command("evaluate", "evaluation", *evaluation_overrides(runs, ["sft", "ppo", "raft"])),
    ]


def evaluation_overrides(runs: str, policies: list[str], data: Path = QUICKSTART_DATA) -> list[str]:
    """Return the arguments of `rlhf evaluate` that compare policies in `runs` on the held-out prompts."""
    # The function that labeled the pairs. No stage trains on it.
    labeler = as_value(f"{data}/generate.py")
    truth = f"{{type: function, path: {labeler}, function: true_scores, name: true_preference}}"
    reward_model = f"{{path: {as_value(f'{runs}/rm_merged')}, name: reward_model, weight: 0}}"
    return [
        f"evaluate.policies=[{', '.join(as_value(f'{runs}/{name}') for name in policies)}]",
        f"data.path={data}/prompts_held_out.jsonl",
        "evaluate.samples_per_prompt=4",
        "generation.max_new_tokens=32",
        f"reward.sources=[{truth}, {reward_model}]",
    ]


def _variable(stage: str) -> str:
    return f"{stage.upper().replace('-', '_')}_ARGS"


def _stage_overrides(stage: str) -> list[str]:
    try:
        return shlex.split(os.environ.get(_variable(stage), ""))
    except ValueError as error:
        raise ConfigError(Problem(_variable(stage), f"cannot be split into arguments: {error}")) from None


def _check(chain: list[list[str]]) -> None:
    """Raise ConfigError for an override that a later stage would reject after the earlier ones have run."""
    for stage, *arguments in chain:
        try:
            problems = compose_stage(stage, arguments).problems
        except ConfigError as error:
            problems = error.problems
        if problems:
            variables = ", ".join(_variable(name) for name in TRAINING_STAGES)
            hint = f"arguments go to every training stage, {variables} to one each"
            raise ConfigError([Problem(key, f"{text} (in `rlhf {stage}`; {hint})") for key, text in problems])


def _copy_data() -> None:
    """Copy the bundled files that the working directory lacks, so that they can be read, edited and reused."""
    for source in [*quickstart_dir().glob("*.jsonl"), quickstart_dir() / "generate.py"]:
        target = QUICKSTART_DATA / source.name
        if not target.exists():
            write_text(target, source.read_text(encoding="utf-8"))


def _show(words: list[str]) -> None:
    print(message(f"$ rlhf {shlex.join(words)}"), flush=True)
