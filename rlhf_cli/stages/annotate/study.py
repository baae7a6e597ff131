"""Who judges what, in which order, and what they have said so far.

run_dir/items.jsonl has what is judged, and run_dir/judgements.jsonl a line for each judgement. We only append to that
file, but the user may edit it. Of several lines for the same showing the last one counts; one without an answer takes
the judgement back.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import random
import sys
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from rlhf_cli.common.files import sync, whole_lines, whole_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import exists, is_file
from rlhf_cli.data.images import ImageRef
from rlhf_cli.data.kept_images import IMAGES, image_paths, with_paths, with_text
from rlhf_cli.data.parse.messages import parse_prompt
from rlhf_cli.data.rows import plain_prompt
from rlhf_cli.errors import CheckpointError, RunFailed
from rlhf_cli.options.schema import AnnotationConfig
from rlhf_cli.store.layout import ALL_RESPONSES, JUDGEMENTS
from rlhf_cli.store.manifest import utc_now

ITEMS = "items.jsonl"
VERSION = 1  # of a line of judgements.jsonl; those without one have the same layout
ONE_SCALE = {"quality": 5}
PACE_OF = 20  # so many of the last judgements say how long one takes
# Each kind of preference, and whether one of the two responses is better.
VERDICTS = {"better": True, "much better": True, "equal": False, "both bad": False}
ADVICE = "correct that line, or remove it"

Line = dict[str, Any]


class ShownResponse(NamedTuple):
    """policy: who wrote it; score: of a reward source, if there is one."""

    text: str
    policy: str
    score: float | None
    messages: list[dict[str, Any]] | None = None  # of a response with tool calls and results, which `text` shows
    ending: str | None = None  # of a response that is unfinished

    @property
    def value(self) -> str | list[dict[str, Any]]:
        """The response in a row to train on."""
        return self.messages or self.text


class Item(NamedTuple):
    """What is judged at once, a line of items.jsonl: a response (rate), two (compare) or several (rank). prompt: text,
    messages as `rows.prompt_value` writes them, or None for texts that answer nothing."""

    prompt: str | list[dict[str, Any]] | None
    responses: list[ShownResponse]
    columns: dict[str, Any] | None = None  # tools and template arguments, which belong to the prompt

    @staticmethod
    def of(row: Line) -> Item:
        """A text is kept once, although it is in its group and in one or more items."""
        responses = [ShownResponse(sys.intern(text), *others) for text, *others in row["responses"]]
        return Item(row["prompt"], responses, row.get("columns"))

    @property
    def key(self) -> str:
        """Identifies the prompt, wherever its images are."""
        return json.dumps([with_paths(self.prompt, lambda path: Path(path).stem), self.columns])

    @property
    def images(self) -> list[ImageRef]:
        """The distinct images of the prompt. They are the study's own copies, which are named by their digests."""
        return [ImageRef(Path(path).stem, path) for path in dict.fromkeys(image_paths(self.prompt))]

    @property
    def plain_prompt(self) -> str:
        """The prompt as people read it, with the number of each image where it stands."""
        if isinstance(self.prompt, list):
            marks = {image.path: f"[image {number}]" for number, image in enumerate(self.images, start=1)}
            return plain_prompt(parse_prompt(with_text(self.prompt, marks.__getitem__), ITEMS, read_image=None))
        return self.prompt or ""


class Showing(NamedTuple):
    """again: whether it is the second time that the rater is shown this item."""

    item: int
    again: bool


class Judged(NamedTuple):
    """An answer of a rater to an item."""

    rater: str
    showing: Showing
    item: Item
    answer: Line


