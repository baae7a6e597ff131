"""Prompts that a policy answers, from files to tokens.

Every row gives one prompt: a dialogue up to the assistant's last word, rendered with its generation prompt so that its
tokens are those of training; or a raw text that the policy continues. A plain .txt gives many, one at each line.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli import __version__
from rlhf_cli.common.notices import notify
from rlhf_cli.data import rows
from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.images import ImagePath, ImageRef, Images, ImageTokens, without_paths
from rlhf_cli.data.parse.cells import report_types, with_label
from rlhf_cli.data.parse.images import IMAGE_COLUMNS
from rlhf_cli.data.parse.messages import template_inputs
from rlhf_cli.data.prepare import cache
from rlhf_cli.data.prepare.conversations import check_marks
from rlhf_cli.data.prepare.examples import Example, parsed_rows, read_examples
from rlhf_cli.data.prepare.held_out import FEWEST_ROWS
from rlhf_cli.data.prepare.images import reject_unread_images, require_processor, watching
from rlhf_cli.data.prepare.parallel import RowProgress, Tokenization, exceeds
from rlhf_cli.data.prepare.summary import Report, nothing_left, report_mixture, report_stats
from rlhf_cli.data.prompts.mapped import MappedFile
from rlhf_cli.data.prompts.sequence import Prompt as Prompt
from rlhf_cli.data.prompts.sequence import Reply as Reply
from rlhf_cli.data.prompts.sequence import longest_prompt
from rlhf_cli.data.prompts.split import split_prompts
from rlhf_cli.data.prompts.table import PromptWriter, StoredPrompts
from rlhf_cli.data.read.sources import Source, open_eval_sources, open_sources
from rlhf_cli.data.read.streams import file_type
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import OVERLONG, Encoder, encode_pieces, make_encoder
from rlhf_cli.data.rows import RowColumns, RowError, original_row
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import PromptDataConfig
from rlhf_cli.options.schema.options import AUTO, AutoLength, known_length

log = logging.getLogger(__name__)

CACHE_VERSION = 1  # of the columns in an entry
TABLE_VERSION = 5  # of the file of parsed prompts
TABLES = "prompts"  # their folder in the cache
TABLE_FILE = "table.uint8"
TABLE_INFO_FILE = "table_info.uint8"  # JSON; as a column, it is covered by a checksum
EMPTY = "empty"
REFERENCE = "reference"  # the column that rouge reads unless told otherwise
HALF_CHARACTER = "\ufffd"  # what decoding makes of a part of a character's bytes
CHUNK_STARTS = 4096
# Tokenizers cut a text into words and runs of blanks first; the last few tokens of a piece may be of a cut word.
SPARE_TOKENS, CHARS_PER_TOKEN = 8, 5


class ToolsOfRow(NamedTuple):
    """definitions: of a row's columns and its source; identity: all else that they depend on, for the cache."""

    definitions: Callable[[Mapping[str, Any], str], list[dict[str, Any]]]
    identity: str

    def __call__(self, columns: Mapping[str, Any], source: str) -> list[dict[str, Any]]:
        return self.definitions(columns, source)


class PreparedPrompts(NamedTuple):
    """The training and evaluation prompts.

    Attributes:
        train: Each prompt as often as `data.weights` says.
        info: For the manifest, one item per entry of `data.path` and `data.eval_path`.
        digest: Identifies the settings and the prompts.
        entry: The cache entry that holds the tokens; None if the cache cannot be written.
        longest_row: Tokens of the longest prompt with its response, if the responses in the data are trained on.
        eval_paths: For each evaluation prompt, the entry of `data.path` or `data.eval_path` that it comes from.
    """

    train: Sequence[Prompt]
    eval: Sequence[Prompt] | None
    info: list[dict[str, Any]]
    digest: str
    entry: Path | None = None
    longest_row: int = 0
    eval_paths: Sequence[str] = ()

    def longest(self, max_new_tokens: int) -> int:
        """The prompt length that, with `max_new_tokens`, makes the longest sequence of a run."""
        if self.longest_row and self.eval is None:  # nothing is generated, so it may be negative
            return self.longest_row - max_new_tokens
        return max(self.longest_row - max_new_tokens, longest_prompt(self.train), longest_prompt(self.eval or ()))


