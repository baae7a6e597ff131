"""An index of a run's responses in a temporary SQLite database, so that memory does not grow with the run."""

from __future__ import annotations

import json
import math
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.commands.browse.files import Unit, response_files
from rlhf_cli.commands.browse.view import HELD_OUT, TRAINING, View
from rlhf_cli.errors import ConfigError, Problem, RunFailed, visible
from rlhf_cli.reporting.analysis.result_file import ResultFile
from rlhf_cli.reporting.analysis.stored import StoredResponse, response_of, stored_prompt, stream_responses
from rlhf_cli.reporting.conversation.prose import shown_text
from rlhf_cli.reporting.conversation.turns import Turn, read_turns

RESPONSES_PER_PAGE = 96
MAX_GROUPS_PER_PAGE = 24
STEP_BYTES = 2 << 20  # indexed at a time, in whole files; a page waits for the current step
SHOWN_DECIMALS = 3  # of a score
UNUSED_COLUMNS = ("token_ids", "tools")
# A file's responses have consecutive ids, and a group has the id of its first response. Long values have tables of
# their own, so that a query reads only those that it filters by. `selected` holds the result of the last query.
SCHEMA = """
CREATE TABLE responses (id INTEGER PRIMARY KEY, group_id, split, iteration, prompt, policy, ending, score);
CREATE TABLE scores (id INTEGER, source TEXT, score, PRIMARY KEY (id, source)) WITHOUT ROWID;
CREATE TABLE texts (id INTEGER PRIMARY KEY, text);
CREATE TABLE prompt_texts (id INTEGER PRIMARY KEY, text);
CREATE TABLE contents (id INTEGER PRIMARY KEY, json);
CREATE TABLE selected (id INTEGER PRIMARY KEY, group_id, iteration, score, is_match);
CREATE INDEX by_group ON responses (group_id);
"""
TABLES = ("responses", "scores", "texts", "prompt_texts", "contents")
CONDITIONS = {
    "ending": "ending = :ending",
    "min_score": "score >= :min_score",
    "max_score": "score <= :max_score",
    "prompt_text": "(SELECT instr(text, :prompt_text) FROM prompt_texts WHERE id = r.id)",
    "text": "(SELECT instr(text, :text) FROM texts WHERE id = r.id)",
}
ORDERS = {
    "newest": "iteration DESC",
    "oldest": "iteration",
    "highest": "max(CASE WHEN is_match THEN score END) DESC, iteration DESC",
    "lowest": "max(CASE WHEN is_match THEN -score END) DESC, iteration DESC",  # DESC puts groups without a score last
    "spread": "max(score) - min(score) DESC, iteration DESC",
}


@dataclass
class IndexedFile:
    """What is known of a file. `version` changes when a resumed run writes it again."""

    version: tuple[object, ...] | None = ()
    ids: range = range(0)
    largest_group: int = 1
    sources: set[str] = field(default_factory=set)
    endings: set[str] = field(default_factory=set)
    policies: set[str] = field(default_factory=set)
    problem: str = ""


class PendingFile(NamedTuple):
    """A file that is still to be read. `age` counts the later files of its split."""

    age: int
    split: str
    iteration: int
    path: Path


class Group(NamedTuple):
    """The responses to one prompt, each with whether it matches the filters. In RL, the highest score is first."""

    iteration: int
    prompt: str
    responses: list[tuple[StoredResponse, bool]]


class Totals(NamedTuple):
    """The responses of one iteration, whether or not the view includes it."""

    iteration: int
    num_responses: int
    num_matches: int
    num_scores: int
    score_sum: float


class Selection(NamedTuple):
    """One page of the groups in which a response matches."""

    groups: list[Group]
    num_groups: int
    page: int
    num_pages: int
    totals: list[Totals]


