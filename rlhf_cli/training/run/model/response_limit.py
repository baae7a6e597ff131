"""What the rules for the length of responses know about a policy; see options/automatic/lengths.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.reasoning import ANY_MARK
from rlhf_cli.data.render.renderer import THINK, renderer_for
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.automatic.facts import TEMPLATE, TRIALS
from rlhf_cli.options.automatic.lengths import RESPONSE, SHORT_LIMIT, Trials
from rlhf_cli.options.automatic.rule import Facts
from rlhf_cli.reward.source import ResponseFormat, scored_response
from rlhf_cli.training.run.session import Run


def can_reason(format: ResponseFormat, prompt: Prompt) -> bool:
    """Whether a chat model has marks for reasoning: in its template, its added tokens or the prompt.

    A prompt that ends with a closed block turns reasoning off.
    """
    template = format.template
    tokenizer = format.tokenizer
    text = tokenizer.decode(prompt.token_ids.tolist()).rstrip()
    block = renderer_for(template, tokenizer.special_tokens_map).reasoning_block
    if template.name == "none" or text.endswith(block.closing.strip()):
        return False
    return block != THINK or any(map(ANY_MARK.search, [template.jinja, text, *tokenizer.get_added_vocab()]))


def trial_facts(
    run: Run[Any], format: ResponseFormat, num_responses: int, generate: Callable[[int], list[Sample]]
) -> Facts:
    """Return the facts of `Phase.POLICY`, which all ranks read together. See `Trials` for the last arguments."""

    def announced(limit: int) -> list[Sample]:
        run.announce("measuring the length of responses")
        samples = generate(limit)
        num_ended = sum(sample.is_finished for sample in samples)
        run.detail(f"initial policy: {num_ended} of {len(samples)} responses end within {limit} tokens")
        return samples

    def has_reasoning(sample: Sample) -> bool:
        text = scored_response(sample, format)
        return text.without_reasoning().messages != text.messages

    return {TEMPLATE: lambda: format.template.name, TRIALS: lambda: Trials(announced, num_responses, has_reasoning)}


def note_short_limit(upper: int, limit: int) -> None:
    if upper > limit == SHORT_LIMIT:
        notify(
            "short_responses",
            f"the initial policy seldom ends a response, as is usual for a base model, so {RESPONSE} is {SHORT_LIMIT}."
            " Set it if responses need more",
        )