class Study:
    """The items of a run and their judgements.

    Attributes:
        groups: Each prompt with the responses of all policies. The items stand in if `has_all_responses` is False.
        judgements: By rater and showing, the newest last. An answer refers to the responses in the item's own order:
            `ranks` [2, 1] says that the second one is better.
        withdrawn: By rater and showing, the answers that were taken back and have not been replaced.
        removed: The judgements of those who are no longer among `settings.raters`. These count for nothing.
        content: The running hash of judgements.jsonl, as this study has read and written it.
    """

    def __init__(self, run_dir: Path, settings: AnnotationConfig):
        """Raises CheckpointError when a file in run_dir is damaged: going on without a judgement would be losing it."""
        self.settings, self.scales = settings, settings.scales or ONE_SCALE
        rows = whole_rows(run_dir / ITEMS, "restore it, since judgements refer to items by their line")

        def own_copy(path: str) -> str:  # the run may have been moved
            return str(run_dir.absolute() / IMAGES / Path(path).name)

        self.items = [Item.of(row | {"prompt": with_paths(row["prompt"], own_copy)}) for row in rows]
        groups = [Item.of(row) for _, row in whole_lines(run_dir / ALL_RESPONSES, "restore it")]
        self.has_all_responses = bool(groups)
        self.groups = groups or self.items
        self.images = {image.digest: image for item in self.items for image in item.images}
        if missing := [image.path for image in self.images.values() if not is_file(Path(image.path))]:
            raise CheckpointError(f"{missing[0]} is missing, and an item in {ITEMS} shows it; restore it")
        # What a page that was opened before a change of items or questions must not answer.
        asked = [rows, settings.mode, self.scales, settings.seed]
        digest = hashlib.sha256()
        for piece in json.JSONEncoder().iterencode(asked):
            digest.update(piece.encode())
        self.digest = digest.hexdigest()[:16]
        self.plans = plan(len(self.items), settings)
        self.common = set.intersection(*({item for item, _ in showings} for showings in self.plans.values()))
        self.judgements: dict[str, dict[Showing, Line]] = {}
        self.removed: dict[str, dict[Showing, Line]] = {}
        self.withdrawn: dict[tuple[str, Showing], Line] = {}
        self.ids: set[str] = set()
        self.content = hashlib.sha256()
        self._path = run_dir / JUDGEMENTS
        if is_file(self._path):
            self._read_judgements()

    def _read_judgements(self) -> None:
        _append(self._path, b"")  # ends or removes an open last line
        self.content.update(self._path.read_bytes())
        for number, line in enumerate(whole_rows(self._path, ADVICE), start=1):
            try:
                if line.get("version", 1) > VERSION:
                    raise CheckpointError(f"{self._path} has format version {line['version']}; upgrade rlhf to read it")
                self._check_line(line)
                self._take(line)
            except (ValueError, TypeError, KeyError) as error:
                problem = f"it lacks {error}" if isinstance(error, KeyError) else error
                raise CheckpointError(f"{self._path}:{number} is invalid ({problem}); {ADVICE}") from None

    def _check_line(self, line: Line) -> None:
        if not _is_within(line["item"], 0, len(self.items) - 1):
            raise ValueError(f"item must be from 0 to {len(self.items) - 1}")
        if type(line["again"]) is not bool or not isinstance(line["seconds"], int | float):
            raise ValueError("again must be true or false, and seconds a number")
        if line["answer"] is not None:
            self.check_answer(line["item"], line["answer"])

    def check_answer(self, item: int, answer: Line) -> None:
        """Raise ValueError, TypeError or KeyError unless the page could have given this answer."""
        if self.settings.mode == "rate":
            for name, highest in self.scales.items():
                if not _is_within(answer["ratings"][name], 1, highest):
                    raise ValueError(f"the rating {name} must be from 1 to {highest}")
            if len(answer["ratings"]) != len(self.scales):
                raise ValueError(f"the scales are {', '.join(self.scales)}")
            return
        ranks = answer["ranks"]
        size = len(self.items[item].responses)
        if len(ranks) != size or not all(_is_within(rank, 1, size) for rank in ranks):
            raise ValueError(f"ranks must be {size} numbers from 1 to {size}")
        if self.settings.mode == "compare":
            fitting = [verdict for verdict, has_winner in VERDICTS.items() if has_winner == (ranks[0] != ranks[1])]
            if answer["verdict"] not in fitting:
                raise ValueError(f"with the ranks {ranks}, verdict must be {' or '.join(map(repr, fitting))}")

    def order(self, rater: str, showing: Showing) -> list[int]:
        """The responses as they are shown; the second time the other way round."""
        order = list(range(len(self.items[showing.item].responses)))
        random.Random(f"{self.settings.seed} {rater} {showing.item}").shuffle(order)
        return order[::-1] if showing.again else order

    def left(self, rater: str) -> list[Showing]:
        """What this rater has not judged yet, in order. What is not for all, and was judged by somebody before raters
        were added and the rest divided anew, is done."""
        mine = self.judgements.get(rater, {})
        done = {item for other, given in self.judgements.items() if other != rater for item, _ in given} - self.common
        return [
            showing
            for showing in self.plans[rater]
            if showing not in mine and (showing.item not in done or Showing(showing.item, False) in mine)
        ]

    def last_answer(self, rater: str, showing: Showing) -> Line:
        """The rater's last answer, even if it was taken back; {} if there is none."""
        line = self.judgements.get(rater, {}).get(showing)
        return line["answer"] if line else self.withdrawn.get((rater, showing), {})

    def progress(self, rater: str) -> tuple[int, int]:
        """(judged, planned)."""
        judged = len(self.judgements.get(rater, {}))
        return judged, judged + len(self.left(rater))

    @property
    def is_complete(self) -> bool:
        return not any(self.left(rater) for rater in self.settings.raters)

    def seconds(self, rater: str) -> float | None:
        """How long a judgement of this rater takes, breaks left out."""
        recent = list(self.judgements.get(rater, {}).values())[-PACE_OF:]
        return median(line["seconds"] for line in recent) if recent else None

    def record(self, id: str, rater: str, showing: Showing, answer: Line | None, seconds: float) -> None:
        """Keep a judgement, or take it back (answer: None). It is on the disk when this returns; the same id a second
        time changes nothing. Raises RunFailed when it cannot be written; then nothing of it is kept."""
        if id in self.ids:
            return
        line = {
            "version": VERSION,
            "id": id,
            "time": utc_now(),
            "rater": rater,
            "item": showing.item,
            "again": showing.again,
        }
        line |= {"seconds": round(seconds, 1), "answer": answer}
        encoded = json.dumps(line, ensure_ascii=False).encode("utf-8", "backslashreplace") + b"\n"
        _append(self._path, encoded)
        self.content.update(encoded)
        self._take(line)

    def _take(self, line: Line) -> None:
        self.ids.add(line["id"])
        by_rater = self.judgements if line["rater"] in self.settings.raters else self.removed
        of_rater = by_rater.setdefault(line["rater"], {})
        showing = Showing(line["item"], line["again"])
        earlier = of_rater.pop(showing, None)
        if line["answer"] is not None:
            of_rater[showing] = line
            self.withdrawn.pop((line["rater"], showing), None)
        elif earlier:
            self.withdrawn[line["rater"], showing] = earlier["answer"]


