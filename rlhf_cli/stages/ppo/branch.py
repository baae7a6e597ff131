"""`ppo.continue_from`: what a run or checkpoint hands to a branch, other than the weights that rl/models.py loads."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import read_object, write_json
from rlhf_cli.common.notices import notify
from rlhf_cli.ops.kl import next_kl_coef
from rlhf_cli.options.automatic.facts import EPISODES
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.schema import PpoConfig, to_dict
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.options.schema.source_types import GRADING, regraded_types
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.shaping import RunningMoments
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.branch_point import BRANCH, BRANCH_STATE
from rlhf_cli.store.layout import is_checkpoint
from rlhf_cli.store.manifest import read_json_object, read_manifest, with_derived_values
from rlhf_cli.store.upgrade import upgrade_loop_state

STATISTICS = "reward_statistics.json"  # in a finished run
REWARD = ("reward.sources", "environment.path", *EPISODES)  # the options that decide the sources' values

log = logging.getLogger(__name__)


class Handover(NamedTuple):
    """The state of a parent.

    Attributes:
        policy_iteration, critic_iteration: When these weights were current.
        cursor: Prompts taken so far.
        kl_coef: The coefficient with which a controller continues.
        statistics: See `_statistics`; {} if they are unknown.
        grading: See `RlState`.
    """

    policy_iteration: int
    critic_iteration: int
    cursor: int
    kl_coef: float
    statistics: dict[str, Any]
    grading: Mapping[str, int]


def store_statistics(run_dir: Path, state: Any) -> None:
    """Keep the few numbers that a branch needs and that the metrics lack."""
    try:
        write_json(run_dir / STATISTICS, _statistics(asdict(state)))
    except OSError as error:
        notify("write_failed", f"could not write {STATISTICS} for ppo.continue_from: {error}")


def _statistics(state: Mapping[str, Any]) -> dict[str, Any]:
    return {name: state[name] for name in ("moments", "data_digest")} | {
        "eval_moments": state["history"]["eval_moments"]
    }


def _of_checkpoint(checkpoint: Path) -> Handover:
    stored = read_json_object(checkpoint / BRANCH / BRANCH_STATE, f"; delete {checkpoint / BRANCH}")
    state = upgrade_loop_state(stored["loop"])
    statistics = {} if stored["has_later_edits"] or "eval_moments" not in state["history"] else _statistics(state)
    iteration = state["iteration"]
    return Handover(iteration, iteration, state["cursor"], state["kl_coef"], statistics, state["grading"])


def _of_finished_run(run_dir: Path, stored: PpoConfig, config: PpoConfig, num_prompts: int) -> Handover:
    logged = [line for line in read_metrics(run_dir) if line["step"]]
    last = logged[-1]["step"]
    delivered = int(read_manifest(run_dir)["metrics"].get("best_iteration", last))
    kl_coef = config.ppo.kl_coef
    if _continues_controller(config, stored):
        line = next((line for line in logged if line["step"] > delivered), logged[-1])
        size = stored.ppo.rollout_batch_size if delivered == last else 0  # otherwise it is the logged one
        kl_coef = next_kl_coef(line["objective/kl_coef"], line["objective/kl"], size, config.ppo, line["text/length"])
    cursor = round(logged[-1]["epoch"] * num_prompts)
    grading = read_manifest(run_dir).get("grading", GRADING)
    return Handover(delivered, last, cursor, kl_coef, read_object(run_dir / STATISTICS), grading)


def _continues_controller(config: PpoConfig, parent: PpoConfig) -> bool:
    ppo = config.ppo
    if isinstance(ppo.kl_coef, Unset):  # it is still to be measured, on the branch's own rewards
        return False
    return ppo.kl_controller == "proportional" or (
        ppo.kl_controller == "adaptive" and ppo.kl_coef == parent.ppo.kl_coef
    )


def branch_state(resolver: Resolver, num_prompts: int, data_digest: str | None) -> tuple[dict[str, Any], list[str]]:
    """Return the fields of the loop's state that a new run takes from its parent, and lines that describe them.

    Args:
        data_digest: That of the new run; None in a dry run.
    """
    config: PpoConfig = resolver.config
    ppo = config.ppo
    if ppo.continue_from is None or resolver.parent is None:
        _log_restart(config)
        return {}, []
    parent = Path(ppo.continue_from).expanduser()
    manifest = read_manifest(parent)
    stored: PpoConfig = collect(PpoConfig, with_derived_values(resolver.parent.config, manifest))[0]
    given = _of_checkpoint(parent) if is_checkpoint(parent) else _of_finished_run(parent, stored, config, num_prompts)
    fields: dict[str, Any] = {"cursor": given.cursor}
    lines = [f"the policy of iteration {given.policy_iteration} of {parent}, after {fields['cursor']} prompts"]
    lines.append(f"the reference is {ppo.ref or config.model.path}, and ppo.advantage is {ppo.advantage}")
    if ppo.has_critic and given.policy_iteration != given.critic_iteration:
        lines.append(f"the critic is that of iteration {given.critic_iteration}, shifted to this policy's mean return")
    lines.append("the optimizer and the learning rate's schedule are new")
    if _continues_controller(config, stored):
        fields["kl_coef"] = given.kl_coef
        lines.append(f"the {ppo.kl_controller} KL coefficient continues at {fields['kl_coef']:.4g}")

    has_same_values = config.reward.normalizes_models == stored.reward.normalizes_models
    has_same_reward = has_same_values and not resolver.parent.differs(to_dict(config), REWARD)
    is_regraded = regraded_types(given.grading, [source.type for source in config.reward.sources])
    statistics = given.statistics if has_same_reward and not is_regraded else {}
    if config.reward.has_running_moments and not statistics:
        lines.append("running reward statistics start again, since none were stored for this reward")
    fields |= _inherited_statistics(config, stored, statistics, data_digest)
    return fields, lines


def _inherited_statistics(
    config: PpoConfig, parent: PpoConfig, statistics: dict[str, Any], data_digest: str | None
) -> dict[str, Any]:
    """Return the fields of the state that follow from the parent's statistics of the same reward."""
    fields = {"moments": statistics.get("moments")}
    if not statistics:
        return fields
    was_normalized = parent.reward.has_running_moments
    if was_normalized != config.reward.has_running_moments:
        fields["critic_unit"] = RunningMoments(**statistics["moments"] or {}).std if was_normalized else 1.0
    has_same_prompts = (parent.eval.num_prompts, parent.eval.pick) == (config.eval.num_prompts, config.eval.pick)
    if has_same_prompts and data_digest in (None, statistics["data_digest"]):
        fields["eval_moments"] = statistics["eval_moments"]
    return fields


def _log_restart(config: PpoConfig) -> None:
    path = str(config.model.path)
    if config.ppo.ref is None and find(path).manifest.get("stage") == config.stage:
        log.info("model.path=%s is the reference now; ppo.continue_from would keep its reference and critic", path)
