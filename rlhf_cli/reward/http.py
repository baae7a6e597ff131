"""Rewards from a scoring server."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.data.render.templates import Template, resolve_template
from rlhf_cli.data.render.tokenize import rendered_text
from rlhf_cli.data.shown_images import data_uri
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.client import JsonServer, Refused
from rlhf_cli.reward.columns import columns_of
from rlhf_cli.reward.environment import episode_arguments
from rlhf_cli.reward.function.arguments import prompt_messages, rendered_prompt_and_query, source_tokenizer
from rlhf_cli.reward.shaping import REFUSED
from rlhf_cli.reward.source import (
    Progress,
    RunContext,
    ScoredText,
    Stats,
    check_rewards,
    describe_text,
    group_indices,
    pack_groups,
)


class HttpSource(JsonServer):
    """POST {"prompts", "responses", "messages", "query", "columns"} in batches; the server returns {"rewards": [...]}.

    "query" is the only entry that OpenRLHF's server reads (openrlhf/cli/serve_rm.py).
    For data with images the request also has "images": a list of data URIs for each response.
    """

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        super().__init__(config, f"reward source {name!r}", key)
        self.name = name
        self.batch_size = context.batch_size
        self.context = context
        self.stats = Stats()
        self.sends_images = config.images == "read"
        self.tokenizer = source_tokenizer(config, key)

    def calls(self, texts: Sequence[ScoredText]) -> list[slice]:
        """The requests for these texts. Only a group that exceeds the batch size is split."""
        return pack_groups(map(len, group_indices(texts)), self.batch_size, is_strict=True)

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        """Raises RunFailed, with the URL and the start of the body, if a response is not usable."""
        rewards: list[float] = []
        for call in self.calls(texts):
            batch = texts[call]
            try:
                rewards += self._request(batch, progress)
            except Refused:
                rewards += self._without_refused(batch, progress)
            progress(len(batch))
        return rewards

    def _without_refused(self, batch: Sequence[ScoredText], progress: Progress) -> list[float]:
        """Find the responses that the server refuses, and score the others together.

        Raises:
            Refused: It also refuses a neutral response to such a row, or the others, so no response is the cause.
        """
        refusals = {}
        for index, text in enumerate(batch):
            try:
                self._request([text], progress)
            except Refused as refusal:
                self._request([text.with_neutral_response()], progress)
                refusals[index] = refusal
        others = [text for index, text in enumerate(batch) if index not in refusals]
        values = iter(self._request(others, progress) if others else ())
        for index, cause in refusals.items():
            problem = f"{describe_text(batch[index], index)} gets the worst reward, because {cause}"
            notify("unscored", problem, subject="blocked responses")
        self.stats.count(blocked=len(refusals))
        return [REFUSED if index in refusals else next(values) for index in range(len(batch))]

    def _request(self, batch: Sequence[ScoredText], progress: Progress) -> list[float]:
        conversations = episode_arguments(batch).get("messages")
        request: dict[str, Any] = {
            "prompts": [text.plain_prompt for text in batch],
            "responses": [text.response for text in batch],
            "messages": [self._messages(text) for text in batch],
            "query": [self._query(text) for text in batch],
            "columns": columns_of(batch) | ({"messages": conversations} if conversations else {}),
        }
        if self.sends_images and (self.context.has_images or any(text.images for text in batch)):
            request["images"] = [[data_uri(image) for image in text.images] for text in batch]
        body, shown = self.ask(request, progress)
        values = body.get("rewards") if isinstance(body, dict) else None
        if not isinstance(values, list):
            raise RunFailed(f'{self.who} must return {{"rewards": [...]}}, got {shown}')
        try:
            return check_rewards(values, batch, self.who)
        except RunFailed as error:
            raise RunFailed(f"{error}. The body: {shown}") from error

    def _messages(self, text: ScoredText) -> list[dict[str, Any]]:
        """The conversation with its response. Plain text is the user's message."""
        text = text if self.sends_images else text.without_images()
        prompt = prompt_messages(text) if text.prompt else []
        return [*prompt, *(message.as_dict() for message in text.messages)]

    def _query(self, text: ScoredText) -> str:
        """The rendered conversation. A response from a file gets its end token, at which a server reads the score."""
        is_from_file = text.format is None or text.response_ids is None
        if is_from_file and getattr(self.tokenizer, "chat_template", None) and not isinstance(text.prompt, str):
            conversation = text.without_images().conversation
            return rendered_text(conversation, self._template, self.tokenizer.special_tokens_map).rstrip("\n")
        return rendered_prompt_and_query(text, None)[1]

    @cached_property
    def _template(self) -> Template:
        return resolve_template("tokenizer", None, self.tokenizer)