def _is_within(value: object, lowest: int, highest: int) -> bool:
    return type(value) is int and lowest <= value <= highest


def plan(num_items: int, settings: AnnotationConfig) -> dict[str, list[Showing]]:
    """rater -> what they are shown. Every item is in it, settings.share of them for all raters; those that are repeated
    come first in the first half, and again somewhere in the second one."""
    order = list(range(num_items))
    random.Random(settings.seed).shuffle(order)
    num_common = round(settings.share * num_items)
    plans = {}
    for number, rater in enumerate(settings.raters):
        own = order[:num_common] + order[num_common:][number :: len(settings.raters)]
        draw = random.Random(f"{settings.seed} {rater}")
        draw.shuffle(own)
        half = len(own) // 2
        showings = [Showing(item, False) for item in own]
        for item in own[: min(half, math.ceil(settings.repeats * len(own)))]:
            showings.insert(draw.randint(half, len(showings)), Showing(item, True))
        plans[rater] = showings
    return plans


def _keep_cut_line(path: Path, line: bytes) -> None:
    kept = path.with_suffix(".incomplete")
    with kept.open("ab") as file:
        file.write(line + b"\n")
    notify("stale_file", f"the last line of {path} is incomplete, and was moved to {kept}")


def _append(path: Path, line: bytes) -> None:
    """Add a line behind the last whole one, all of it or nothing, onto the disk."""
    is_new = not exists(path)
    try:
        with path.open("ab+", buffering=0) as file:
            end = file.seek(0, os.SEEK_END)
            file.seek(max(0, end - 1))
            if end and file.read(1) != b"\n":
                last = path.read_bytes().rpartition(b"\n")[2]
                if last.rstrip().endswith(b"}"):  # an editor has saved the file without a final newline
                    line = b"\n" + line
                else:  # a kill cut it, so its rater was never told that it is saved; or it is a faulty edit
                    _keep_cut_line(path, last)
                    end -= len(last)
                    file.truncate(end)
            try:
                if file.write(line) != len(line):
                    raise OSError("the disk is full")
                os.fsync(file.fileno())
            except OSError:
                file.truncate(end)
                raise
        if is_new:
            sync(path.parent)
    except OSError as error:
        raise RunFailed(f"{path} cannot be written ({error})") from error
