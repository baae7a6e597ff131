"""Try the reward sources in a dry run, so that a wrong signature or column fails before any model is loaded."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from statistics import fmean
from typing import NamedTuple

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.tokenize import encode_pieces, make_encoder
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.options.schema import JudgeConfig, RewardSourceConfig
from rlhf_cli.reward.code.source import CodeSource
from rlhf_cli.reward.columns import column_of
from rlhf_cli.reward.judge import cost
from rlhf_cli.reward.judge.source import JudgeSource
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.reward.source import ResponseFormat, RewardSource, ScoredText, group_indices, scored_response
from rlhf_cli.reward.where import applies, prompt_text

PLACEHOLDER = "The answer is 1."  # stands in for a response, since a dry run generates nothing
SAMPLE_ROWS = 128
CHARS_PER_TOKEN = 4  # the judge's tokenizer is not known
REPLY_TOKENS = 100  # of a short reason and a verdict, without a reasoning block


class Workload(NamedTuple):
    """What the whole run will score. Group size and maximum response length are None for responses from a file.

    Attributes:
        fractions: Of the rows that each source applies to, by its name; 1 if it is missing.
        held_out: The further responses of a training run's evaluations, which are scored singly.
    """

    responses: int
    group_size: int | None = None
    response_tokens: int | None = None
    fractions: Mapping[str, float] = {}
    held_out: Workload | None = None

    def num_scored(self, source: str) -> int:
        return round(self.responses * self.fractions.get(source, 1.0))


def try_on_prompt(
    rewards: Rewards,
    prompts: Sequence[Prompt],
    format: ResponseFormat,
    workload: Workload,
    episode: Sample | None = None,
) -> list[tuple[str, str]]:
    """`try_sources` on real prompts with a placeholder response. `episode` is that response if there are tools."""
    samples = placeholder_samples(rewards.config.sources, prompts, format, episode)
    return try_sources(rewards, [scored_response(sample, format) for sample in samples], workload)


def placeholder_samples(
    sources: Sequence[RewardSourceConfig], prompts: Sequence[Prompt], format: ResponseFormat, episode: Sample | None
) -> list[Sample]:
    """The first prompt, and the first ones of each source, with a placeholder response or `episode`."""
    picked = {0}
    for settings in sources:
        own = (index for index, prompt in enumerate(prompts) if applies(settings, prompt_text(prompt)))
        picked.update(islice(own, SAMPLE_ROWS))
    chosen = [prompts[index] for index in sorted(picked)]
    if episode is not None:
        return [replace(episode, prompt=prompt, group=prompt.row_number) for prompt in chosen]
    text = format.lead + PLACEHOLDER
    (ids,) = encode_pieces(make_encoder(format.tokenizer), [text], first=False)
    return [Sample.from_response(prompt, Response(ids, text, len(ids), "length")) for prompt in chosen]


def first_texts(sources: Sequence[RewardSourceConfig], batches: Iterable[list[ScoredText]]) -> list[ScoredText]:
    """Join the first batch that has a text for each source."""
    texts = []
    for batch in batches:
        left = [source for source in sources if not any(applies(source, text) for text in batch)]
        if len(left) < len(sources):
            texts += batch
        if not left:
            break
        sources = left
    return texts


def try_sources(rewards: Rewards, texts: Sequence[ScoredText], workload: Workload) -> list[tuple[str, str]]:
    """Call each source but the models once, and estimate a judge's requests. Returns rows for the dry run's table.

    Args:
        texts: The first texts of each source.
    """
    rows = []
    for settings, source in zip(rewards.config.sources, rewards.sources, strict=True):
        own = [text for text in texts if applies(settings, text)]
        if not own:
            continue
        if isinstance(source, JudgeSource):
            rows.append((f"requests to {source.name}", describe_judge(source, own, workload)))
        if settings.is_model or not (settings.kind.is_local or settings.dry_run_request):
            continue
        if isinstance(source, CodeSource):
            source.check_sandbox()
        call = _trial_call(source, own, workload.group_size)
        text = call[0]
        score = source.score(call, lambda count: None)[0]
        what = text.source + ("" if text.response_ids is None else " with a placeholder response")
        rows.append((f"trial of {source.name}", f"{'None' if math.isnan(score) else f'{score:g}'} for {what}"))
    return rows


def _trial_call(source: RewardSource, texts: Sequence[ScoredText], group_size: int | None) -> list[ScoredText]:
    """The first text that has the source's columns, with the rest of its group if the source may compare them."""
    first = next((i for i, text in enumerate(texts) if _has_columns(source, text)), 0)
    group = [texts[first]] * group_size if group_size else [texts[first + i] for i in group_indices(texts[first:])[0]]
    calls = source.calls(group) if hasattr(source, "calls") else None
    return group[calls[0]] if calls else group[:1]


def _has_columns(source: RewardSource, text: ScoredText) -> bool:
    needs = getattr(source, "needs", ())
    return all(any(column_of(text, name) is not None for name in names) for names in needs)


def describe_judge(source: JudgeSource, texts: Sequence[ScoredText], workload: Workload) -> str:
    """The requests, tokens and cost of a run, with the prompt lengths of the first texts."""
    size = workload.group_size or max(map(len, group_indices(texts)))
    requests = math.ceil(workload.num_scored(source.name) / size) * source.requests_per_group(size)
    num_held_out = workload.held_out.num_scored(source.name) if workload.held_out else 0

    def tokens(compares: bool) -> float:
        lengths = [len(source.question(texts, i, i if compares else None).text) for i in range(len(texts))]
        return fmean(lengths) / CHARS_PER_TOKEN + (workload.response_tokens or 0) * (2 if compares else 1)

    input_tokens = requests * tokens(source.config.mode == "rank" and size > 1)
    if num_held_out:
        input_tokens += num_held_out * tokens(compares=False)
        requests += num_held_out
    has_images = source.config.images == "read" and any(text.images for text in texts)
    text = describe_requests(source.config, requests, input_tokens / max(1, requests), has_images)
    return f"{text}; {num_held_out:,} of them are for the scheduled evaluations" if num_held_out else text


def describe_requests(
    config: RewardSourceConfig | JudgeConfig, requests: int, tokens_per_request: float, has_images: bool = False
) -> str:
    input_tokens = requests * tokens_per_request
    output_tokens = requests * (config.max_tokens or REPLY_TOKENS)
    text = f"up to {requests:,}, with about {input_tokens:,.0f} input and {output_tokens:,} output tokens"
    if config.price is not None:
        text += f", costing about {cost(config.price, input_tokens, output_tokens):,.2f}"
    return f"{text}, plus the images" if has_images else text
