"""The values that reward functions of other tools receive, built from scored texts."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rlhf_cli.data.parse.fields import find_column
from rlhf_cli.data.prepare.prompts import Reply
from rlhf_cli.data.reasoning import opening_in_tokens
from rlhf_cli.data.render.clock import at_time, template_time
from rlhf_cli.data.rows import original_row
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.columns import VERL_REFERENCE, as_text, column_of, find_reference
from rlhf_cli.reward.source import ResponseFormat, ScoredText
from rlhf_cli.store.artifacts import at_key, find

GSM8K_ANSWER = re.compile(r"\n#### (-?[\d,.]+)\s*\Z")


def source_tokenizer(config: RewardSourceConfig, key: str) -> Any:
    """Load the source's tokenizer for responses from a file; None if it names none."""
    if config.tokenizer is None:
        return None
    with at_key(f"{key}.tokenizer"):
        return tokenizer_of(find(config.tokenizer, "policy", "reward"), None, False)


def is_conversational(text: ScoredText) -> bool:
    """Whether the data has this prompt as a list of messages, rather than as a string. One with images always is."""
    if isinstance(text.prompt, str):
        return False
    if text.images:
        return True
    row = original_row(text.columns)
    if not row:
        return [message.role for message in text.prompt] != ["user"]
    if find_column(row, "messages"):
        return True
    return not isinstance(row.get(find_column(row, "prompt") or find_column(row, "text") or ""), str)


def prompt_string(text: ScoredText) -> str:
    """The prompt column if it is a string, else the conversation without a chat template."""
    prompt = original_row(text.columns).get("prompt")
    return prompt if isinstance(prompt, str) else text.plain_prompt


def prompt_messages(text: ScoredText) -> list[dict[str, Any]]:
    if isinstance(text.prompt, str):
        return [{"role": "user", "content": text.prompt}]
    return [message.as_dict() for message in text.prompt]


def completion_messages(text: ScoredText) -> list[dict[str, Any]]:
    """The response as messages, with the tool calls and results of an episode."""
    if text.uses_tools:
        return [message.as_dict() for message in text.messages]
    return [{"role": "assistant", "content": text.response}]


def completion_ids(text: ScoredText, tokenizer: Any) -> list[int] | None:
    """The policy's tokens. For a response from a file: its column `completion_ids`, or else its tokenization."""
    if text.response_ids is not None:
        return list(text.response_ids.tolist())
    if text.columns.get("completion_ids") is not None:
        return list(text.columns["completion_ids"])
    return None if tokenizer is None else list(tokenizer.encode(text.response, add_special_tokens=False))


def rendered_prompt_and_query(text: ScoredText, tokenizer: Any) -> tuple[str, str]:
    """The prompt, and prompt plus response, in the chat template and with special tokens, as OpenRLHF passes them.

    A response from a file has a chat template only if `tokenizer` has one. A stop string is cut as it is for every
    source, unless it is a control token.
    """
    if text.format is not None and text.prompt_ids is not None and text.response_ids is not None:
        prompt_ids = text.prompt_ids.tolist()
        decode = text.format.tokenizer.decode
        prompt = decode(prompt_ids)
        if text.stopped_text is None or _is_control_token(text.format, int(text.response_ids[-1])):
            return prompt, decode(prompt_ids + text.response_ids.tolist())
        return prompt, prompt + text.stopped_text
    prompt = prompt_string(text)
    if getattr(tokenizer, "chat_template", None) and not isinstance(text.prompt, str):
        jinja = at_time(tokenizer.get_chat_template(), template_time())
        prompt = tokenizer.apply_chat_template(
            prompt_messages(text), chat_template=jinja, tokenize=False, add_generation_prompt=True
        )
    return prompt, prompt + text.transcript.removeprefix(opening_in_tokens(prompt))  # the template has it again


def _is_control_token(format: ResponseFormat, token_id: int) -> bool:
    token = format.tokenizer.added_tokens_decoder.get(token_id)
    return token is not None and bool(token.special or token.content in format.template.stop)


def ground_truth(text: ScoredText, own_columns: tuple[str, ...], configured: str) -> Any:
    """The reference answer for verl and OpenRLHF, or None.

    A column in the tool's own layout is passed unchanged. Any other is converted as their data preparation does: a
    number becomes a string, and a GSM8K solution its final answer.

    Args:
        own_columns: Where the tool keeps the reference.
        configured: The source's option `reference`.
    """
    name, value = find_reference(text, configured) or ("", None)
    if configured == "reference":
        for column in own_columns:
            if (own := column_of(text, column)) is not None:
                return own
    if name in own_columns:
        return value
    if isinstance(value, str) and (answer := GSM8K_ANSWER.search(value)):
        return answer[1].replace(",", "")
    return str(value) if isinstance(value, Reply) else as_text(value)


def verl_arguments(
    text: ScoredText, config: RewardSourceConfig, tokenizer: Any
) -> tuple[Any, str, Any, dict[str, Any]]:
    """data_source, solution_str, ground_truth and extra_info."""
    extra_info = column_of(text, "extra_info")
    return (
        column_of(text, "data_source"),
        rendered_prompt_and_query(text, tokenizer)[1] if config.include_prompt else text.transcript,
        ground_truth(text, (VERL_REFERENCE,), config.reference),
        dict(extra_info) if isinstance(extra_info, Mapping) else extra_info or {},
    )
