"""`reward.run`: give an evaluation the reward with which a stored run was trained."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.config.layers import USER, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.lengths import MAX_RESPONSE_LENGTH, RESPONSE
from rlhf_cli.options.schema import STAGES, to_dict
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.evaluation import EvaluationRewardConfig
from rlhf_cli.options.schema.options import AUTO, known_length
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.manifest import with_derived_values


def with_reward_of_run(merged: Merged) -> tuple[Merged, list[Problem]]:
    """Replace `reward.run` by that run's options. Raises ConfigError.

    Returns:
        The layers, and a problem for each of the reward's files that differs from what the run has read.
    """
    values = merged.values
    run = StoredRun.open(Path(values["reward"]["run"]).expanduser()).intact()
    stored = with_derived_values(run.located_config(), run.manifest) if run.has_config else {}
    config: Any = collect(STAGES[stored["stage"]].config, stored)[0] if stored else None
    if getattr(config, "selection", None) is None:
        raise ConfigError(Problem("reward.run", f"{run.path} is not the directory of a PPO, GRPO or RAFT run"))
    plan = config.scoring.for_evaluation
    reward = {name: stored["reward"][name] for name in ("normalize", "clip", "rules")} | {
        "sources": [source | {"held_out_only": False} for source in stored["reward"]["sources"]],
        "moments": "running" if plan.is_running else "manifest",
        "missing_eos": plan.missing_eos if plan.reads_length and plan.missing_eos != AUTO else "none",
        "overlong_tokens": plan.overlong_tokens,
    }
    unset = to_dict(EvaluationRewardConfig())
    if taken := [name for name in reward if values["reward"][name] != unset[name]]:
        raise ConfigError([Problem(f"reward.{name}", "is set by reward.run; remove one of the two") for name in taken])
    options = {f"reward.{name}": value for name, value in reward.items()} | {"reward.run": None}
    given = merged.options_from(Source.REPEATED, *USER)
    if RESPONSE not in given:  # the penalties depend on it, and so does a verifier's accuracy
        limit = stored["generation"]["max_new_tokens"]
        lengths = run.manifest.get("lengths") or {}
        is_free = _limit_follows_reasoning(run) and not plan.reads_length
        options[RESPONSE] = AUTO if is_free else known_length(limit, lengths.get(RESPONSE, limit))
    sections = ["reward."]
    if config.environment.is_enabled and not any(key.startswith("environment.") for key in given):
        options["environment"] = stored["environment"]  # it may have a reward of its own
        sections.append("environment.")
    return merged.with_options(options, merged.source("reward.run")), _changed_inputs(run, stored, tuple(sections))


def _limit_follows_reasoning(run: StoredRun) -> bool:
    """Whether a run has raised its response limit for its own problems, or would have for longer reasoning."""
    if (measured := (run.manifest.get("derived") or {}).get(RESPONSE)) is None:
        return False
    if measured == MAX_RESPONSE_LENGTH and option_in(run.config, RESPONSE) == AUTO:
        return True
    return bool(measured > (run.manifest.get("lengths") or {}).get(RESPONSE, MAX_RESPONSE_LENGTH))


def _changed_inputs(run: StoredRun, located: dict[str, Any], options: tuple[str, ...]) -> list[Problem]:
    advice = "restore it, train that run again, or set reward.sources instead of reward.run"
    return [
        Problem("reward.run", f"{named.path} differs from what {run.path} was trained with; {advice}")
        for named, state in run.compare_inputs(located)
        if state == "changed" and named.option.startswith(options)
    ]
