"""The arguments of `rlhf chain`, its run and its dry run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from itertools import takewhile

from rlhf_cli.chain.check import Link, check_chain
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.layers import not_a_stage
from rlhf_cli.config.request import owners_in
from rlhf_cli.errors import EXIT_DONE, ConfigError, Problem, RlhfError, tell, tell_error
from rlhf_cli.launch import job
from rlhf_cli.schema import STAGES
from rlhf_cli.stage_prefix import naming_stages

USAGE = "usage: rlhf chain STAGE... conf=PATH.yaml [key=value ...] [--dry-run]"
HELP = f"""\
{USAGE}

Check the options and files of all stages, and then run them in this order.
Each stage gets all arguments; stages.NAME.KEY=VALUE applies to only one.

  --dry-run  also read the data, try the reward functions and plan the memory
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


def run(stages: list[str], words: list[str]) -> int:
    """Check all stages, and run them until one fails or is interrupted. Returns the exit code."""
    if _is_first_node(stages[0], words):
        _show_states(check_chain(stages, words))
    for stage in stages:
        with naming_stages(owners_in(stage, words)):
            try:
                outcome = job.run(stage, words)
            except RlhfError as error:
                return tell_error(error)
        if outcome.exit_code:
            return outcome.exit_code
        if outcome.signals and stage != stages[-1]:  # it came too late to stop this stage
            return 128 + outcome.signals[0]
    return EXIT_DONE


def dry_run(stages: list[str], words: list[str]) -> int:
    """Check all stages, and plan those that would run. Returns the exit code."""
    links = check_chain(stages, words, weights_needed=False)
    _show_states(links, with_reasons=True)
    return _plan([*stages, *words]) if any(link.plan.starts_ranks for link in links) else EXIT_DONE


def _plan(arguments: list[str]) -> int:
    """Plan in another process, since this one never loads torch."""
    command = [sys.executable, "-m", "rlhf_cli.chain.worker", *arguments]
    return subprocess.run(command, env={**os.environ, "TOKENIZERS_PARALLELISM": "true"}, check=False).returncode


def _is_first_node(stage: str, words: list[str]) -> bool:
    """Return False on a node that follows node 0, which may be moving runs while a check would read them."""
    return not job.is_follower(compose_stage(stage, words, resumes=False).config)


def _show_states(links: Sequence[Link], with_reasons: bool = False) -> None:
    width = max(len(link.stage) for link in links)
    for link in links:
        text = job.describe(link.plan) if with_reasons else f"{link.run_dir} ({link.plan.state})"
        tell(f"{link.stage:<{width}}  {text}")
