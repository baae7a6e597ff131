"""One example as the policies, the reward models and the judges of an evaluation read it."""

from __future__ import annotations

from collections.abc import Sequence

from rlhf_cli.options.schema import EvaluateConfig
from rlhf_cli.reward.judge.pairs import pair_of, questions_of
from rlhf_cli.reward.source import RewardSource
from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.training.run.data.shown_inputs import Rows, reward_inputs, sampled_input, shown_question


def model_inputs(config: EvaluateConfig, sources: Sequence[RewardSource], candidates: Sequence[Candidate]) -> Rows:
    """The rewards read the first policy's responses, and the judge compares it with the last."""
    rows = [sampled_input(each.name, each.questions.format.tokenizer, each.samples[0]) for each in candidates]
    rows += reward_inputs(config.reward, sources, candidates[0].texts)
    settings = config.evaluate.judge
    if settings.url:
        pair = pair_of(candidates[0].texts[0], candidates[-1].texts[0], settings)
        question, _ = questions_of(settings, pair)
        rows.append(("judge", shown_question(question)))
    return rows
