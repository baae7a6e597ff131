"""Read the responses of `data.path`, and group them into the items that raters judge."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import combinations, pairwise, product, zip_longest
from typing import Any, NamedTuple

from rlhf_cli.data.images import ImageRef
from rlhf_cli.data.kept_images import with_paths
from rlhf_cli.data.parse.samples import unfinished_endings
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import Source, open_sources, paths_of
from rlhf_cli.data.rows import (
    Answer,
    DialogueRow,
    Message,
    ParsedRow,
    RankedRow,
    TextRow,
    answer_text,
    images_in,
    prompt_value,
    split_episode,
    template_columns,
    transcript_columns,
)
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import AnnotationConfig, SourceConfig
from rlhf_cli.reporting.analysis.result_file import has_foreign_scores
from rlhf_cli.reporting.tables import short_names
from rlhf_cli.stages.annotate.samples import rows_of
from rlhf_cli.stages.annotate.study import Item, ShownResponse, plan

Pair = tuple[ShownResponse, ShownResponse]


class Material(NamedTuple):
    """The items to judge, each prompt with all of its responses, and the manifest's entries of the sources."""

    items: list[Item]
    groups: list[Item]
    sources: list[dict[str, Any]]


def read_items(
    data: SourceConfig,
    settings: AnnotationConfig,
    report: Callable[[str], None],
    keep: Callable[[ImageRef], ImageRef] | None = None,
) -> Material:
    """Read the responses, and divide them into items. Raises DataError if no item results.

    Args:
        keep: Copies an image of an item, so that the judgements stay valid whatever happens to the file.
    """
    paths = list(dict.fromkeys(paths_of(data.path)))
    sources = open_sources(data, [rows_of(path, paths) for path in paths])
    groups, images = _read_responses(data, sources, paths)

    def path_of(digest: str) -> str:
        return (images[digest] if keep is None else keep(images[digest])).path

    items = []
    for prompt, responses, columns in groups:
        for together in judged_together(responses, settings):
            items.append(Item(with_paths(prompt, path_of), together, columns))
    if not items:
        raise DataError(
            f"data.path: no prompt has two different responses, which annotate.mode={settings.mode} needs; generate"
            " more with `rlhf generate generate.samples_per_prompt=4`, add the responses of a second policy, or use"
            " annotate.mode=rate"
        )
    num_responses = sum(len(group.responses) for group in groups)
    report(f"prompts: {len(groups)}, responses: {num_responses}, items to judge: {len(items)}")
    _report_assignments(len(items), settings, report)
    return Material(items, groups, [source.as_info() for source in sources])


def recover_groups(data: SourceConfig, recorded: Sequence[Mapping[str, Any]], items: Iterable[Item]) -> list[Item]:
    """Read the groups again for a run that has its items, but lacks all_responses.jsonl.

    Args:
        recorded: The manifest's entries of the sources.

    Returns:
        No groups if the files that the run read are gone or have changed.
    """
    paths = list(dict.fromkeys(paths_of(data.path)))
    shown = {(item.key, response.text) for item in items for response in item.responses}
    for files in ([info["path"] for info in recorded], paths):  # the working directory may be another one
        with suppress(DataError):
            sources = open_sources(data, files)
            if [source.digest for source in sources] != [info["digest"] for info in recorded]:
                continue
            groups, _ = _read_responses(data, sources, paths)
            if shown <= {(group.key, response.text) for group in groups for response in group.responses}:
                return groups
    return []


def _read_responses(
    data: SourceConfig, sources: list[Source], paths: list[str]
) -> tuple[list[Item], dict[str, ImageRef]]:
    """Group the responses of all sources by prompt.

    Args:
        paths: The entry of `data.path` for each source, which names the policy of rows without a `policy` column.

    Returns:
        The groups, whose prompts have digests in place of the paths of images, and those images by digest.
    """
    names = short_names(paths)
    by_prompt: defaultdict[str, list[ShownResponse]] = defaultdict(list)
    images: dict[str, ImageRef] = {}
    keys: dict[str, str] = {}  # only some of the files may have a prompt as a transcript
    for source in sources:  # one at a time, so that data.limit applies to each
        is_unscored = any(map(has_foreign_scores, source.files))
        for _, row in parsed_rows(data, [source]):
            messages, responses = responses_of(row)
            prompt = None if messages is None else prompt_by_digest(messages, images)
            if any(images_in(response) for response in responses if not isinstance(response, str)):
                raise DataError(f"{row.source}: a tool result has images, but the page shows only those of a prompt")
            raw_policy = row.columns.get("policy")
            policy = names[source.number] if raw_policy in (None, "") else str(raw_policy)
            raw_score = None if is_unscored else row.columns.get("score")
            score = float(raw_score) if isinstance(raw_score, int | float) else None
            columns = template_columns(row.columns)
            with_marks = json.dumps([prompt, columns | transcript_columns(messages) or None])
            key = keys.setdefault(json.dumps([prompt, columns]), with_marks)
            for response, ending in zip(responses, unfinished_endings(row.columns, len(responses)), strict=True):
                by_prompt[key].append(shown_response(response, policy, score, ending))
            source.stats.kept += 1
            source.stats.sequences += len(responses)
    groups = []
    for key, shown in by_prompt.items():
        prompt, columns = json.loads(key)
        groups.append(Item(prompt, shown, columns))
    return groups, images


