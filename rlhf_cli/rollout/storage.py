"""Responses on disk, one line each as soon as it is complete, so that a resumed run does not generate them again."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import safetensors.numpy

from rlhf_cli.common.files import whole_lines, whole_rows
from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.common.lines import drop_cut_line, row_at
from rlhf_cli.common.presence import entries, is_file
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import AgentRecord, Episode, Response, Sample, ToolUse
from rlhf_cli.rollout.jobs import Progress
from rlhf_cli.rollout.request import NOTHING, Sampled

ADVICE = "remove that line, and the response will be generated again"
CACHED_SAMPLES = 64  # a forward pass reads each of its samples several times

Row = dict[str, Any]


def response_line(number: int, sample: Sample, **columns: Any) -> str:
    """Sample `number` and further columns as a line for a file that `open_to_append` opens."""
    return json.dumps({"sample": number, **response_row(sample), **columns}, ensure_ascii=False) + "\n"


def scan_responses(folder: Path) -> Iterator[tuple[Path, int, Row]]:
    """Yield the rows of all ranks' files written_RANK.jsonl, each after its file and its offset."""
    for path in entries(folder, "written_*.jsonl"):
        for offset, row in whole_lines(path, ADVICE):
            yield path, offset, row


def read_responses(folder: Path) -> dict[int, Row]:
    """The rows of `scan_responses`, by the number of their sample."""
    return {row["sample"]: row for _, _, row in scan_responses(folder)}


