"""Apply the rules that measure a few responses of the initial policy; see options/automatic/lengths.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.automatic.facts import TEMPLATE, TRIALS
from rlhf_cli.options.automatic.lengths import RESPONSE, SHORT_LIMIT, Trials
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.training.run.session import Run


def measure_limit(run: Run[Any], template: str, num_responses: int, generate: Callable[[int], list[Sample]]) -> None:
    """Resolve `Phase.POLICY`. All ranks call it.

    Args:
        template: The name of the policy's chat template.
        num_responses, generate: See `Trials`.
    """

    def announced(limit: int) -> list[Sample]:
        run.announce("measuring the length of responses")
        samples = generate(limit)
        num_ended = sum(sample.is_finished for sample in samples)
        run.detail(f"initial policy: {num_ended} of {len(samples)} responses end within {limit} tokens")
        return samples

    upper = run.config.generation.max_new_tokens
    config = run.resolve(Phase.POLICY, {TEMPLATE: lambda: template, TRIALS: lambda: Trials(announced, num_responses)})
    if upper > config.generation.max_new_tokens == SHORT_LIMIT:
        notify(
            "short_responses",
            f"the initial policy seldom ends a response, as is usual for a base model, so {RESPONSE} is {SHORT_LIMIT}."
            " Set it if responses need more, as those of a reasoning model may",
        )
