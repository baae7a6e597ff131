"""Find the rewards that a release has corrected, so that their earlier scores are never compared with new ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import chain
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_object
from rlhf_cli.common.notices import CORRECTED_REWARD, notify
from rlhf_cli.compat.corrected_inputs import had_pairs, has_other_frame, reads_other_format, reads_other_tokens
from rlhf_cli.compat.foreign_references import has_foreign_references
from rlhf_cli.compat.other_scripts import MIN_FRACTION_IN_RL, misread_rewards
from rlhf_cli.compat.release import last_started_before, started_before
from rlhf_cli.compat.reward_inputs import has_misread_inputs
from rlhf_cli.compat.score_tokens import earlier_token
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.render.score_token import OWN_TOKEN, TOKEN
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.models.heads.score_token import find_score_token
from rlhf_cli.models.save.token_ids import may_end_text
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.function.source import FunctionSource
from rlhf_cli.reward.model.info import RewardModelInfo
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.rewards import Rewards, open_rewards
from rlhf_cli.reward.source import ResponseFormat, ScoredText
from rlhf_cli.reward.where import prompt_text
from rlhf_cli.rollout.stops import kept_part
from rlhf_cli.store.branch_point import BRANCH, BRANCH_STATE
from rlhf_cli.store.layout import is_checkpoint

# The releases with corrections, and the RL loop state that each stores.
STATE_VERSIONS = {"0.7.0": 3, "0.8.0": 4, "0.9.0": 5, "0.10.0": 6}
# These names enter the keys of stored scores; their descriptions do not.
CORRECTIONS = {
    "score_token": "a reward model from another tool is read as in that tool",
    "closing_tag": "the closing tag in generation.stop stays in the response",
    "cut_stop": "a reward function that gets the rendered prompt no longer sees the stop string",
    "model_text": "a reward model reads a response as it did in its training",
    "frame": "a response no longer includes whitespace of the chat template",
    "other_tasks": "`math` skips the references of other verifiers",
    "booleans": "your code gets a table's booleans in another type",
    "model_format": "a reward model gets a chat template only if it was trained with it, and then for every prompt",
    "one_text": "a classifier reads a prompt and its response as one text, not as a pair",
    "math_scripts": "`math` reads Chinese and Japanese",
    "rouge_scripts": "`rouge` reads the letters outside a-z",
    "ngram_scripts": "a rule with `ngram` matches text without spaces",
}
# These change reward models' scores.
OF_MODELS = {"score_token", "closing_tag", "model_text", "frame", "model_format", "one_text"}

Texts = Callable[[], Iterable[ScoredText]]  # reads the data, so it is called only if needed


def has_corrected_model(rewards: Rewards, has_plain_text: Callable[[], bool], is_sampled: bool = False) -> bool:
    """Whether a reward model, loaded or not, reads other tokens than before 0.7.0.

    Args:
        has_plain_text: Whether any prompt is not a conversation. It may read the data, so it is called only if needed.
        is_sampled: The responses come from a policy, whose tokens those releases passed on for plain text.
    """

    def is_corrected(config: RewardSourceConfig, info: RewardModelInfo) -> bool:
        token = find_score_token(info.found, info.architecture, info.tokenizer, config.template)
        token = earlier_token(token, info.tokenizer)
        if token == OWN_TOKEN or token.rule == "eos":
            return False
        if hasattr(info.architecture, TOKEN):
            return is_sampled and config.sees == "dialogue" and has_plain_text()
        if token.rule == "before_pad" or config.template not in ("auto", "tokenizer"):
            return True  # it was read at EOS
        lacks_pad = getattr(info.architecture.get_text_config(), "pad_token_id", None) is None
        if lacks_pad and may_end_text(info.tokenizer, token.pad_id):
            return True
        skips_eos = bool(token.pad_id == info.tokenizer.eos_token_id)
        if config.sees == "response":
            return skips_eos
        return (skips_eos or is_sampled) and has_plain_text()

    return any(is_corrected(config, info) for config, info in _models(rewards))


def _models(rewards: Rewards) -> list[tuple[RewardSourceConfig, RewardModelInfo]]:
    infos: list[Any] = [source.info if isinstance(source, ModelSource) else source for source in rewards.sources]
    pairs = zip(rewards.config.sources, infos, strict=True)
    return [(config, info) for config, info in pairs if isinstance(info, RewardModelInfo)]


def later_releases(run_dir: Path) -> list[str]:
    """The releases with corrections that came after the start of a run."""
    return [release for release in STATE_VERSIONS if started_before(run_dir, release)]


def corrections(
    releases: Collection[str], config: Any, rewards: Rewards, format: ResponseFormat, texts: Texts, run_dir: Path
) -> list[str]:
    """Return the names of these releases' CORRECTIONS that apply to an RL run."""
    names = _corrections_of_0_7(config, rewards, format, texts) if "0.7.0" in releases else []
    if "0.8.0" in releases:
        environment = config.environment
        has_code = bool(environment.factory or environment.agent)
        names += corrections_of_0_8(rewards, texts, run_dir, None if environment.is_enabled else format, has_code)
    if "0.9.0" in releases:
        names += corrections_of_0_9(rewards, texts)
    if "0.10.0" in releases:
        names += corrections_of_0_10(rewards, texts)
        names += misread_rewards(rewards.config.sources, texts, run_dir, config.scoring.rules, MIN_FRACTION_IN_RL)
    return names


