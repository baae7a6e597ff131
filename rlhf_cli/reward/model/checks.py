"""Check that each reward model can read its inputs, before any weights are loaded."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from rlhf_cli.data.prepare.conversations import conversation_shape
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.options.automatic.lengths import RESPONSE, readable_response
from rlhf_cli.options.schema import RewardConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.model.reader import ModelReader, reader_without_weights
from rlhf_cli.reward.model.truncation import PLACEHOLDER
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.reward.where import applies


def check_model_inputs(config: RewardConfig, texts: Callable[[], Iterable[ScoredText]]) -> None:
    """Raise DataError if a model's template rejects one of the texts, or if a response exceeds its context length."""
    for reader in _readers(config):
        shapes = set()
        for text in texts():
            if not applies(reader.config, text):
                continue
            prompt = () if isinstance(text.prompt, str) else text.prompt
            shape = conversation_shape((*prompt, *text.messages), text.columns)
            # A token has at least one byte, and the template takes far less than half of the context.
            is_long = 2 * len(text.transcript.encode(errors="replace")) > reader.max_length
            if shape in shapes and not (is_long and reader.config.max_length is None):
                continue
            shapes.add(shape)
            if reader.inputs([text if text.transcript else replace(text, response=PLACEHOLDER)]).refused:
                problem = f"{text.source}: the response is too long for {_described(reader)}"
                raise DataError(f"{problem}; remove the row, or {_truncation_advice(reader)}")


def check_response_limit(
    config: RewardConfig, longest_prompt: int, max_new_tokens: int, selecting: str | None = None
) -> None:
    """Raise ModelError if a generated response may be too long for a model that has to read all of it.

    Args:
        selecting: The source that chooses the policy. Any other one of weight 0 may leave long responses unscored.
    """
    for reader in _readers(config):
        if not reader.config.weight and reader.name != selecting:
            continue
        prompt = 0 if reader.config.sees == "response" else longest_prompt
        limit = max(reader.max_length - prompt, readable_response(reader.max_length))
        if reader.config.reads_whole_response and max_new_tokens > limit:
            raise ModelError(
                f"{RESPONSE}: {max_new_tokens:,} is too long for {_described(reader)}; lower it to {limit}, or"
                f" {_truncation_advice(reader)}"
            )


def _readers(config: RewardConfig) -> Iterator[ModelReader]:
    for number, (name, source) in enumerate(zip(source_names(config.sources), config.sources, strict=True)):
        if not source.is_model:
            continue
        try:
            reader = reader_without_weights(source, name, number)
        except ModelError:  # a memory plan needs no tokenizer, and loading the model raises its own errors
            continue
        yield reader


def _described(reader: ModelReader) -> str:
    return f"the reward model {reader.name!r}, which reads {reader.max_length:,} tokens"


def _truncation_advice(reader: ModelReader) -> str:
    return f"set {reader.info.key}.max_length={reader.max_length} to score long responses without their middle"
