"""Find the reward sources that get other text or tokens than in an earlier release."""

from __future__ import annotations

from collections.abc import Iterable

from rlhf_cli.compat.score_tokens import earlier_token
from rlhf_cli.data.render.control_tokens import response_escaper
from rlhf_cli.data.render.score_token import OWN_TOKEN
from rlhf_cli.data.rows import DOCUMENTS
from rlhf_cli.models.architecture import is_causal
from rlhf_cli.models.heads.pooled_head import is_pooled
from rlhf_cli.models.tokenizer import tokenizer_digest
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.model.info import RewardModelInfo, expected_marks, pools_itself, score_token_of
from rlhf_cli.reward.model.inputs import as_conversation
from rlhf_cli.reward.source import ResponseFormat, ScoredText
from rlhf_cli.store.artifacts import find


def reads_other_tokens(
    config: RewardSourceConfig, info: RewardModelInfo, texts: Iterable[ScoredText], format: ResponseFormat | None
) -> bool:
    """Whether a reward model may score one of these texts differently than in release 0.7.0.

    Args:
        format: That of the policy, if it generates the responses in a single turn.
    """
    token = score_token_of(config, info)
    template = info.template
    escaper = response_escaper(info.tokenizer, template)
    is_decoder = is_causal(info.architecture)
    policy = format if format and is_decoder and _could_read_sampled_tokens(config, info, format) else None
    skipped_eos = earlier_token(token, info.tokenizer).pad_id == info.tokenizer.eos_token_id
    loses_eos = is_decoder and token.reads_as_text(template, is_conversation=False) and not skipped_eos

    def is_corrected(text: ScoredText) -> bool:
        if isinstance(text.prompt, str):
            return policy is not None or loses_eos
        if escaper.row(text.conversation) != text.conversation:
            return True
        if config.sees == "response":
            return loses_eos
        has_marks = template.keeps_transcripts and any(message.written for message in text.prompt)
        has_documents = DOCUMENTS in template.jinja and bool(text.columns.get(DOCUMENTS))
        was_sampled = policy is not None and policy.template.jinja == template.jinja
        return has_marks or has_documents or was_sampled or (is_decoder and token.rule == "text")

    return any(map(is_corrected, texts))


def _could_read_sampled_tokens(config: RewardSourceConfig, info: RewardModelInfo, format: ResponseFormat) -> bool:
    if config.sees == "response" or is_pooled(info.architecture):
        return False
    is_own = earlier_token(score_token_of(config, info), info.tokenizer) == OWN_TOKEN
    return is_own and tokenizer_digest(info.tokenizer, with_pad=False) == format.tokenizer_digest


def has_other_frame(format: ResponseFormat, texts: Iterable[ScoredText]) -> bool:
    """Whether responses had the template's text before the end mark, or lost their first space after a prefill."""
    prompts = (text.prompt for text in texts if not isinstance(text.prompt, str))
    return bool(format.trail or format.lead) and any(format.trail or prompt[-1].is_prefill for prompt in prompts)


def reads_other_format(config: RewardSourceConfig, info: RewardModelInfo, texts: Iterable[ScoredText]) -> bool:
    """Whether one of these texts has lost or gained a chat template since release 0.8.0."""
    if marks := expected_marks(config, info):
        return any(as_conversation(text, marks) is not text for text in texts)
    follows_record = config.template == "auto" and config.sees == "dialogue"
    is_corrected = follows_record and info.found.template != find(info.found.named).template
    return is_corrected and any(not isinstance(text.prompt, str) for text in texts)


def had_pairs(config: RewardSourceConfig, info: RewardModelInfo, texts: Iterable[ScoredText]) -> bool:
    """Whether release 0.9.0 gave a classifier the prompt and the response of one of these texts as a pair."""
    if config.type != "classifier" or config.sees == "response" or info.template.name != "none":
        return False
    return pools_itself(info.found, info.architecture) and any(not isinstance(text.prompt, str) for text in texts)
