"""Check the options and files of all stages of a chain, although some of their inputs are not trained yet."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.checks import is_within
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.owners import key_of
from rlhf_cli.config.request import merge_request, owners_in, read_request
from rlhf_cli.data.read.sources import paths_of
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.launch import job
from rlhf_cli.launch.places import require_common_run_dir
from rlhf_cli.options.schema import STAGES, SftConfig, flatten
from rlhf_cli.options.schema.verifiers import may_have_verdicts
from rlhf_cli.runs.input_files import named_inputs
from rlhf_cli.runs.plan import Step, plan_start


class Link(NamedTuple):
    """One checked stage of a chain.

    Attributes:
        plan: What the stage will do when its turn comes.
        awaited: The earlier stages whose results it reads, and which are not in place yet.
        reward_from: Such a stage that `reward.run` names. The plan's command then has no reward.
    """

    stage: str
    plan: job.Plan
    awaited: Sequence[str] = ()
    reward_from: str | None = None

    @property
    def run_dir(self) -> Path:
        return self.plan.run.path

    @property
    def is_pending(self) -> bool:
        """Whether its result is not in place yet."""
        return self.plan.step is not Step.REUSE or bool(self.plan.run.failure)


def check_chain(stages: Sequence[str], words: list[str], weights_needed: bool = True) -> list[Link]:
    """Plan and check every stage, without changing a run.

    Args:
        weights_needed: False for a dry run.

    Raises:
        ConfigError: With the problems of all stages, each once.
    """
    return _for_each_link(stages, words, partial(_check, weights_needed=weights_needed))


def download_chain(stages: Sequence[str], words: list[str]) -> None:
    """Fetch the Hub inputs of every stage. Raises ConfigError for all that fail."""

    def fetch(link: Link, pending: Sequence[Link]) -> None:
        job.fetch_inputs(link.plan, [other.run_dir for other in pending])

    _for_each_link(stages, words, fetch)


def _for_each_link(
    stages: Sequence[str], words: list[str], action: Callable[[Link, Sequence[Link]], None]
) -> list[Link]:
    """Plan all stages, and call `action` with each and the pending ones before it."""
    problems: list[Problem] = []

    def report(stage: str, error: ConfigError) -> None:
        owners = owners_in(stage, words)
        for key, message in error.problems:
            problem = Problem(with_stage(key, owners), with_stage(message, owners))
            if problem not in problems:
                problems.append(problem)

    links: list[Link] = []
    for stage in stages:
        try:
            links.append(_plan(stage, words, links, stages))
        except ConfigError as error:
            report(stage, error)
    if problems:  # without a stage's run_dir, its result would be reported as a missing file
        raise ConfigError(problems)
    for number, link in enumerate(links):
        try:
            action(link, [other for other in links[:number] if other.is_pending])
        except ConfigError as error:
            report(link.stage, error)
    if problems:
        raise ConfigError(problems)
    return links


def _plan(stage: str, words: list[str], earlier: Sequence[Link], chain: Sequence[str]) -> Link:
    pending = [other for other in earlier if other.is_pending]
    reward_from = _reward_from(stage, words, pending)
    composed = compose_stage(stage, [*words, f"stages.{stage}.reward.run=null"] if reward_from else words, chain=chain)
    if composed.problems:
        raise ConfigError(composed.problems)
    if not composed.config.run_dir:
        raise ConfigError(Problem(f"stages.{stage}.run_dir", "is required in a chain"))
    run_dir = Path(composed.config.run_dir).expanduser()
    for other in earlier:
        if other.run_dir.resolve() == run_dir.resolve():
            raise ConfigError(Problem("run_dir", f"{run_dir} is also that of {other.stage}; give each stage its own"))
    _require_earlier_model(stage, words, composed.values, earlier)
    plan = plan_start(composed, run_dir, [other.plan for other in earlier])
    awaited = [other.stage for other in _awaited(plan.values, pending)]
    if awaited and plan.step is Step.REUSE:
        plan = replace(plan, reasons=[*plan.reasons, f"it is compared again when {awaited[-1]} has run"])
    if reward_from:
        note = f"it takes the reward of {reward_from}, so it is compared again when that has run"
        plan = replace(plan, command=plan.command._replace(unmet=[]), reasons=[note])
    return Link(stage, plan, awaited, reward_from)


def _require_earlier_model(stage: str, words: list[str], values: dict[str, Any], earlier: Sequence[Link]) -> None:
    """Reject an argument without a stage that replaces the model which this stage takes from an earlier one."""
    shared = [word for word in words if key_of(word) in ("model", "model.path")]
    if not shared or "model" not in values:
        return
    try:
        usual = compose_stage(stage, [word for word in words if word not in shared], resumes=False).values
    except ConfigError:  # the config requires that argument
        return
    path = usual["model"]["path"]
    source = next((other.stage for other in earlier if path and is_within(path, [other.run_dir])), None)
    if source and path != values["model"]["path"]:
        advice = f"name the stage that you mean: `stages.{earlier[0].stage}.{shared[0].lstrip('+')}`"
        raise ConfigError(
            Problem("", f"`{shared[0]}` would replace the model that {stage} takes from {source}; {advice}")
        )


def _reward_from(stage_name: str, words: list[str], earlier: Sequence[Link]) -> str | None:
    stage = STAGES[stage_name]
    if "reward.run" not in stage.options:
        return None
    draft = merge_request(stage, read_request(stage, words), datetime.now())
    named = dict(flatten(draft.origin.merged.raw)).get("reward.run")
    return next((other.stage for other in earlier if named and is_within(str(named), [other.run_dir])), None)


def _check(link: Link, pending: Sequence[Link], weights_needed: bool) -> None:
    """Raise ConfigError unless a stage can start once the pending ones have run."""
    plan = link.plan
    job.check_command(plan, weights_needed, [other.run_dir for other in pending])
    if plan.error:
        raise plan.error
    require_common_run_dir(plan.command)
    if plan.starts_ranks and (problems := list(_missing_adapter(plan.values, pending))):
        raise ConfigError(problems)
    if not plan.command.resumed and (problems := list(_unselected_samples(plan.command.config, pending))):
        raise ConfigError(problems)


def _awaited(values: dict[str, Any], pending: Sequence[Link]) -> list[Link]:
    paths = [named.path for named in named_inputs(values)]
    return [other for other in pending if any(is_within(path, [other.run_dir]) for path in paths)]


def _missing_adapter(values: dict[str, Any], pending: Sequence[Link]) -> Iterator[Problem]:
    """Reject the merge of a stage that will not train an adapter."""
    adapter = values.get("merge", {}).get("adapter")
    for other in pending:
        has_lora = other.plan.values.get("lora", {}).get("enabled")
        if adapter and is_within(adapter, [other.run_dir]) and not has_lora:
            advice = f"set stages.{other.stage}.lora.enabled=true, or remove merge-lora from the chain"
            yield Problem("merge.adapter", f"{adapter} will be a full model, so there is nothing to merge; {advice}")


def _unselected_samples(config: Any, pending: Sequence[Link]) -> Iterator[Problem]:
    """Reject SFT on generated responses whose scores will not tell which of them to train on."""
    if not isinstance(config, SftConfig) or config.data.has_row_weights:
        return
    places = [Path(path).expanduser().resolve() for path in paths_of(config.data.path)]
    for other in pending:
        if other.stage == "score" and "generate" in other.awaited and other.run_dir.resolve() in places:
            scoring = other.plan.command.config
            if not (scoring.score.comparisons or may_have_verdicts(scoring.score, scoring.reward.sources)):
                advice = "give it a verifier, or set stages.score.score.comparisons=true to train on the best ones"
                yield Problem("data.path", f"{other.run_dir} will not tell which responses are correct; {advice}")
