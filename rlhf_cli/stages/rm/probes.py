"""Apply the probes of `rlhf score` to some tokenized responses of a reward model's own data.

Shapes: G rows, N probed responses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.data.arrays import ComparisonRows, response_start
from rlhf_cli.data.reasoning import split_reasoning
from rlhf_cli.data.render.score_token import (
    scored_ending,
)
from rlhf_cli.data.render.tokenize import encode_pieces, make_encoder
from rlhf_cli.reward.quality.probes import ProbeResult, changed_responses, describe_probes, probe_result
from rlhf_cli.training.run.data.inputs import TokenizerBundle

NUM_RESPONSES = 32  # each is scored seven times
ADVISED_FRACTION = 0.5  # for rm.augment


class Response(NamedTuple):
    """The last response of a sequence, between the tokens before and after it. `text` is its final answer."""

    row: int
    sequence: int
    before: np.ndarray
    reasoning: str
    text: str
    after: np.ndarray


def probe_model(
    score: Callable[[ComparisonRows], np.ndarray],
    source: ComparisonRows,
    prompts: np.ndarray,
    bundle: TokenizerBundle,
    max_length: int,
) -> dict[str, ProbeResult]:
    """Probe the best response to each of some prompts.

    Args:
        score: Returns the scores (S, 1) of rows.
        prompts: Shape (G,); equal for the rows of one prompt.
    """
    encoder = make_encoder(bundle.tokenizer)
    ending = scored_ending(encoder, bundle.template, bundle.score_token)
    rows = np.sort(np.unique(prompts, return_index=True)[1])
    rows = rows[np.linspace(0, len(rows) - 1, min(len(rows), NUM_RESPONSES)).astype(int)]
    responses = [best_response(source, row, ending, bundle) for row in rows.tolist()]
    texts = [response.text for response in responses]
    # Texts without a prompt cannot be swapped.
    owners = [response.row if len(response.before) > (encoder.bos_id is not None) else -1 for response in responses]
    versions = {"": list[str | None](texts), **changed_responses(owners, texts, seed=0)}
    sequences = {}
    too_long = {name: [False] * len(rows) for name in versions}
    for name, changed in versions.items():
        for number, (response, text) in enumerate(zip(responses, changed, strict=True)):
            if text is not None:
                (body,) = encode_pieces(encoder, [response.reasoning + text], first=owners[number] < 0)
                ids = np.concatenate([response.before, body, response.after])
                too_long[name][number] = len(ids) > max_length
                if 0 < len(ids) <= max_length:
                    sequences[name, number] = ids
    scored = _as_rows(source, [responses[number] for _, number in sequences], list(sequences.values()))
    found = dict(zip(sequences, score(scored)[:, 0].tolist(), strict=True)) if sequences else {}
    scores = {name: [found.get((name, number)) for number in range(len(rows))] for name in versions}
    original = scores.pop("")
    return {name: probe_result(original, scores[name], rows.tolist(), too_long[name]) for name in scores}


def with_probes(report: dict[str, Any], results: dict[str, ProbeResult], is_augmented: bool = False) -> dict[str, Any]:
    """Return an evaluation's report with a table of the probes, and with their results in its verdict."""
    if not results or "verdict" not in report["reward"]:  # a stored evaluation may have none
        return report
    rows, sentence = describe_probes(results)
    verdict = report["reward"]["verdict"]
    if "probes" in verdict:  # the run was resumed after its last step
        return report
    if is_augmented:
        sentence += " It was trained on changes of these kinds, and others may still raise it."
    elif any(result["fails"] for result in results.values()):
        sentence += f" A new run with rm.augment={ADVISED_FRACTION} trains against such changes."
    verdict = verdict | {"probes": results, "text": f"{verdict['text']} {sentence}"}
    tables = [*report.get("tables", ()), ("probes: the reward of a changed response", rows)]
    return report | {"reward": report["reward"] | {"verdict": verdict}, "tables": tables}


def best_response(source: ComparisonRows, row: int, ending: np.ndarray, bundle: TokenizerBundle) -> Response:
    """Decode the preferred response of a row. `ending`: the tokens that the template puts after a response."""
    members = source.sequences(row)
    sequence = members[source.ranks[members].argmin()]
    ids, trained = source.tokens_of(sequence)
    is_start = trained & ~np.append(False, trained[:-1])
    start = int(np.flatnonzero(is_start)[-1]) if is_start.any() else len(ids)
    end = len(ids)
    if np.array_equal(ids[start:][-len(ending) :], ending):
        end -= len(ending)
    elif ids[-1] == bundle.tokenizer.eos_token_id:  # plain text
        end -= 1
    end = max(start, end)
    text = bundle.tokenizer.decode(ids[start:end].tolist(), clean_up_tokenization_spaces=False)
    answer = split_reasoning(text).final_answer
    if not text.endswith(answer):  # reasoning follows it, and a blank answer is not probed
        answer = ""
    return Response(int(row), sequence, ids[:start], text.removesuffix(answer), answer, ids[end:])


def _as_rows(source: ComparisonRows, origins: list[Response], sequences: list[np.ndarray]) -> ComparisonRows:
    """Return a row for each sequence, with the prompt, the images and the place of its response in `origins`."""
    count = len(sequences)
    input_ids = np.concatenate([np.zeros(0, np.int32), *sequences])
    rows = np.array([origin.row for origin in origins], np.int64)
    starts = [response_start(source.tokens_of(origin.sequence).trained) for origin in origins]
    trained = [np.arange(len(ids)) >= start for ids, start in zip(sequences, starts, strict=True)]
    return ComparisonRows(
        input_ids=input_ids,
        offsets=np.cumsum([0, *map(len, sequences)]),
        groups=np.arange(count + 1),
        ranks=np.zeros(count),
        margins=np.zeros(count),
        labels=np.full(count, -1),
        sequence_digests=np.zeros(count, np.uint64),
        row_numbers=source.row_numbers[rows],
        sources=source.sources[rows],
        repeats=np.ones(count, np.int64),
        lines=source.lines[rows],
        paths=source.paths,
        trained=np.concatenate([np.zeros(0, np.bool_), *trained]),
        images=None if source.images is None else [source.images_of(row) for row in rows.tolist()],
    )