class Index:
    """Not thread-safe. Nothing is written to the run directory.

    Attributes:
        unit: See `ResponseFiles`.
        pending: The files that counts and selections still omit, the newest last.
    """

    def __init__(self, run_dir: Path):
        self.run_dir = run_dir
        self.unit: Unit = "iteration"
        self.files: dict[str, dict[int, IndexedFile]] = {TRAINING: {}, HELD_OUT: {}}
        self.pending: list[PendingFile] = []
        self._next_id = 0
        self._db = sqlite3.connect("", check_same_thread=False)  # an unlinked file, so a kill leaves nothing behind
        self._db.executescript(SCHEMA)

    def close(self) -> None:
        self._db.close()

    def num_responses(self, split: str) -> int:
        return sum(len(file.ids) for file in self.files[split].values())

    def sources(self, split: str) -> list[str]:
        return sorted({name for file in self.files[split].values() for name in file.sources})

    def endings(self, split: str) -> list[str]:
        return sorted({name for file in self.files[split].values() for name in file.endings})

    def policies(self, split: str) -> list[str]:
        return sorted({name for file in self.files[split].values() for name in file.policies})

    def update(self) -> None:
        """Forget changed and removed files, and queue the unread ones. Reads a step, unless one is due anyway."""
        was_complete = not self.pending
        pending = []
        self.unit, by_split = response_files(self.run_dir)
        for split in self.files:
            paths = by_split.get(split, {})
            for iteration, file in list(self.files[split].items()):
                if iteration not in paths or file.version != _version(paths[iteration]):
                    self._forget(split, iteration)
            for age, (iteration, path) in enumerate(reversed(paths.items())):
                if iteration not in self.files[split]:
                    pending.append(PendingFile(age, split, iteration, path))
        self.pending = sorted(pending, key=lambda file: (-file.age, file.split == TRAINING))
        if was_complete:
            self.read_step()

    def read_step(self) -> None:
        """Read the newest pending files."""
        num_bytes = 0
        while self.pending and num_bytes < STEP_BYTES:
            _, split, iteration, path = self.pending.pop()
            num_bytes += self._read_file(split, iteration, path)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """A transaction. Raises RunFailed if the index cannot be written."""
        try:
            with self._db:
                yield
        except sqlite3.OperationalError as error:
            raise RunFailed(
                f"the temporary index of {self.run_dir} cannot be written ({error}); set TMPDIR to a directory with"
                " free space of three times the size of the stored responses"
            ) from None

    def _read_file(self, split: str, iteration: int, path: Path) -> int:
        """Add a file to the index, and return the bytes read."""
        name = path.relative_to(self.run_dir)
        file = IndexedFile(_version(path), range(self._next_id, self._next_id))
        corrupt_lines: list[int] = []
        rows_of = (lambda line: [line]) if self.unit else ResultFile(self.run_dir).rows
        try:
            num_bytes = path.stat().st_size
            with self._writing():
                self._insert(split, iteration, file, stream_responses(path, corrupt_lines.append, rows_of))
        except OSError as error:
            self.files[split][iteration] = IndexedFile(problem=f"{name} cannot be read ({error.strerror})")
            return 0
        if corrupt_lines:
            file.problem = f"{name}: corrupt lines skipped: {len(corrupt_lines)}, first line {corrupt_lines[0]}"
        self._next_id = file.ids.stop
        self.files[split][iteration] = file
        return num_bytes

    def _insert(self, split: str, iteration: int, file: IndexedFile, responses: Iterable[StoredResponse]) -> None:
        groups: dict[tuple[int, str], list[int]] = {}
        for id, response in enumerate(responses, start=file.ids.start):
            file.ids = range(file.ids.start, id + 1)
            prompt = read_turns(stored_prompt(response.row), "user")
            key = _prompt_key(response, prompt)
            group = groups.setdefault((response.group, key), [])
            group.append(id)
            ending = visible(response.ending or "")
            policy = visible(str(response.row.get("policy", "")))
            scores = {visible(name): score for name, score in response.by_source.items()}
            file.largest_group = max(file.largest_group, len(group))
            file.sources.update(scores)
            file.endings.update([ending] if ending else [])
            file.policies.update([policy] if policy else [])
            turns = read_turns(response.row["response"], "assistant") + read_turns(unparsed_text(response), "assistant")
            content = {name: value for name, value in response.row.items() if name not in UNUSED_COLUMNS}
            values = (id, group[0], split, iteration, key, policy, ending, response.score)
            self._db.execute("INSERT INTO responses VALUES (?, ?, ?, ?, ?, ?, ?, ?)", values)
            self._db.executemany("INSERT INTO scores VALUES (?, ?, ?)", [(id, *score) for score in scores.items()])
            self._db.execute("INSERT INTO texts VALUES (?, ?)", (id, _searchable(turns)))
            self._db.execute("INSERT INTO prompt_texts VALUES (?, ?)", (id, _searchable(prompt)))
            self._db.execute("INSERT INTO contents VALUES (?, ?)", (id, json.dumps(content)))

    def _forget(self, split: str, iteration: int) -> None:
        ids = self.files[split][iteration].ids
        with self._writing():
            for table in TABLES:
                self._db.execute(f"DELETE FROM {table} WHERE id >= ? AND id < ?", (ids.start, ids.stop))
        del self.files[split][iteration]

    def select(self, view: View) -> Selection:
        """The groups of a view; of its last page if it names a later one. Raises ConfigError for an invalid view."""
        view.check()
        if view.source and not self.pending and view.source not in (sources := self.sources(view.split)):
            known = ", ".join(sources) or "none"
            raise ConfigError(Problem("source", f"got {view.source!r}; sources of these responses: {known}"))
        self._match(view)
        totals = self._db.execute(
            "SELECT iteration, count(*), sum(is_match), count(score), total(score) FROM selected GROUP BY 1 ORDER BY 1"
        ).fetchall()
        in_range = "FROM selected WHERE iteration BETWEEN ? AND ?"
        count = f"SELECT count(DISTINCT group_id) {in_range} AND is_match"
        (num_groups,) = self._db.execute(count, view.iterations).fetchone()
        largest = max((file.largest_group for file in self.files[view.split].values()), default=1)
        page_size = max(1, min(MAX_GROUPS_PER_PAGE, RESPONSES_PER_PAGE // largest))
        num_pages = max(1, math.ceil(num_groups / page_size))
        page = min(int(view.page), num_pages)
        found = self._db.execute(
            f"SELECT group_id, iteration {in_range} GROUP BY group_id HAVING max(is_match)"
            f" ORDER BY {ORDERS[view.sort]}, group_id LIMIT ? OFFSET ?",
            (*view.iterations, page_size, (page - 1) * page_size),
        ).fetchall()
        groups = [self._group(group_id, iteration) for group_id, iteration in found]
        return Selection(groups, num_groups, page, num_pages, [Totals(*row) for row in totals])

    def _match(self, view: View) -> None:
        """Fill `selected` with the responses of the view's split, prompt and policy, and mark those that match."""
        conditions = " AND ".join(condition for name, condition in CONDITIONS.items() if getattr(view, name)) or "1"
        score = "(SELECT score FROM scores WHERE id = responses.id AND source = :source)" if view.source else "score"
        values = vars(view) | {
            "text": _folded(view.text),
            "prompt_text": _folded(view.prompt_text),
            "min_score": _widened(view.min_score, -1),
            "max_score": _widened(view.max_score, 1),
        }
        with self._db:
            self._db.execute("DELETE FROM selected")
            self._db.execute(
                f"INSERT INTO selected SELECT id, group_id, iteration, score, CASE WHEN {conditions} THEN 1 ELSE 0 END"
                f" FROM (SELECT id, group_id, iteration, ending, {score} AS score FROM responses"
                " WHERE split = :split AND :prompt IN ('', prompt) AND :policy IN ('', policy)) AS r",
                values,
            )

    def _group(self, group_id: int, iteration: int) -> Group:
        order = "selected.score DESC, id" if self.unit == "iteration" else "id"  # policies keep their columns
        rows = self._db.execute(
            "SELECT prompt, json, is_match FROM responses JOIN selected USING (id) JOIN contents USING (id)"
            f" WHERE responses.group_id = ? ORDER BY {order}",
            (group_id,),
        ).fetchall()
        responses = [(response_of(json.loads(content)), bool(is_match)) for _, content, is_match in rows]
        return Group(iteration, rows[0][0], responses)


def unparsed_text(response: StoredResponse) -> str:
    """What the policy sampled, if reasoning or tool calls were parsed from it; otherwise empty."""
    if "sampled_text" not in response.row:
        return ""
    turns = read_turns(response.row["response"], "assistant")
    is_parsed = any(part.kind in ("reasoning", "call") for turn in turns for part in turn.parts)
    return response.text if is_parsed else ""


def _version(path: Path) -> tuple[object, ...] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return path, status.st_ino, status.st_mtime_ns, status.st_size


def _prompt_key(response: StoredResponse, prompt: Sequence[Turn]) -> str:
    """The prompt's row, or else a digest of its content, as for the samples of a supervised stage."""
    if response.prompt_row is not None:
        return str(response.prompt_row)
    return "text-" + blake2b(json.dumps(prompt).encode(), digest_size=6).hexdigest()


def _widened(limit: str, direction: int) -> float:
    """A limit that also admits the scores that are shown as it, and its own value in float32."""
    value = float(limit or 0)
    is_shown_value = value != 0 and round(value, SHOWN_DECIMALS) == value  # no other score is shown as 0
    rounding = 0.5 * 10**-SHOWN_DECIMALS if is_shown_value else 0.0
    return value + direction * (rounding + abs(value) * 2**-23)


def _searchable(turns: Sequence[Turn]) -> bytes:
    parts = (part for turn in turns for part in turn.parts)
    return _folded(shown_text("\n".join(Path(part.text).name if part.kind == "image" else part.text for part in parts)))


def _folded(text: str) -> bytes:
    """Bytes, since SQLite's strings cannot hold half of a surrogate pair."""
    return text.casefold().encode(errors="surrogatepass")
