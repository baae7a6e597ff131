"""Check the options and files of all stages of a chain, although some of their inputs are not trained yet."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.config.checks import is_within
from rlhf_cli.config.compose import Composed, compose_stage
from rlhf_cli.config.redo import aside_path, restoring, restoring_extension
from rlhf_cli.config.request import merge_with_defaults, owners_in, read_request
from rlhf_cli.config.run_dir import run_status
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.launch import job
from rlhf_cli.runtime.inputs import named_inputs
from rlhf_cli.schema import STAGES, flatten
from rlhf_cli.stage_prefix import with_stage
from rlhf_cli.store.manifest import has_result
from rlhf_cli.store.runs.stored_run import StoredRun


class Link(NamedTuple):
    """One checked stage of a chain.

    Attributes:
        state, notes: As in `RunStatus`, when the stage's turn comes. `set aside` is a run that will be restored.
        awaited: The earlier stages whose results it reads, and which have yet to run.
        reward_from: The earlier stage that `reward.run` names. Until that has run, `composed` has no reward.
    """

    stage: str
    composed: Composed
    run_dir: Path
    state: str = "new"
    notes: Sequence[str] = ()
    awaited: Sequence[str] = ()
    reward_from: str | None = None

    @property
    def will_run(self) -> bool:
        return self.state != "finished"


def check_chain(stages: Sequence[str], words: list[str], weights_needed: bool = True) -> list[Link]:
    """Check every stage and predict which ones will run, without changing a run.

    Args:
        weights_needed: False for a dry run.

    Raises:
        ConfigError: With the problems of all stages, each once.
    """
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
            links.append(_compose(stage, words, links))
        except ConfigError as error:
            report(stage, error)
    if problems:  # without a stage's run_dir, its result would be reported as a missing file
        raise ConfigError(problems)
    for number, link in enumerate(links):
        pending = [other for other in links[:number] if other.will_run]
        try:
            links[number] = _with_state(link, words, pending)
            _check(links[number], pending, weights_needed)
        except ConfigError as error:
            report(link.stage, error)
    if problems:
        raise ConfigError(problems)
    return links


def _compose(stage: str, words: list[str], earlier: Sequence[Link]) -> Link:
    reward_from = _reward_from(stage, words, earlier)
    composed = compose_stage(stage, [*words, "reward.run=null"] if reward_from else words, resumes=not reward_from)
    if composed.problems:
        raise ConfigError(composed.problems)
    if not composed.config.run_dir:
        raise ConfigError(Problem(f"stages.{stage}.run_dir", "is required in a chain"))
    run_dir = Path(composed.config.run_dir).expanduser()
    for other in earlier:
        if other.run_dir.resolve() == run_dir.resolve():
            raise ConfigError(Problem("run_dir", f"{run_dir} is also that of {other.stage}; give each stage its own"))
    return Link(stage, composed, run_dir, reward_from=reward_from)


def _reward_from(stage_name: str, words: list[str], earlier: Sequence[Link]) -> str | None:
    stage = STAGES[stage_name]
    if "reward.run" not in stage.options:
        return None
    merged = merge_with_defaults(stage, read_request(stage, words), datetime.now())
    named = dict(flatten(merged.values)).get("reward.run")
    return next((other.stage for other in earlier if named and is_within(str(named), [other.run_dir])), None)


def _with_state(link: Link, words: list[str], pending: Sequence[Link]) -> Link:
    """Predict the state of a stage's run, given the earlier stages that will run. Raises ConfigError."""
    if link.reward_from in [other.stage for other in pending]:
        state = "changed" if StoredRun.open(link.run_dir).has_progress else "new"
        return link._replace(state=state, notes=[f"it takes the reward of {link.reward_from}, which has yet to run"])
    composed = compose_stage(link.stage, words) if link.reward_from else link.composed
    awaited = _awaited(composed.values, pending)
    if composed.config.resume != "redo" and (request := restoring_extension(composed, link.run_dir)):
        _require_same_inputs(link, awaited)
        return _as_restored(link, request)
    status = run_status(link.run_dir, composed.values, composed.config.resume, composed.spelling.shown)
    link = Link(link.stage, composed, link.run_dir, status.state, status.notes, [other.stage for other in awaited])
    is_current = link.state in ("finished", "unfinished")
    if is_current and composed.config.resume == "auto" and STAGES[link.stage].trains:
        _require_same_inputs(link, awaited)
    if composed.config.resume != "redo":
        return link
    if awaited and is_current:
        link = link._replace(state="changed", notes=[f"its input {other.run_dir} will change" for other in awaited])
    elif not (awaited or is_current) and (request := restoring(composed, link.run_dir)):
        return _as_restored(link, request)
    return link._replace(composed=composed.fresh()) if link.state == "changed" else link


def _as_restored(link: Link, request: Composed) -> Link:
    return link._replace(composed=request, state="set aside", notes=[f"it is restored from {request.restores}"])


def _require_same_inputs(link: Link, awaited: Sequence[Link]) -> None:
    """Raise ConfigError if a run is to be kept or resumed, although an earlier stage will replace its input."""
    for other in awaited:
        is_extended = other.state == "unfinished" and STAGES[other.stage].trains and has_result(other.run_dir)
        if other.state == "changed" or is_extended:
            problem = f"{link.run_dir} was made from {other.run_dir}, which this command replaces"
            key = f"stages.{link.stage}.resume"
            raise ConfigError(Problem(key, f"{problem}; set {key}=redo to train it again"))


def _check(link: Link, pending: Sequence[Link], weights_needed: bool) -> None:
    """Raise ConfigError unless a stage can start once the pending ones have run."""
    composed = link.composed
    if not (link.will_run or composed.unmet):  # the inputs of a finished run may be gone
        return
    if link.state == "changed":
        aside_path(link.run_dir, composed.values)  # raises if the run cannot be moved
    unwritten = [other.run_dir for other in pending]
    problems = job.request_problems(composed.config, weights_needed=weights_needed, pending=unwritten)
    problems += _missing_adapter(composed.values, pending)
    unmet = [] if link.reward_from else composed.unmet
    if unmet or problems:
        raise ConfigError(unmet + composed.spelling.applied(problems))


def _awaited(values: dict[str, Any], pending: Sequence[Link]) -> list[Link]:
    paths = [named.path for named in named_inputs(values)]
    return [other for other in pending if any(is_within(path, [other.run_dir]) for path in paths)]


def _missing_adapter(values: dict[str, Any], pending: Sequence[Link]) -> Iterator[Problem]:
    """Reject the merge of a stage that will not train an adapter."""
    adapter = values.get("merge", {}).get("adapter")
    for other in pending:
        has_lora = other.composed.values.get("lora", {}).get("enabled")
        if adapter and is_within(adapter, [other.run_dir]) and not has_lora:
            advice = f"set stages.{other.stage}.lora.enabled=true, or remove merge-lora from the chain"
            yield Problem("merge.adapter", f"{adapter} will be a full model, so there is nothing to merge; {advice}")