def _report_assignments(num_items: int, settings: AnnotationConfig, report: Callable[[str], None]) -> None:
    """Report how many items are repeated, and how the items are divided among the raters."""
    plans = plan(num_items, settings).values()
    if num_repeats := sum(showing.again for showings in plans for showing in showings):
        report(f"items shown a second time, to measure the raters' consistency: {num_repeats} (annotate.repeats)")
    if len(settings.raters) > 1:
        items_by_rater = [{showing.item for showing in showings} for showings in plans]
        num_per_rater = max(map(len, items_by_rater))
        num_shared = len(set.intersection(*items_by_rater))
        report(f"each rater judges {num_per_rater} of them, and {num_shared} go to all raters (annotate.share)")


def prompt_by_digest(messages: tuple[Message, ...], images: dict[str, ImageRef]) -> Any:
    """`prompt_value` with digests for paths, since each run has its own copy of an image. Adds them to `images`."""
    digests = {image.path: image.digest for image in images_in(messages)}
    for image in images_in(messages):
        images.setdefault(image.digest, image)
    return with_paths(prompt_value(messages), digests.__getitem__)


def responses_of(row: ParsedRow) -> tuple[tuple[Message, ...] | None, list[Answer]]:
    """(prompt, responses). Raises DataError for rows of another kind."""
    match row:
        case TextRow():
            return None, [row.text]
        case DialogueRow() if row.messages[-1].role == "assistant":
            prompt, response = split_episode(row)
            return prompt, [response]
        case RankedRow():
            return row.prompt, list(row.responses)
    raise DataError(
        f"{row.source}: no response to judge; data.path must name runs, or files with prompt and response such as"
        " the output of `rlhf generate`"
    )


def shown_response(answer: Answer, policy: str, score: float | None, ending: str | None) -> ShownResponse:
    has_calls = not isinstance(answer, str) and (len(answer) > 1 or bool(answer[0].tool_calls))
    messages = [message.as_dict() for message in answer if isinstance(message, Message)] if has_calls else None
    return ShownResponse(answer_text(answer), policy, score, messages, ending)


def policy_pairs(responses: list[ShownResponse], mode: str) -> Iterator[Pair]:
    """Yield the pairs of one prompt's responses on which policies are compared, those with equal texts included.

    A ranking compares each response of a policy with each of another. With mode=compare that would take a judgement
    for every pair, so the first is paired with the first, the second with the second, and so on.
    """
    for ours, theirs in combinations(_by_policy(responses).values(), 2):
        yield from product(ours, theirs) if mode == "rank" else zip(ours, theirs, strict=False)


def judged_together(responses: list[ShownResponse], settings: AnnotationConfig) -> list[list[ShownResponse]]:
    """Divide the responses to one prompt into items, so that no text or pair of texts is judged twice.

    compare: the `policy_pairs`, or the responses of a single policy two by two. rank: at most `settings.num_ranked`, in
    parts of about the same size with all policies in them. A response that would be left alone gets a neighbor.
    """
    different = without_repeats(responses)
    if settings.mode == "rate":
        return [[response] for response in different]
    by_policy = _by_policy(responses)
    if settings.mode == "compare":
        of_one_policy = zip(different[0::2], [*different[1::2], different[0]], strict=False)
        pairs: dict[frozenset[str], list[ShownResponse]] = {}
        for first, second in policy_pairs(responses, settings.mode) if len(by_policy) > 1 else of_one_policy:
            if first.text != second.text:
                pairs.setdefault(frozenset((first.text, second.text)), [first, second])
        return list(pairs.values())
    turns = zip_longest(*(by_policy[name] for name in sorted(by_policy)))  # the order of the files must not matter
    mixed = without_repeats(response for turn in turns for response in turn if response)
    num_parts = -(-len(mixed) // settings.num_ranked)
    bounds = [part * len(mixed) // num_parts for part in range(num_parts + 1)]
    return [mixed[start : max(end, start + 2)] for start, end in pairwise(bounds) if len(mixed) > 1]


def _by_policy(responses: Iterable[ShownResponse]) -> dict[str, list[ShownResponse]]:
    by_policy = defaultdict(list)
    for response in responses:
        by_policy[response.policy].append(response)
    return by_policy


def without_repeats(responses: Iterable[ShownResponse]) -> list[ShownResponse]:
    """Each text once."""
    first: dict[str, ShownResponse] = {}
    for response in responses:
        first.setdefault(response.text, response)
    return list(first.values())