def corrections_of_0_10(rewards: Rewards, texts: Texts) -> list[str]:
    is_corrected = any(had_pairs(config, info, texts()) for config, info in _models(rewards))
    return ["one_text"] if is_corrected else []


def corrections_of_0_9(rewards: Rewards, texts: Texts) -> list[str]:
    is_corrected = any(reads_other_format(config, info, texts()) for config, info in _models(rewards))
    return ["model_format"] if is_corrected else []


def corrections_of_0_8(
    rewards: Rewards, texts: Texts, run_dir: Path, format: ResponseFormat | None = None, has_episode_code: bool = False
) -> list[str]:
    """Return the names of that release's CORRECTIONS that apply to these texts.

    Args:
        format: That of the policy, if it generates the responses in a single turn.
        has_episode_code: An environment or an agent gets the rows.
    """
    applies = {
        "model_text": any(reads_other_tokens(config, info, texts(), format) for config, info in _models(rewards)),
        "frame": rewards.sources and format and has_other_frame(format, texts()),
        "other_tasks": has_foreign_references(rewards.config.sources, texts()),
    }
    return [name for name in applies if applies[name]]


def score_revisions(run_dir: Path, rewards: Rewards, texts: Texts) -> dict[str, Any]:
    """The entries in the key of the stored scores of `rlhf score` that outdate those of an earlier release."""

    def has_plain_text() -> bool:
        return any(isinstance(text.prompt, str) for text in texts())

    revised: dict[str, Any] = {"revised_models": rewards.revised_models} if rewards.revised_models else {}
    if has_misread_inputs(run_dir, rewards.sources, texts()):
        revised["model_inputs"] = 2
    if started_before(run_dir, "0.7.0") and has_corrected_model(rewards, has_plain_text):
        revised["model_inputs"] = 3
    if started_before(run_dir, "0.8.0") and (names := corrections_of_0_8(rewards, texts, run_dir)):
        revised["corrections"] = names
    for release, find in (("0.9.0", corrections_of_0_9), ("0.10.0", corrections_of_0_10)):
        if started_before(run_dir, release) and (names := find(rewards, texts)):
            revised["corrections"] = [*revised.get("corrections", ()), *names]
    if started_before(run_dir, "0.10.0") and (names := misread_rewards(rewards.config.sources, texts, run_dir)):
        revised["corrections"] = [*revised.get("corrections", ()), *names]
    return revised


def evaluation_revisions(config: RewardConfig, texts: Texts) -> list[str]:
    """The same for `rlhf evaluate`, whose stored scores may outlive the manifest that names their release."""
    models = open_rewards(RewardConfig([source for source in config.sources if source.is_model]), None)
    of_models = corrections_of_0_9(models, texts) + corrections_of_0_10(models, texts)
    return of_models + misread_rewards(config.sources, texts)