class TableInfo(NamedTuple):
    """What the cache stores with parsed prompts.

    Attributes:
        token_entry: The name of `PreparedPrompts.entry`.
        sources, digest: `PreparedPrompts.info` and `digest`.
    """

    token_entry: str
    sources: list[dict[str, Any]]
    digest: str


def prepare_prompts(
    data: PromptDataConfig,
    tokenizer: Any,
    template: Template,
    report: Report,
    tools: ToolsOfRow | None = None,
    processor: ImageTokens | None = None,
) -> PreparedPrompts:
    """Parse and tokenize the prompts, or open them from the cache.

    `data.validation_split_percentage` of each entry are held out before overlong ones are dropped.
    Without any such prompts, `data.num_held_out` are sampled.
    Tokens have a cache entry of their own, which stays valid when the files move.

    Args:
        tools: Gives the tool definitions that a prompt is rendered with, in place of its column `tools`.

    Raises:
        DataError: A row or file cannot be used, or no prompt is left.
    """
    encoder = make_encoder(tokenizer, processor)
    sources = open_sources(data, data.path)
    eval_sources = open_eval_sources(data)
    head = "text" if data.format == "text_only" else "prompt"
    for file in (file for source in [*sources, *eval_sources] for file in source.files if file_type(file) == ".txt"):
        report(
            f"data: {file}: taking a prompt of data.prompt_tokens={data.prompt_tokens} tokens from the start of each"
            f" line that begins with a word (for one whole prompt per line, use a .csv with the header `{head}`)"
        )
    reader = PromptReader(data, sources, eval_sources, encoder, template, report, tools)
    table, info, entry = reader.open_cached() or reader.read()

    prompts, eval_prompts = split_prompts(data, table)
    infos = info.sources
    reject_unread_images(data, infos, processor)
    if not prompts:
        raise nothing_left("no prompt is left", infos[: len(sources)], data)
    if eval_sources and not eval_prompts:
        raise nothing_left("no prompt is left to evaluate on", infos[len(sources) :], data)
    report_stats(infos, report, data, "data.max_prompt_length", reader.limit)
    check_marks(data, template, infos)
    if tools is not None:
        report_types(infos, "the environment")
    entries = table.index["source"]
    taken = entries[eval_prompts.row_numbers] if eval_prompts and not eval_sources else None
    trained = entries[np.unique(prompts.row_numbers)]
    report_mixture(data, infos, trained, taken, entries[prompts.row_numbers], report)
    paths = [infos[source]["path"] for source in entries[eval_prompts.row_numbers]]
    held_out = eval_prompts or None
    if data.num_held_out and held_out is None:
        few = f"no prompts are held out of fewer than {FEWEST_ROWS}, so over-optimization can go unnoticed"
        notify("no_held_out", f"{few}. Add prompts, or set data.eval_path")
    return PreparedPrompts(prompts, held_out, infos, info.digest, entry, eval_paths=paths)


def _digest(data: PromptDataConfig, of_images: dict[str, str], progress: RowProgress, *sides: Sequence[Prompt]) -> str:
    """Digest of the settings and of everything that a run takes from the files: tokens, messages and columns."""
    settings = cache.token_settings(data) | of_images
    if isinstance(data.max_prompt_length, AutoLength):  # evaluating one more policy may change the number
        settings["max_prompt_length"] = AUTO
    digest = blake2b(json.dumps(settings, sort_keys=True).encode(), digest_size=16)
    for side in sides:
        digest.update(f"{len(side)}:".encode())
        for prompt in side:
            digest.update(f"{len(prompt.token_ids)}:".encode() + prompt.token_ids.tobytes())
            columns = without_paths(dict(prompt.columns)) if of_images else dict(prompt.columns)
            digest.update(repr((prompt.messages, prompt.text, columns)).encode("utf-8", "surrogatepass"))
            progress.advance(1)
    return digest.hexdigest()


# --- rows


