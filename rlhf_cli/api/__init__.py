"""The stages from Python: `sft(compose("sft", ["conf=shakespeare_bpe", "data.path=plays.txt"]))`.

The public functions are in this file. inputs.py stores a program's rows and functions as files, which the ranks read.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rlhf_cli.api.inputs import with_files
from rlhf_cli.commands.report.page import write_report
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.errors import EXIT_UNUSABLE, ConfigError, Problem, RunFailed, UnusableResult
from rlhf_cli.launch import job
from rlhf_cli.launch.signals import call_own_handlers
from rlhf_cli.node.system import require_linux
from rlhf_cli.options import schema
from rlhf_cli.options.schema.options import Unread
from rlhf_cli.store.manifest import describe_failure, read_manifest


class _Interrupted(RunFailed, KeyboardInterrupt):
    """A run was stopped with Ctrl-C or a notebook's interrupt. A handler for either base class catches it."""


def compose(stage: str, overrides: list[str]) -> Any:
    """The typed config that `rlhf STAGE *overrides` would run with (conf=... included).

    Raises ConfigError with all problems of the overrides. Missing options can be set on the result; the stage
    function checks the complete config.
    """
    name = stage.replace("_", "-")  # as the function of this module is called
    if name not in schema.STAGES:
        raise ConfigError(Problem("", f"unknown stage {stage!r}; stages: {', '.join(schema.STAGES)}"))
    composed = compose_stage(name, overrides)
    if not all(isinstance(problem, Unread) for problem in composed.problems):  # the program may still set a switch
        raise ConfigError(composed.problems)
    composed.config._composed = composed  # a resumed run has to tell the caller's values from defaults
    return composed.config


def sft(config: schema.SftConfig) -> Path:
    """Supervised fine-tuning. Returns the run directory.

    Like every stage, it starts its own processes. It raises ConfigError for an invalid config, and RunFailed if the run
    fails. If it has finished with an unusable result, the error is its subclass UnusableResult.
    """
    return _run("sft", config)


def rm(config: schema.RmConfig) -> Path:
    """Reward model from pairs, rankings or labels. Returns the run directory."""
    return _run("rm", config)


def dpo(config: schema.DpoConfig) -> Path:
    """Direct preference optimization. Returns the run directory."""
    return _run("dpo", config)


def kto(config: schema.KtoConfig) -> Path:
    """KTO on responses that are labeled desirable or undesirable. Returns the run directory."""
    return _run("kto", config)


def merge_lora(config: schema.MergeLoraConfig) -> Path:
    """Merge a LoRA adapter into its base model. Returns the run directory."""
    return _run("merge-lora", config)


def ppo(config: schema.PpoConfig) -> Path:
    """PPO against reward sources. Returns the run directory, whose model is the policy."""
    return _run("ppo", config)


def grpo(config: schema.PpoConfig) -> Path:
    """GRPO, with a config from compose("grpo", ...). Returns the run directory, whose model is the policy."""
    return _run("grpo", config)


def raft(config: schema.RaftConfig) -> Path:
    """Reward-ranked fine-tuning. Returns the run directory, whose model is the policy."""
    return _run("raft", config)


def distill(config: schema.DistillConfig) -> Path:
    """Distillation from a teacher's token distributions. Returns the run directory, whose model is the student."""
    return _run("distill", config)


def score(config: schema.ScoreConfig) -> Path:
    """Score the rows of a dataset. Returns the run directory, which holds scores.jsonl.

    To score strings in this process, use rlhf_cli.reward.open_reward.
    """
    return _run("score", config)


def generate(config: schema.GenerateConfig) -> Path:
    """Generate responses. Returns the run directory, which holds responses.jsonl."""
    return _run("generate", config)


def evaluate(config: schema.EvaluateConfig) -> Path:
    """Compare policies. Returns the run directory, which holds evaluation.json and responses.jsonl."""
    return _run("evaluate", config)


def annotate(config: schema.AnnotateConfig) -> Path:
    """Collect ratings in a browser. Returns the run directory, which holds comparisons.jsonl, when all are in."""
    return _run("annotate", config)


def export(config: schema.ExportConfig) -> Path:
    """Export a policy. Returns the run directory, which holds gguf/ or model/."""
    return _run("export", config)


def metrics(run_dir: Path | str) -> dict[str, float]:
    """The final metrics of a finished run."""
    return read_manifest(Path(run_dir)).get("metrics") or {}


def report(run_dirs: Sequence[Path | str], out: Path | str = "report.html", figures: Path | str | None = None) -> Path:
    """Write an HTML report of run directories, or of the runs below other directories. Returns its path.

    figures: a directory that also gets each chart as a PNG file.
    Raises DataError when there is no run, or when a file cannot be written.
    """
    folder = None if figures is None else Path(figures).expanduser()
    write_report([Path(place).expanduser() for place in run_dirs], Path(out).expanduser(), folder)
    return Path(out).expanduser()


def _run(stage: str, config: Any) -> Path:
    require_linux()
    expected = schema.STAGES[stage].config
    if not isinstance(config, expected):
        wanted = f"`rlhf {stage}` takes a {expected.__name__}, as returned by compose({stage!r}, ...)"
        raise ConfigError(Problem("", f"{wanted}; got {type(config).__name__}"))
    with with_files(config) as stored:
        outcome = job.run_composed(compose_edited(stage, stored, getattr(config, "_composed", None)))
    call_own_handlers(outcome.signals)
    if outcome.exit_code == 128 + signal.SIGINT:
        resume = f"call it again with run_dir={outcome.run_dir} to resume"
        raise _Interrupted(f"`rlhf {stage}` was interrupted (exit code {outcome.exit_code}); {resume}")
    if outcome.exit_code == EXIT_UNUSABLE:
        raise UnusableResult(describe_failure(outcome.run_dir, read_manifest(outcome.run_dir)))
    if outcome.exit_code:
        raise RunFailed(f"`rlhf {stage}` ended with exit code {outcome.exit_code}; see {outcome.run_dir}/logs")
    return outcome.run_dir