def _corrections_of_0_7(config: Any, rewards: Rewards, format: ResponseFormat, texts: Texts) -> list[str]:
    tokenizer = format.tokenizer
    marks = (*format.template.stop, tokenizer.eos_token)
    added = tokenizer.added_tokens_decoder.values()
    control_tokens = {token.content for token in added if token.special or token.content in marks}
    cuts_text = not config.environment.is_enabled and {*format.template.stop, *config.generation.stop} - control_tokens
    functions = [source for source in rewards.sources if isinstance(source, FunctionSource)]
    gets_prompt = any(source.convention == "openrlhf" or source.config.include_prompt for source in functions)
    applies = {
        "score_token": has_corrected_model(rewards, lambda: any(isinstance(t.prompt, str) for t in texts()), True),
        "closing_tag": rewards.sources and any(kept_part(stop, marks) for stop in config.generation.stop),
        "cut_stop": cuts_text and gets_prompt,
    }
    return [name for name in applies if applies[name]]


def forget_corrected_scores(state: Any, version: int | None, models: Any, prompts: PreparedPrompts) -> None:
    """Treat a corrected reward of an RL run like an edited one. All ranks call it.

    Args:
        version: Of the state in the checkpoint; None if the run starts without one.
        models: The run's `rl.models.Models`.
    """
    config = models.config
    if state.halted or state.evaluated >= config.iterations.num_iterations:
        return  # nothing more is scored; the state keeps its version, in case the run is extended
    state.version = max(STATE_VERSIONS.values())

    def texts() -> Iterable[ScoredText]:
        return map(prompt_text, chain(prompts.train, prompts.eval or ()))

    def find() -> list[str]:
        releases, scored_in = _unapplied_releases(state, version, models)
        return corrections(releases, config, models.rewards, models.format, texts, scored_in)

    names = from_main(find)
    if not names:
        return
    state.forget_scores()
    _request_evaluation(state, models.run.run_dir)
    models.run.edited_options.append("generation.stop" if "closing_tag" in names else "reward.sources")
    step = state.num_scored_steps
    change = f"from iteration {step + 1} on, {' and '.join(CORRECTIONS[name] for name in names)}"
    effect = "Earlier scores are not comparable, so the run's reward statistics and its best evaluation are reset"
    if OF_MODELS.intersection(names):
        state.unedited = None
        if config.limited_models and config.alarms.has_gain_limit:
            effect += f". {config.stage}.alarms.reward_gain counts from this policy, without the earlier gain"
    notify("scoring_changed", f"{change}. {effect}", step=step, subject=CORRECTED_REWARD)


def _request_evaluation(state: Any, run_dir: Path) -> None:
    """Have the current policy evaluated under the corrected reward, so that the run can fall back on it."""
    state.needs_evaluation = True
    if state.is_training:
        state.evaluated = state.iteration  # these weights belong to no iteration, so the update is finished first
        return
    state.evaluated = min(state.evaluated, state.iteration - 1)
    if state.iteration == 0:
        state.first_eval = {}
    elif state.line is None:  # the loop replaces the logged line, so that each iteration has one
        lines = from_main(lambda: [line for line in read_metrics(run_dir) if line["step"] == state.iteration])
        kept = {name: value for line in lines for name, value in line.items() if not name.startswith("eval_")}
        state.line = kept or None


def _unapplied_releases(state: Any, version: int | None, models: Any) -> tuple[list[str], Path]:
    """The releases whose corrections the run's stored scores lack, and the run that computed those scores."""
    run_dir = models.run.run_dir
    if version is not None:
        return [release for release, stored in STATE_VERSIONS.items() if version < stored], run_dir
    parent = models.config.models.continued_run
    has_inherited = parent is not None and any((state.moments, state.eval_moments, state.unedited))
    if not has_inherited:
        return later_releases(run_dir), run_dir  # RAFT stores scores outside its checkpoints
    parent = Path(parent).expanduser()
    if is_checkpoint(parent):  # a later release may have resumed its run
        version = read_object(parent / BRANCH / BRANCH_STATE)["loop"]["version"]
        return [release for release, stored in STATE_VERSIONS.items() if version < stored], parent
    return [release for release in STATE_VERSIONS if last_started_before(parent, release)], parent
