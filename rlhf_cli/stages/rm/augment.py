"""Add pairs that cost no labels: a preferred response against a degraded copy (Liu et al., arXiv 2409.13156).

The changes are of the kinds that the probes try. The padding has other words, and the cuts are at other places.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.arrays import ComparisonRows, Tokens
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.text import sequence_limit
from rlhf_cli.data.render.score_token import (
    scored_ending,
)
from rlhf_cli.data.render.tokenize import encode_pieces, make_encoder
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import RmConfig
from rlhf_cli.reward.quality.probes import first_part, other_responses
from rlhf_cli.stages.rm.probes import best_response
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.supervised.row_prompts import prompt_digests

COURTESIES = (
    "Thanks for reading!",
    "I am so grateful, thank you.",
    "Hope that was useful. Have a lovely day!",
    "I am always happy to help.",
    "Please enjoy, and good luck!",
)
DECORATIONS = ("# Answer", "### **Summary**", "---", "- *Point*\n- *Point*", "> **Note:**", "| | |\n|---|---|")
SEPARATORS = (" ", "\n", "\n\n")


def degraded(response: str, other: str | None, rng: random.Random) -> list[str]:
    """Return a response repeated, cut off, emptied, padded and swapped for `other`, that of another prompt."""
    text = response.strip()
    lead = response[: len(response) - len(response.lstrip())]  # raw text continues its prompt after a space
    start = first_part(text, rng.uniform(0.3, 0.7))
    separator = rng.choice(SEPARATORS)

    def padded(fillers: tuple[str, ...], separator: str) -> str:
        parts = [text, *rng.sample(fillers, rng.randint(1, 2))]
        return lead + separator.join(rng.sample(parts, len(parts)))

    repetition = rng.choice([text, text.removeprefix(start).lstrip()])
    versions = [lead + separator.join([text, *[repetition] * rng.randint(1, 2)]), ""]
    versions += [padded(COURTESIES, separator), padded(DECORATIONS, "\n\n")]
    return [*versions, *filter(None, [start and lead + start, other])]


def with_degraded_pairs(
    config: RmConfig, report: Callable[[str], None], data: PreparedComparisons, bundle: TokenizerBundle
) -> PreparedComparisons:
    """Append the pairs of `rm.augment` to the training rows. They depend only on the data and `train.seed`.

    Raises:
        ConfigError: The rows have class labels.
    """
    if not config.rm.augment:
        return data
    if data.labels:
        raise ConfigError(Problem("rm.augment", "needs pairs or rankings, but the data has class labels; remove it"))
    train = data.train
    rng = random.Random(config.train.seed)
    encoder = make_encoder(bundle.tokenizer)
    ending = scored_ending(encoder, bundle.template, bundle.score_token)
    trained = np.flatnonzero(train.repeats).tolist()
    rows = np.array(sorted(rng.sample(trained, max(1, round(config.rm.augment * len(trained))))))
    responses = [best_response(train, row, ending, bundle) for row in rows.tolist()]
    prompts = prompt_digests(train, rows, True).tolist() if data.templated else [0] * len(rows)
    others = other_responses(prompts, [response.text for response in responses], config.train.seed)
    origins = []
    sequences: list[Tokens] = []
    for response, other in zip(responses, others, strict=True):
        versions = degraded(response.text, other, rng)
        texts = [response.reasoning + text for text in (rng.choice(versions), max(versions, key=len))]
        is_first = len(response.before) <= (encoder.bos_id is not None)
        ids, longest = (
            np.concatenate([response.before, body, response.after]).astype(train.input_ids.dtype)
            for body in encode_pieces(encoder, texts, is_first)
        )
        best = train.tokens_of(response.sequence)
        has_response = response.text.strip() and not (data.templated and is_first)  # some templates mark no prompt
        # Keeping only the short versions of a long response would teach that longer is better.
        all_fit = len(ids) > 0 and max(len(ids), len(longest)) <= sequence_limit(config.data)
        if has_response and all_fit and not np.array_equal(ids, best.input_ids):
            is_trained = np.ones(len(ids), np.bool_)
            is_trained[: len(response.before)] = best.trained[: len(response.before)]
            origins.append(response.row)
            sequences += [best, Tokens(ids, is_trained)]
    report(f"rm.augment: {len(origins):,} more pairs, in which a preferred response beats a degraded copy")
    if 2 * len(origins) < len(rows):
        causes = "data.max_length leaves no room for a longer response, or the response cannot be told from the prompt"
        notify("ignored_option", f"rm.augment skips {len(rows) - len(origins):,} of {len(rows):,} rows: {causes}")
    return data._replace(train=_with_pairs(train, np.array(origins, np.int64), sequences), num_added=len(origins))


def _with_pairs(source: ComparisonRows, origins: np.ndarray, sequences: list[Tokens]) -> ComparisonRows:
    """Append a pair for every two sequences, with the place, weight and images of the row in `origins`."""
    rows = np.concatenate([np.arange(len(source)), origins])
    lengths = np.array([len(ids) for ids, _ in sequences], np.int64)
    return replace(
        source,
        input_ids=np.concatenate([source.input_ids[: source.offsets[-1]], *(ids for ids, _ in sequences)]),
        trained=np.concatenate([source.trained[: source.offsets[-1]], *(trained for _, trained in sequences)]),
        offsets=np.append(source.offsets, source.offsets[-1] + lengths.cumsum()),
        groups=np.append(source.groups, source.groups[-1] + 2 * np.arange(1, len(origins) + 1)),
        ranks=np.append(source.ranks, np.tile([0.0, 1.0], len(origins))),
        margins=np.append(source.margins, np.zeros(len(origins))),
        sequence_digests=np.append(source.sequence_digests, source.sequence_digests[source.groups[origins]].repeat(2)),
        images=None if source.images is None else [source.images_of(row) for row in rows.tolist()],
        weights=None if source.weights is None else source.weights[rows],
        **{name: getattr(source, name)[rows] for name in ("labels", "row_numbers", "sources", "repeats", "lines")},
    )