def stored_samples(folder: Path, prompts: Sequence[Prompt], per_prompt: int) -> Sequence[Sample]:
    """The `per_prompt` samples of each prompt, in order. They stay on disk, and are read at every use."""
    total = len(prompts) * per_prompt
    paths: list[Path | None] = [None] * total
    offsets = np.zeros(total, np.int64)
    for path, offset, row in scan_responses(folder):
        paths[row["sample"]] = path
        offsets[row["sample"]] = offset

    @lru_cache(CACHED_SAMPLES)
    def read(number: int) -> Sample:
        path = paths[number]
        assert path is not None, f"{folder} lacks response {number}"
        with path.open("rb") as file:
            return sample_of(prompts[number // per_prompt], row_at(file, int(offsets[number])))

    return LazyMap(read, range(total))


def response_row(sample: Sample, shown: Row | None = None) -> Row:
    """Everything of a sample but its prompt, its group and the engine's log-probabilities.

    Args:
        shown: Columns for the response, if it is to differ from what was sampled.
    """
    row = {
        "response": sample.value,
        "ending": sample.ending,
        "tokens": sample.num_sampled,
        "num_text_tokens": sample.num_text_tokens,
        "token_ids": sample.sampled_ids.tolist(),
    }
    row |= shown or {}
    if row["response"] != sample.value:
        row["sampled_text"] = sample.text
    if (episode := sample.episode) is not None:
        row["episode"] = {
            "text": sample.text,
            "prompt": [_fields(message) for message in episode.prompt],
            "prompt_ids": sample.prompt_ids.tolist(),
            "messages": [_fields(message) for message in episode.messages],
            "token_ids": sample.response_ids.tolist(),
            "is_sampled": sample.loss_mask.astype(int).tolist(),
            "tool_uses": [use._asdict() for use in episode.tool_uses],
            "reward": episode.reward,
            "attributes": episode.attributes,
        }
        if episode.agent is not None:
            row["episode"] |= {"agent": episode.agent._asdict(), "restarts": list(sample.restarts)}
    return row


def sample_of(prompt: Prompt, row: Row) -> Sample:
    """The inverse of `response_row`. The sample is in the group of its problem."""
    if "episode" not in row:
        token_ids = np.array(row["token_ids"], np.int32)
        text = row["sampled_text" if "sampled_text" in row else "response"]
        return Sample.from_response(prompt, Response(token_ids, text, row["num_text_tokens"], row["ending"]))
    stored = row["episode"]
    episode = Episode(
        prompt=tuple(map(_message, stored["prompt"])),
        messages=tuple(map(_message, stored["messages"])),
        tool_uses=tuple(ToolUse(**use) for use in stored["tool_uses"]),
        reward=stored["reward"],
        attributes=stored["attributes"],
        has_crashed=row["ending"] == "crash",
        agent=AgentRecord(**stored["agent"]) if "agent" in stored else None,
    )
    return Sample(
        prompt=prompt,
        group=prompt.row_number,
        prompt_ids=np.array(stored["prompt_ids"], np.int32),
        response_ids=np.array(stored["token_ids"], np.int32),
        loss_mask=np.array(stored["is_sampled"], np.bool_),
        restarts=tuple(stored.get("restarts", ())),
        text=stored["text"],
        num_text_tokens=row["num_text_tokens"],
        ending=row["ending"],
        episode=episode,
    )


def flight_row(found: Sample | Progress, pieces: list[Sampled]) -> Row:
    """A finished or unfinished response in a checkpoint. Its tokens are appended to `pieces`, which the row indexes."""

    def add(token_ids: np.ndarray, logprobs: np.ndarray | None, versions: np.ndarray | None) -> int:
        assert logprobs is not None
        assert versions is not None
        pieces.append(Sampled(token_ids, logprobs, versions))
        return len(pieces) - 1

    if isinstance(found, Sample):
        finished = response_row(found)
        del finished["token_ids"]
        return {"finished": finished, "sampled": add(found.sampled_ids, found.logprobs, found.versions)}
    turns = [
        {
            "sampled": add(turn.token_ids, turn.logprobs, turn.versions),
            "text": turn.text,
            "num_text_tokens": turn.num_text_tokens,
            "ending": turn.ending,
        }
        for turn in found.turns
    ]
    return {"sampled": add(*found.begun), "turns": turns, "contexts": found.contexts}


def from_flight_row(prompt: Prompt, row: Row, pieces: Sequence[Sampled]) -> Sample | Progress:
    """The inverse of `flight_row`."""
    sampled = _sampled(row, pieces)
    if "finished" in row:
        sample = sample_of(prompt, row["finished"] | {"token_ids": sampled.token_ids})
        return replace(sample, logprobs=sampled.logprobs, versions=sampled.versions)
    turns = [
        Response(
            text=turn["text"],
            num_text_tokens=turn["num_text_tokens"],
            ending=turn["ending"],
            **_sampled(turn, pieces)._asdict(),
        )
        for turn in row["turns"]
    ]
    return Progress(sampled, tuple(turns), tuple(row["contexts"]))


def write_pieces(path: Path, pieces: Sequence[Sampled]) -> None:
    """Write a safetensors file with each field of the pieces joined, and the places where they end."""
    joined = Sampled(*map(np.concatenate, zip(NOTHING, *pieces, strict=True)))
    ends = np.cumsum([len(piece.token_ids) for piece in pieces], dtype=np.int64)
    assert len({*map(len, joined)}) == 1, "each token has a log-probability and a version"
    path.write_bytes(safetensors.numpy.save(joined._asdict() | {"ends": ends}))


def read_pieces(path: Path) -> list[Sampled]:
    stored = safetensors.numpy.load(path.read_bytes())
    return list(map(Sampled, *(np.split(stored[name], stored["ends"])[:-1] for name in Sampled._fields), strict=True))


def _sampled(row: Row, pieces: Sequence[Sampled]) -> Sampled:
    stored = row["sampled"]
    piece = pieces[stored] if isinstance(stored, int) else Sampled(**stored)  # format 1 has lists in the row
    return Sampled(
        np.array(piece.token_ids, np.int32),
        np.array(piece.logprobs, np.float32),
        np.array(piece.versions, np.int32),
    )


def open_to_append(path: Path) -> TextIO:
    """Behind the last whole line: a kill may have cut the one after it."""
    if is_file(path):
        drop_cut_line(path)
    return path.open("a", encoding="utf-8", buffering=1)  # a line is on its way to the disk when it is whole


def complete_rows(path: Path) -> list[Row]:
    return whole_rows(path, ADVICE)


def _fields(message: Message) -> Row:
    assert not message.images, "episodes have no images"
    return {name: value for name, value in message._asdict().items() if name not in ("images", "written")}


def _message(fields: Mapping[str, Any]) -> Message:
    return Message(**fields)._replace(tool_calls=tuple(fields["tool_calls"]))
