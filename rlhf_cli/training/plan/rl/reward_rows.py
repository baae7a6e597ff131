"""Check that the reward sources apply to the prompts on which a run trains, selects its policy and limits its gain."""

from __future__ import annotations

from itertools import chain

from rlhf_cli.common.notices import notify
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.options.schema.stages.rl import MIN_PROMPTS
from rlhf_cli.reward.coverage import EVALUATED, TRAINING, RowCounts, check_coverage
from rlhf_cli.reward.model.checks import check_model_inputs, check_response_limit
from rlhf_cli.reward.where import may_skip_rows, prompt_text
from rlhf_cli.training.run.data.subsets import pick_prompts

MORE_PROMPTS = "Hold out more of its rows, or raise eval.num_prompts"


def check_reward_rows(config: RlConfig, prompts: PreparedPrompts, is_resumed: bool = False) -> dict[str, RowCounts]:
    """`check_coverage` for an RL run. Raises DataError also if training or eval.select_by is left without a score."""
    sources = config.reward.sources
    if not any(map(may_skip_rows, sources)):
        return {TRAINING: RowCounts(), EVALUATED: RowCounts()}
    train = () if config.models.has_teacher else prompts.train  # distillation only evaluates with its sources
    evaluated, _ = pick_prompts(prompts, config.eval, sources)
    splits = {TRAINING: map(prompt_text, train), EVALUATED: map(prompt_text, evaluated)}
    coverage = check_coverage(sources, splits, needs_all_prompts=config.data.on_bad_row == "error" and not is_resumed)
    if train:
        _check_training(config, coverage[TRAINING])
    if train and evaluated:
        _check_evaluation(config, coverage[EVALUATED])
    return coverage


def check_reward_models(config: RlConfig, prompts: PreparedPrompts, longest_prompt: int, is_resumed: bool) -> None:
    """Raise DataError or ModelError unless the reward models can read the prompts and their responses."""
    train = () if config.models.has_teacher else prompts.train
    if not is_resumed:  # a started run cannot change its limits
        check_response_limit(config.reward, longest_prompt, config.generation.max_new_tokens, config.eval.select_by)
    check_model_inputs(config.reward, lambda: map(prompt_text, chain(train, prompts.eval or ())))


def _check_training(config: RlConfig, counts: RowCounts) -> None:
    if counts.num_unscored == counts.num_rows:
        raise DataError("reward.sources: no weighted source applies to a training prompt; check `where` and data.path")
    for name, source in zip(source_names(config.reward.sources), config.reward.sources, strict=True):
        if source.weight and not counts.by_source[name]:
            notify("suspect_data", f"reward source {name!r} applies only to held-out prompts, so it is not trained on")


def _check_evaluation(config: RlConfig, counts: RowCounts) -> None:
    def describe(name: str) -> str:
        return f"{name!r} applies to {counts.by_source[name]} of {counts.num_rows:,} {EVALUATED}"

    selecting = config.eval.select_by
    if selecting is not None and counts.by_source[selecting] < min(MIN_PROMPTS, counts.num_rows):
        raise DataError(f"eval.select_by: {describe(selecting)}, too few to choose a policy. {MORE_PROMPTS}")
    for name, source in zip(source_names(config.reward.sources), config.reward.sources, strict=True):
        if source.weight and source.where and not counts.by_source[name]:
            notify("suspect_data", f"reward source {describe(name)}, so evaluations ignore its task. {MORE_PROMPTS}")