@dataclass(frozen=True)
class CutText(rows.TextRow):
    """A prompt that was cut from a plain text by tokens, which are known so. token_ids (P,)."""

    token_ids: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int32), compare=False)


def prompt_examples(
    data: PromptDataConfig, sources: Sequence[Source], encoder: Encoder, tools: ToolsOfRow | None = None
) -> Iterator[Example]:
    """Every prompt of these sources that is kept."""

    def prompt_rows() -> Iterator[tuple[Source, rows.ParsedRow]]:
        for source, row in parsed_rows(data, sources):
            if not (isinstance(row, rows.TextRow) and row.document):
                yield source, row
                continue
            source.stats.rows -= 1  # its prompts are the rows
            for cut in cut_document(row, encoder, data.prompt_tokens):
                source.stats.rows += 1
                yield source, cut

    def to_example(source: Source, row: rows.ParsedRow) -> Example | str:
        known = [Tokens(row.token_ids, np.zeros(len(row.token_ids), np.bool_))] if isinstance(row, CutText) else []
        text = open_row(row) if tools is None else with_tools(open_row(row), tools)
        may_be_empty = tools is not None  # an environment can supply the whole prompt
        example = Example(source, (text,), sequences=known)
        return example if may_be_empty or any(rows.contents(text)) or example.images else EMPTY

    return read_examples(data, islice(prompt_rows(), data.limit), to_example)


def open_row(row: rows.ParsedRow) -> rows.TrainingRow:
    """What a row leaves to the policy: a raw text to continue, or the dialogue before the assistant's last word, which
    becomes the column `reference` unless the row has one.

    Raises RowError for a pair of raw texts.
    """
    match row:
        case rows.TextRow():
            return row
        case rows.LabelledRow():
            return rows.TextRow(row.text, row.source, with_label(row))
        case rows.DialogueRow():
            prompt, response = rows.split_response(row)
            if response is None:
                return row
            columns = RowColumns({REFERENCE: Reply(response.content), **row.columns}, original_row(row.columns))
            if unused := set(rows.images_in(row.messages)) - set(rows.images_in(prompt)):  # after the last response
                columns.update({name: _without_images(value, unused) for name, value in columns.items()})
            return rows.DialogueRow(prompt, row.source, columns)
        case rows.PromptRow() | rows.RankedRow():
            return rows.DialogueRow(row.prompt, row.source, row.columns)
        case rows.PairRow():
            if row.prompt is None:
                raise RowError(row.source, "two raw texts without a prompt", "name it with data.columns={prompt: ...}")
            return rows.DialogueRow(row.prompt, row.source, row.columns)


def _without_images(value: Any, images: set[ImageRef]) -> Any:
    def is_kept(entry: Any) -> bool:
        return not (isinstance(entry, ImagePath) and entry.image in images)

    if isinstance(value, list):
        return list(filter(is_kept, value))
    return value if is_kept(value) else None


def with_tools(row: rows.TrainingRow, tools: ToolsOfRow) -> rows.DialogueRow:
    """The prompt with the environment's tools. Raises DataError for a prompt that cannot start an episode."""
    if isinstance(row, rows.TextRow):
        raise DataError(f"{row.source}: tools need a conversation, but this is raw text; use a column `prompt`")
    if rows.images_in(row.messages):
        raise DataError(f"{row.source}: has images, which are not supported with tools or an environment")
    if row.messages[-1].is_prefill:
        raise RowError(row.source, "a prefill with tools", "end the prompt with a message that is not the assistant's")
    definitions = tools(row.columns, row.source)
    own, _ = template_inputs(row.columns, row.source)
    names = {tool["function"]["name"] for tool in definitions}
    if missing := [name for tool in own or () if (name := tool.get("function", tool).get("name")) not in names]:
        raise RowError(row.source, "a tool that the environment lacks", f"add {missing[0]!r} to environment.tools")
    return replace(row, columns=RowColumns({**row.columns, rows.TOOLS: definitions}, original_row(row.columns)))


