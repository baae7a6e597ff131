"""The ratings and win rates of each policy.

Raters judge texts, not policies: a judgement counts for every response to its prompt that has the judged text.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import permutations
from statistics import fmean

import numpy as np

from rlhf_cli.ops.ranking import pairwise_accuracy, win_rate
from rlhf_cli.stages.annotate.items import Pair, policy_pairs
from rlhf_cli.stages.annotate.study import Judged, Line, ShownResponse, Study

PEOPLE = "people"
REWARD = "reward"
TIE = 0.5

Shares = dict[str, float]  # the fraction of wins on each prompt, by `Item.key`
Outcome = Callable[[str, ShownResponse, ShownResponse], float | None]  # of a pair for its first response, if known


def rated_policies(study: Study, judged: Iterable[Judged]) -> dict[str, Line]:
    """Return the mean and standard deviation of each scale and of the reward, over each policy's rated responses."""
    ratings: defaultdict[tuple[str, str], list[list[int]]] = defaultdict(list)
    for entry in judged:
        (response,) = entry.item.responses
        ratings[entry.item.key, response.text].append([entry.answer["ratings"][name] for name in study.scales])
    found = {}
    for policy, responses in _by_policy(study).items():
        if rated := [(key, response) for key, response in responses if (key, response.text) in ratings]:
            points = np.array([np.mean(ratings[key, response.text], 0) for key, response in rated])  # (N, scales)
            scales = {name: spread(points[:, i]) for i, name in enumerate(study.scales)}
            reward = spread(response.score for _, response in rated)
            found[policy] = {"responses": len(rated), "scales": scales, REWARD: reward}
    return found


def preferred_policies(study: Study, judged: Iterable[Judged]) -> dict[str, Line]:
    """Return each policy's win rates by raters and by the reward, and the mean and standard deviation of its reward.

    `wins_against` has the rates against each other policy, and `wins` those against all of them.
    """
    shares = _shares_against(study, judged)
    found = {}
    for policy, responses in _by_policy(study).items():
        against = shares.get(policy, {})
        found[policy] = {
            "responses": len(responses),
            "wins": _win_rates(list(against.values())),
            "wins_against": {other: _win_rates([by_judge]) for other, by_judge in against.items()},
            REWARD: spread(response.score for _, response in responses),
        }
    return found


def spread(values: Iterable[float | None]) -> tuple[float, float] | None:
    """(mean, standard deviation), or None where a value is missing."""
    numbers = list(values)
    return None if None in numbers else (float(np.mean(numbers)), float(np.std(numbers)))  # type: ignore[arg-type]


def _by_policy(study: Study) -> dict[str, list[tuple[str, ShownResponse]]]:
    """Return each policy's responses, with the keys of their prompts."""
    found = defaultdict(list)
    for group in study.groups:
        key = group.key
        for response in group.responses:
            found[response.policy].append((key, response))
    return found


def _shares_against(study: Study, judged: Iterable[Judged]) -> dict[str, dict[str, dict[str, Shares]]]:
    """Return the fractions of wins by policy, opponent and judge."""
    outcomes: defaultdict[tuple[str, str, str], list[float]] = defaultdict(list)
    for entry in judged:
        key = entry.item.key
        ranked = zip(entry.item.responses, entry.answer["ranks"], strict=True)
        for (ours, our_rank), (theirs, their_rank) in permutations(ranked, 2):
            outcomes[key, ours.text, theirs.text].append(pairwise_accuracy(their_rank - our_rank))

    def by_raters(key: str, ours: ShownResponse, theirs: ShownResponse) -> float | None:
        known = outcomes.get((key, ours.text, theirs.text))
        return fmean(known) if known else None

    def by_reward(key: str, ours: ShownResponse, theirs: ShownResponse) -> float | None:
        is_judged = (key, ours.text, theirs.text) in outcomes  # so that both rates are of the same pairs
        if not is_judged or ours.score is None or theirs.score is None:
            return None
        return float(pairwise_accuracy(ours.score - theirs.score))

    shares: defaultdict[str, dict[str, dict[str, Shares]]] = defaultdict(dict)
    for (policy, other), pairs in _pairs_by_policies(study).items():
        scored = [(key, pair) for key, pair in pairs if all(response.score is not None for response in pair)]
        shares[policy][other] = {PEOPLE: _shares(pairs, by_raters), REWARD: _shares(scored, by_reward)}
    return shares


def _pairs_by_policies(study: Study) -> dict[tuple[str, str], list[tuple[str, Pair]]]:
    """Return the pairs that count for each policy and opponent, with the keys of their prompts."""
    found = defaultdict(list)
    for group in study.groups:
        key = group.key
        for first, second in policy_pairs(group.responses, study.settings.mode):
            found[first.policy, second.policy].append((key, (first, second)))
            found[second.policy, first.policy].append((key, (second, first)))
    return found


def _shares(pairs: Iterable[tuple[str, Pair]], outcome: Outcome) -> Shares:
    """Return the fraction of wins on each prompt. Equal texts are a tie.

    A tie needs no judgement, so counting all ties beside only some of the other pairs would pull the rate to one half.
    The judged pairs of a prompt therefore stand for all of its different ones, and the prompts that have only ties
    count to the extent that the other prompts are judged.
    """
    by_prompt = defaultdict(list)
    for key, pair in pairs:
        by_prompt[key].append(pair)
    shares = {}
    tied = []
    for key, own in by_prompt.items():
        outcomes = [outcome(key, ours, theirs) for ours, theirs in own if ours.text != theirs.text]
        if not outcomes:
            tied.append(key)
        elif known := [value for value in outcomes if value is not None]:
            shares[key] = TIE + (fmean(known) - TIE) * len(outcomes) / len(own)
    num_to_judge = len(by_prompt) - len(tied)
    judged_fraction = len(shares) / num_to_judge if num_to_judge else 1.0
    return shares | dict.fromkeys(sorted(tied)[: round(judged_fraction * len(tied))], TIE)


def _win_rates(opponents: list[Mapping[str, Shares]]) -> dict[str, dict[str, float]]:
    """Return each judge's win rate with its interval. Responses to one prompt are dependent, and count as one."""
    rates = {}
    for judge in (PEOPLE, REWARD):
        by_prompt = defaultdict(list)
        for by_judge in opponents:
            for key, share in by_judge[judge].items():
                by_prompt[key].append(share)
        if by_prompt:
            rates[judge] = win_rate(np.array([fmean(shares) for shares in by_prompt.values()]))
    return rates
