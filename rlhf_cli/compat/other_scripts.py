"""Find the rewards that releases before 0.10.0 misread, because the data is not in English."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from rlhf_cli.common.words import is_unspaced
from rlhf_cli.options.schema import RewardSourceConfig, RuleConfig
from rlhf_cli.reward.columns import find_reference
from rlhf_cli.reward.math.cjk.words import has_cjk
from rlhf_cli.reward.rouge import rouge_words
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.reward.where import applies

# An RL run loses its best evaluation, which a few foreign names in English data do not justify.
MIN_FRACTION_IN_RL = 0.02


def misread_rewards(
    sources: Sequence[RewardSourceConfig],
    texts: Callable[[], Iterable[ScoredText]],
    run_dir: Path | None = None,
    rules: Sequence[RuleConfig] = (),
    min_fraction: float = 0,
) -> list[str]:
    """Return the names of the corrections that concern more than `min_fraction` of the texts.

    Args:
        run_dir: Holds the verdicts of a judge.
    """
    checks: list[tuple[str, Callable[[ScoredText], bool]]] = []
    for source in sources:
        if source.type == "math":
            checks.append(("math_scripts", partial(_is_misread, source, has_cjk)))
        elif source.type == "rouge":
            checks.append(("rouge_scripts", partial(_is_misread, source, _has_other_words)))
    if any(rule.ngram is not None for rule in rules):
        checks.append(("ngram_scripts", lambda text: is_unspaced(text.plain_prompt)))
    found = set()
    for name, check in checks:
        is_misread = list(map(check, texts()))
        if sum(is_misread) > min_fraction * len(is_misread):
            found.add(name)
    return sorted(found)


def _is_misread(source: RewardSourceConfig, was_misread: Callable[[str], bool], text: ScoredText) -> bool:
    """An RL run's texts have no response, so the prompt tells its language. ROUGE's reference does that better."""
    _, reference = find_reference(text, source.reference) or ("", "")
    prompt = "" if source.type == "rouge" else text.plain_prompt
    strings = (prompt, str(reference), str(text.columns.get(source.reference, "")), text.final_answer)
    return any(not string.isascii() and was_misread(string) for string in strings) and applies(source, text)


def _has_other_words(text: str) -> bool:
    return rouge_words(text) != re.findall("[a-z0-9]+", text.lower())