def cut_document(row: rows.TextRow, encoder: Encoder, length: int) -> Iterator[CutText]:
    """A prompt of `length` tokens from the start of each line that begins with a word: what follows there, over line
    ends, in the tokens that the text has from there on. Starts with fewer tokens behind them give none.

    BOS counts as a token. A prompt that would end inside a character ends before it.
    """
    text = row.text
    bos = np.array([] if encoder.bos_id is None else [encoder.bos_id], np.int32)
    starts = [0, *(i + 1 for i, c in enumerate(text) if c == "\n")]
    numbered = [(line, s) for line, s in enumerate(starts, start=1) if s < len(text) and not text[s].isspace()]
    for first in range(0, len(numbered), CHUNK_STARTS):
        chunk = numbered[first : first + CHUNK_STARTS]
        for (line, _), found in zip(chunk, _tokens_from(text, [s for _, s in chunk], encoder, length), strict=True):
            tokens = np.concatenate([bos, found])[:length]
            if len(tokens) < length:
                continue
            words = _decode(encoder, tokens[len(bos) :])
            while words.endswith(HALF_CHARACTER) and len(tokens) > len(bos) + 1:
                tokens = tokens[:-1]
                words = _decode(encoder, tokens[len(bos) :])
            yield CutText(words, f"{row.source}:{line}", row.columns, token_ids=tokens)


def _tokens_from(text: str, starts: list[int], encoder: Encoder, length: int) -> list[np.ndarray]:
    """At least `length` tokens of the text from each start on, or all there are to its end.

    A piece is tokenised that is long enough to give some more, since its own end may be cut into other tokens.
    """
    tokens: list[np.ndarray] = [np.zeros(0, np.int32)] * len(starts)
    width, waiting = CHARS_PER_TOKEN * (length + SPARE_TOKENS), list(range(len(starts)))
    while waiting:
        pieces = [text[starts[i] : starts[i] + width] for i in waiting]
        for i, found in zip(waiting, encode_pieces(encoder, pieces, first=True), strict=True):
            tokens[i] = found
        short = (i for i in waiting if len(tokens[i]) < length + SPARE_TOKENS)
        waiting = [i for i in short if starts[i] + width < len(text)]
        width *= 2
    return tokens


# --- the cache


def cached_table(entry: Path) -> tuple[StoredPrompts, TableInfo] | None:
    """Open parsed prompts in the cache. Returns None if they are absent or corrupt."""
    if (found := cache.load_entry(entry)) is None:
        return None
    try:
        info = TableInfo(**json.loads(found[1][entry.name][Path(TABLE_INFO_FILE).stem].tobytes()))
        return StoredPrompts(MappedFile(entry / TABLE_FILE), entry), info
    except OSError, ValueError, KeyError, TypeError:
        return None


def _store_table(table: StoredPrompts, info: TableInfo, entry: Path) -> StoredPrompts:
    """Return the table's copy in the cache, or the table itself if the cache is read-only or full."""
    try:
        with cache.new_entry(entry) as (folder, _):
            shutil.copyfile(table.file.path, folder / TABLE_FILE)
            (folder / TABLE_INFO_FILE).write_text(json.dumps(info._asdict()), encoding="utf-8")
    except DataError as error:
        log.info("the prompts will be parsed again at the next start: %s", error)
        return table
    cached = cached_table(entry)
    return cached[0] if cached and cached[1] == info else table


