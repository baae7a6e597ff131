"""The arguments of `rlhf chain`, its run and its dry run."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from rlhf_cli.commands.chain.check import Link, check_chain
from rlhf_cli.commands.chain.exporter import check_exporter
from rlhf_cli.commands.chain.summary import Attempt, show_summary
from rlhf_cli.common.messages import tell, tell_error
from rlhf_cli.common.stage_prefix import naming_stages, with_stage
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.hints.messages import is_flag
from rlhf_cli.config.layers import not_a_stage
from rlhf_cli.config.request import owners_in, read_request
from rlhf_cli.errors import EXIT_DONE, ConfigError, Problem, RlhfError
from rlhf_cli.launch import job
from rlhf_cli.launch.signals import reported_signal
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.options import nearest

PREPARING = {"--download", "--dry-run"}  # the flags that apply to a chain as a whole
USAGE = "usage: rlhf chain STAGE... conf=PATH.yaml [key=value ...] [--download] [--dry-run]"
HELP = f"""\
{USAGE}

Check the options and files of all stages, and then run them in this order.
An option such as train.seed=2 applies to every stage that has it, and
stages.NAME.KEY=VALUE to only one.

  --download  fetch the Hub's models and datasets for all stages, and start none
  --dry-run   also read the data, try the reward functions and plan the memory
              of each stage that would run, and start none

With --cfg job, --info or -m, the stages are called in turn, without the check."""


def split_stages(words: list[str]) -> tuple[list[str], list[str]]:
    """Separate the leading names of stages from their arguments. Raises ConfigError."""
    stages = list(takewhile(lambda word: "=" not in word and not word.startswith(("-", "~")), words))
    if not stages:
        raise ConfigError(Problem("", f"no stage given; {USAGE}"))
    if unknown := [Problem(name, not_a_stage(name)) for name in stages if name not in STAGES]:
        raise ConfigError(unknown)
    return stages, words[len(stages) :]


def check_arguments(words: list[str], flags: Collection[str], known_flags: Collection[str]) -> None:
    """Raise ConfigError for a stage's name or an unknown flag among the options. `flags` are the valid ones."""
    for word in words:
        if word in STAGES:
            options = shlex.join([*(other for other in words if other not in STAGES), *sorted({*flags} & PREPARING)])
            advice = f"A chain reuses its finished stages. To run one alone: rlhf {word} {options}"
            raise ConfigError(Problem("", f"the stage {word!r} stands among the options. {advice}"))
        if is_flag(word) and not word.startswith("--config-dir="):
            flag = word.partition("=")[0]
            advice = "write an option as stages.NAME.KEY=VALUE; `rlhf NAME --help` lists a stage's keys"
            raise ConfigError(Problem("", f"unknown flag {flag!r}; {nearest(flag, known_flags).rstrip() or advice}"))


def run(stages: list[str], words: list[str]) -> int:
    """Check all stages, run them until one fails or is interrupted, and summarize them. Returns the exit code."""
    attempts: dict[str, Attempt] = {}
    if not _is_first_node(stages[0], words):
        return _run_stages(stages, words, attempts)
    links = check_chain(stages, words)
    check_exporter(links, words)
    _show_states(links)
    _show_reach(stages, words)
    exit_code = _run_stages(stages, words, attempts)
    with suppress(OSError):  # a closed terminal must not change the exit code
        show_summary(links, attempts, words)
    return exit_code


def _run_stages(stages: list[str], words: list[str], attempts: dict[str, Attempt]) -> int:
    """Run the stages in turn, and add each to `attempts`. Returns the exit code."""
    for stage in stages:
        start = time.monotonic()
        with naming_stages(owners_in(stage, words)):
            try:
                outcome = job.run_composed(compose_stage(stage, words, chain=stages))
            except RlhfError as error:
                attempts[stage] = Attempt(error.exit_code, Path(), time.monotonic() - start, with_stage(str(error)))
                return tell_error(error)
        seconds = None if outcome.is_reused else time.monotonic() - start
        attempts[stage] = Attempt(outcome.exit_code, outcome.run_dir, seconds)
        if outcome.exit_code:
            return outcome.exit_code
        if outcome.signals and stage != stages[-1]:  # it came too late to stop this stage
            return 128 + reported_signal(outcome.signals[0])
    return EXIT_DONE


def dry_run(stages: list[str], words: list[str]) -> int:
    """Check all stages, and plan those that would run. Returns the exit code."""
    links = check_chain(stages, words, weights_needed=False)
    check_exporter(links, words)
    _show_states(links, with_reasons=True)
    _show_reach(stages, words)
    return _plan([*stages, *words]) if any(link.plan.starts_ranks for link in links) else EXIT_DONE


def _plan(arguments: list[str]) -> int:
    """Plan in another process, since this one never loads torch."""
    command = [sys.executable, "-m", "rlhf_cli.commands.chain.worker", *arguments]
    return subprocess.run(command, env={**os.environ, "TOKENIZERS_PARALLELISM": "true"}, check=False).returncode


def _is_first_node(stage: str, words: list[str]) -> bool:
    """Return False on a node that follows node 0, which may be moving runs while a check would read them."""
    return not job.is_follower(compose_stage(stage, words, resumes=False).config)


def _show_reach(stages: Sequence[str], words: list[str]) -> None:
    """Name the stages that get an option, if a training stage skips it."""
    trainers = [STAGES[name] for name in stages if STAGES[name].trains]
    skipped = {each.key: each.owners for stage in trainers for each in read_request(stage, words).words.skipped}
    for key, owners in skipped.items():
        tell(f"{key} applies only to {', '.join(name for name in stages if STAGES[name] in owners)}")


def _show_states(links: Sequence[Link], with_reasons: bool = False) -> None:
    width = max(len(link.stage) for link in links)
    for link in links:
        text = job.describe(link.plan) if with_reasons else f"{link.run_dir} ({link.plan.state})"
        tell(f"{link.stage:<{width}}  {text}")