@dataclass
class PromptReader:
    """Makes the table of all prompts, with few rows in memory. `of_images`: settings that only images depend on."""

    data: PromptDataConfig
    train_sources: Sequence[Source]
    eval_sources: Sequence[Source]
    encoder: Encoder
    template: Template
    report: Report
    tools: ToolsOfRow | None
    of_images: dict[str, str] = field(default_factory=dict, init=False)
    _may_have_images: bool = field(default=False, init=False)

    @property
    def sources(self) -> list[Source]:
        return [*self.train_sources, *self.eval_sources]

    @property
    def limit(self) -> int:
        """`data.max_prompt_length`. If no model has resolved "auto", there is no limit."""
        return known_length(self.data.max_prompt_length, AutoLength(sys.maxsize))

    def open_cached(self) -> tuple[StoredPrompts, TableInfo, Path | None] | None:
        """What `read` returned for the same inputs, if the cache has it intact."""
        if (cached := cached_table(self._table_entry)) is None:
            return None
        table, info = cached
        entry = cache.cache_root(self.data.cache_dir) / info.token_entry
        if cache.load_entry(entry) is None:
            return None
        self.report(f"data: tokens from the cache {entry}")
        return table, info, entry

    def read(self) -> tuple[StoredPrompts, TableInfo, Path | None]:
        """Parse the files. Returns the prompts, and the cache entry of their tokens."""
        progress = RowProgress("parsing", self.sources, self.data.limit, self.report)
        self._parse(self.train_sources, 0, progress)
        self._parse(self.eval_sources, len(self.train_sources), progress)
        for _, first, _ in self._writer.read(np.flatnonzero(self._writer.index["has_images"])[:1]):
            self.of_images = {"processor": require_processor(self.encoder.processor, first.source).digest}
            self.encoder = self.encoder._replace(has_images=True)
        entry, infos = self._load_tokens()
        table = self._writer.finish()
        progress = RowProgress("hashing", self.sources, self.data.limit, self.report)
        digest = _digest(self.data, self.of_images, progress, *split_prompts(self.data, table))
        info = TableInfo(entry.name if entry else "", infos, digest)
        # Image files can change, appear or vanish while the data files stay the same.
        if entry and not self._may_have_images:
            table = _store_table(table, info, self._table_entry)
        return table, info, entry

    @cached_property
    def _writer(self) -> PromptWriter:
        return PromptWriter()

    def _parse(self, sources: Sequence[Source], first_source: int, progress: RowProgress) -> None:
        def on_media(source: Source, images: Images, fault: str) -> None:
            self._may_have_images = True

        with watching(sources, on_media):
            for example in prompt_examples(self.data, sources, self.encoder, self.tools):
                (row,) = example.texts
                token_ids = example.sequences[0].input_ids if example.sequences else None
                self._writer.add(row, example.digests[0], first_source + example.source.number, token_ids)
                self._may_have_images |= self.data.images == "auto" and _has_image_column(row)
                progress.advance(1)

    def _load_tokens(self) -> tuple[Path | None, list[dict[str, Any]]]:
        """Give the rows their tokens. Returns the cache entry and the statistics of the sources."""
        entry = cache.entry_path(self.data.cache_dir, self._identity(), self.template)
        if found := cache.load_entry(entry):
            self.report(f"data: tokens from the cache {entry}")
            return entry, self._take_tokens(found)
        if not _is_writable(entry.parent):
            self.report(f"data: the prompts are not cached, because {entry.parent} is not writable")
            with tempfile.TemporaryDirectory() as scratch:
                return None, self._take_tokens(self._write(Path(scratch) / entry.name))
        return entry, self._take_tokens(self._write(entry))

    @cached_property
    def _rows_digest(self) -> str:
        return blake2b(self._writer.index["digest"].tobytes(), digest_size=16).hexdigest()

    @cached_property
    def _table_entry(self) -> Path:
        identity = self._inputs | {
            "table": [TABLE_VERSION, __version__],
            "options": repr(vars(self.data) | {"cache_dir": None}),  # the order of data.columns matters
            "auto_length": isinstance(self.data.max_prompt_length, AutoLength),
            "files": [list(map(str, source.files)) for source in self.sources],  # each row names its own
            "tools": self.tools.identity if self.tools else None,
        }
        entry = cache.entry_path(self.data.cache_dir, identity, self.template)
        return entry.parent / TABLES / entry.name

    def _identity(self) -> dict[str, Any]:
        return self._inputs | {"rows": self._rows_digest, "settings": self._inputs["settings"] | self.of_images}

    @cached_property
    def _inputs(self) -> dict[str, Any]:
        """The part of the tokens' identity that is known before parsing."""
        tokenizer = self.encoder.tokenizer
        backend = getattr(tokenizer, "backend_tokenizer", None)
        definition = backend.to_str() if backend else repr((type(tokenizer), sorted(tokenizer.get_vocab().items())))
        return {
            "prompts": CACHE_VERSION,
            "sources": [(source.key, source.digest) for source in self.sources],
            "settings": cache.token_settings(self.data) | {"max_prompt_length": self.limit},
            "template": self.template.identity,
            "tokenizer": blake2b(definition.encode()).hexdigest(),
            "special_tokens": [self.encoder.bos_id, repr(sorted(tokenizer.special_tokens_map.items()))],
        }

    def _examples(self) -> Generator[Example]:
        sources = self.sources
        source_numbers = self._writer.index["source"]
        for number, row, ids in self._writer.read(np.arange(len(source_numbers))):
            known = [Tokens(ids, np.zeros(len(ids), np.bool_))] if len(ids) else []
            yield Example(sources[source_numbers[number]], (_for_template(row),), number=number, sequences=known)

    def _write(self, entry: Path) -> cache.Entry:
        truncated: set[int] = set()
        tokenization = Tokenization(self.data, self.sources, self.encoder, self.template, self.report, "prompt")
        with cache.new_entry(entry) as (folder, info):
            for chunk in tokenization.chunks(self._examples(), partial(self._fit, truncated)):
                if used := [example for example in chunk if example.sequences]:
                    cache.append_columns(folder / "prompts", _columns(used, truncated))
                truncated.clear()
            info |= {"sources": [source.as_info() for source in self.sources]}
        return cache.require_entry(entry)

    def _fit(self, truncated: set[int], example: Example) -> list[Tokens] | str:
        ((ids, trained),) = example.sequences
        if exceeds(example, self.limit):
            if self.data.overlong != "truncate" or example.spans:
                return OVERLONG
            example.source.stats.overlong["truncate"] += 1
            truncated.add(example.number)
            num_bos = int(ids[0] == self.encoder.bos_id)  # the start is removed, but not BOS
            ids = np.concatenate([ids[:num_bos], ids[len(ids) - self.limit + num_bos :]])
        return [Tokens(ids, trained[: len(ids)])] if len(ids) else EMPTY  # a tokenizer may drop characters

    def _take_tokens(self, found: cache.Entry) -> list[dict[str, Any]]:
        info, parts = found
        columns = parts.get("prompts", {})
        self._writer.set_tokens(columns)
        for number, row, ids in self._writer.read(columns["row_numbers"][columns["truncated"]]) if columns else ():
            if isinstance(row, rows.TextRow):
                text = _decode(self.encoder, ids[int(ids[0] == self.encoder.bos_id) :])
                self._writer.replace_row(number, replace(row, text=text))
        infos = [stats | {"path": source.path} for stats, source in zip(info["sources"], self.sources, strict=True)]
        for stats, source in zip(infos, self.sources, strict=True):  # the entry serves every data.cell_types
            stats.pop("cell_types", None)
            stats.update({"cell_types": source.stats.cell_types} if source.stats.cell_types else {})
        return infos


def _for_template(row: rows.TrainingRow) -> rows.TrainingRow:
    """The row without the columns that only rewards read. They can be large, and many rows wait to be tokenized."""
    return replace(row, columns={name: row.columns[name] for name in rows.TEMPLATE_COLUMNS if name in row.columns})


def _has_image_column(row: rows.TrainingRow) -> bool:
    return any(name.strip().lower() in IMAGE_COLUMNS and value for name, value in row.columns.items())


def _columns(examples: list[Example], truncated: set[int]) -> cache.Columns:
    sequences = [example.sequences[0].input_ids for example in examples]
    return {
        "input_ids": np.concatenate(sequences),
        "offsets": np.cumsum([len(ids) for ids in sequences]),
        "row_numbers": np.array([example.number for example in examples]),
        "truncated": np.array([example.number in truncated for example in examples]),
    }


def _is_writable(folder: Path) -> bool:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError:
        return False
    return os.access(folder, os.W_OK)


def _decode(encoder: Encoder, token_ids: np.ndarray) -> str:
    return str(encoder.tokenizer.decode(token_ids.tolist(), clean_up_tokenization_spaces=False))
