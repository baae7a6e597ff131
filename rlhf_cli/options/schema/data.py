"""Options of the `data` section: sources, formats, templates and lengths."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal, get_args

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import (
    AUTO,
    AutoLength,
    FloatOrAuto,
    Length,
    Names,
    Options,
    Unset,
    UnsetFloat,
    opt,
    section,
    unread,
)

MAX_OVERLONG = 0.05  # the fraction of the rows that an automatic length limit may drop
DEFAULT_WINDOW = 512  # with "auto": tokens in a window of a .txt file, and at least in a packed sequence

DataFormat = Literal["auto", "text_only", "text2text", "conversation", "paired", "ranked", "labelled", "prompts", "hh"]
TemplateKeyword = Literal["auto", "hh", "transcript", "chatml", "chatml_tools", "alpaca", "tokenizer", "none"]
TemplateName = TemplateKeyword | str  # the path of a Jinja file
TEMPLATE_EXTENSIONS = (".jinja", ".j2", ".jinja2")
WEIGHT = "weight"  # in data.columns
CELL_READERS = "data that rewards or environments read"
CACHE_HELP = "directory of the token cache; null = $RLHF_CACHE or ~/.cache/rlhf"
AUTO_SPLIT_HELP = (
    "auto = a sample of 10 to 20%, at most 2,000 rows, unless there are under 50 rows or separate evaluation data"
)
SPLIT_HELP = f"percentage of the rows to hold out for evaluation, taken from the end unless sorted; {AUTO_SPLIT_HELP}"
OVERLONG_HELP = f"null = drop it, but stop if an automatic limit drops over {MAX_OVERLONG:.0%} of the rows"
WEIGHTS_HELP = "mixing weights, one per path: how often an epoch sees its rows (0.5 = half of them, 2 = each twice)"


def template_problems(value: str) -> Iterator[Problem]:
    """Check the value of an option named `template`."""
    if value not in get_args(TemplateKeyword) and not value.lower().endswith(TEMPLATE_EXTENSIONS):
        allowed = f"one of {', '.join(get_args(TemplateKeyword))}, or the path of a .jinja file"
        yield Problem("template", f"got {value!r}; allowed: {allowed}")


def _weight_problems(weights: list[float] | None, path: str | list[str] | None) -> Iterator[Problem]:
    paths = [path] if isinstance(path, str) else path or []
    if weights is not None and len(weights) != len(paths):
        yield Problem("weights", f"has {len(weights)} entries, data.path has {len(paths)}; give one weight per path")


@dataclass
class FilterConfig(Options):
    """Filters for code and web text (Codex, arXiv 2107.03374). A row that fails one is dropped and counted."""

    max_mean_line_length: float | None = opt(None, "drop a row with a greater mean line length (Codex: 100)", gt=0)
    max_line_length: int | None = opt(None, "drop a row that has a longer line (Codex: 1000)", gt=0)
    min_alphanumeric_share: float | None = opt(
        None, "drop a row with a smaller fraction of letters and digits", ge=0, le=1
    )
    drop_generated: bool = opt(False, "drop a row whose first lines mark it as generated")


@dataclass
class SourceConfig(Options):
    path: str | list[str] | None = opt(
        None, "file, directory, glob or Hub dataset, or a list of these", names=Names("data", splits=("split",))
    )
    split: str = opt(
        "train", "split of a Hub dataset or of a local copy, e.g. train_sft or train[:10%]; [100:200] also slices files"
    )
    revision: str | None = opt(None, "branch, tag or commit of the Hub datasets in path; per entry: NAME@REVISION")
    format: DataFormat = opt("auto", "format of the rows; auto = detect it from the column names")
    columns: dict[str, str] = opt({}, "maps standard column names to yours, e.g. {prompt: question, response: answer}")
    cell_types: Literal["auto", "typed", "text"] = opt(
        "auto",
        "extra columns of CSV and Excel files, for rewards and environments: auto = a column of numbers or booleans is"
        " converted, unless it is a reference answer or a cell such as 1.10 would change; typed = those too, and JSON;"
        " text = strings",
        before="text",
    )
    limit: int | None = opt(None, "read only this many rows", ge=1)
    on_bad_row: Literal["error", "skip"] = opt("error", "stop at an invalid row, or skip and count it")
    strict: bool = opt(
        True,
        "reject a directory with files that are neither read nor named after a split, and rows that may be misread,"
        " such as those with an unknown label, an unread image or a cell in an unsupported format; false = continue",
        before=False,
    )
    max_row_mb: float | None = opt(
        32.0,
        "a larger row is invalid; counts 2^20 characters in text files and workbooks, and as many bytes in Parquet"
        " and Hub datasets; null = no limit",
        before=None,
        gt=0,
        affects_result=False,
    )
    images: Literal["auto", "ignore"] = opt(
        "auto",
        "auto = read the column images or image, and image parts; ignore = skip columns and message keys with media",
        before="ignore",
    )
    image_dir: str | None = opt(
        None, "folder at which relative image paths start; null = that of the data file", affects_result=False
    )
    image_urls: bool = opt(
        False, "download the images that rows give as http or https URLs into the cache", affects_result=False
    )
    max_image_megapixels: float = opt(
        100.0, "an image with more pixels than this, in millions, is invalid", gt=0, affects_result=False
    )

    def check(self) -> Iterator[Problem]:
        if not self.path:
            yield Problem("path", "is required: a file, directory, glob or Hub dataset, or a list of these")

    @property
    def has_row_weights(self) -> bool:
        return False


@dataclass
class TemplatedSourceConfig(SourceConfig):
    template: TemplateName = opt(
        "auto",
        "chat template: a built-in name, tokenizer, or a .jinja file",
        names="template",
    )
    system_prompt: str | None = opt(
        None,
        "system message of every conversation without its own, saved as the default of the model's chat template;"
        " null = keep the model's default, or save the one that all rows share; '' = remove it",
    )
    chat_template_kwargs: dict[str, Any] = opt(
        {},
        "variables for the chat template, e.g. {enable_thinking: false}; added to those of the model's run; a column"
        " of this name overrides them",
    )
    add_special_tokens: bool | None = opt(
        None,
        "add the BOS and EOS tokens that the chat template omits; null = as in the model's run, else only for built-in"
        " templates, and with images if the processor adds BOS",
        before=True,
    )
    strict_template: bool = opt(
        True,
        "reject a row if the chat template would drop or change a part of it, or join its turns without marks; false ="
        " use what the template renders",
        before=False,
    )

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        yield from template_problems(self.template)


@dataclass
class LearningSourceConfig(TemplatedSourceConfig):
    validation_split_percentage: float = opt(
        0.0, "percentage of the rows to hold out for evaluation, taken from the end unless sorted", ge=0, lt=100
    )
    hold_out_per_path: bool = opt(
        True, "hold out from each entry of a list in path, in whole prompts; false = from all together", before=False
    )
    eval_path: str | list[str] | None = opt(
        None, "separate evaluation data, given like path", names=Names("data", splits=("eval_split", "split"))
    )
    eval_split: str | None = opt(None, "split to evaluate on, of eval_path if given, else of path; null = data.split")

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.validation_split_percentage and (self.eval_path or self.eval_split):
            key = "eval_path" if self.eval_path else "eval_split"
            yield Problem(key, "conflicts with data.validation_split_percentage; set that to 0, or remove this option")

    @property
    def splits_rows(self) -> bool:
        """Whether evaluation rows are to be taken from data.path."""
        return bool(self.validation_split_percentage) or self.samples_rows

    @property
    def samples_rows(self) -> bool:
        """Whether they are sampled by their content, rather than taken from the end."""
        return isinstance(self.validation_split_percentage, Unset) and not (self.eval_path or self.eval_split)

    @property
    def splits_each_path(self) -> bool:
        """Whether data.path has several entries, each of which gives its part of any held-out rows."""
        return self.hold_out_per_path and isinstance(self.path, list) and len(self.path) > 1


@dataclass
class TokenSourceConfig(SourceConfig):
    """Data that becomes token sequences."""

    LENGTH_KEY = "data.max_length"  # how messages name `max_length`; "" if no option sets it

    weights: list[float] | None = opt(None, WEIGHTS_HELP, gt=0)
    max_length: Length = opt(
        "auto",
        "maximum sequence length in tokens",
        ge=2,
    )
    deduplicate: bool = opt(False, "drop exact duplicates of a row")
    allow_missing_prompt: bool = opt(
        False,
        "train pairs without a prompt as plain text, even if other rows have one or an unused column may hold it",
        before=True,
    )
    cache_dir: str | None = opt(None, CACHE_HELP, affects_result=False)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        yield from unread(self, ("cell_types",), CELL_READERS)
        yield from _weight_problems(self.weights, self.path)


@dataclass
class TrainingSourceConfig(TokenSourceConfig, LearningSourceConfig):
    """The data of a supervised stage."""

    validation_split_percentage: FloatOrAuto = opt(0.0, SPLIT_HELP, auto=UnsetFloat(0.0), ge=0, lt=100)
    row_weights: bool = opt(
        True, "a column that `columns` maps to weight multiplies a row's loss; false = it is ignored", before=False
    )

    @property
    def has_row_weights(self) -> bool:
        return self.row_weights and WEIGHT in self.columns


@dataclass
class TextDataConfig(TokenSourceConfig):
    """Plain text and conversations for a language modeling loss."""

    format: Literal[DataFormat, "tokenized"] = opt(  # type: ignore[assignment]  # one more
        "auto", "format of the rows; auto = detect it from the column names"
    )
    row_format: str | None = opt(None, "build plain text from a row's columns, e.g. '{prompt}{label}'")
    loss_on: Literal["auto", "completion", "all"] = opt(
        "auto", "loss mask; auto = the responses of a conversation, all of a plain text, and a tokenized row's own mask"
    )
    packing: bool = opt(False, "pack several short rows into one sequence, without attention between them")
    overlong: Literal["auto", "drop", "truncate", "split"] | None = opt(
        None,
        "what to do with a row over max_length; auto = split plain text into windows, truncate other rows;"
        f" {OVERLONG_HELP}; plain text, and any row under a limit that you set, is then treated as with auto",
    )
    filters: FilterConfig = section(FilterConfig, "filters for code and web text")

    @property
    def overlong_mode(self) -> str | None:
        """`overlong`; None if it and the limit are unset, so that no row may be truncated."""
        return self.overlong or (None if self.max_length == AUTO or isinstance(self.max_length, AutoLength) else AUTO)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.row_format and self.format not in ("auto", "text_only"):
            yield Problem("row_format", f"makes text_only rows, but data.format is {self.format}")


@dataclass
class DataConfig(TextDataConfig, TrainingSourceConfig):
    """The data of SFT."""


@dataclass
class PromptSourceConfig(TemplatedSourceConfig):
    max_prompt_length: Length = opt(
        "auto",
        "maximum prompt length in tokens",
        ge=1,
    )
    overlong: Literal["drop", "truncate"] | None = opt(
        None, f"drop a prompt over max_prompt_length, or truncate it from the left; {OVERLONG_HELP}"
    )
    prompt_tokens: int = opt(16, "length of the prompts taken from a .txt file, one at the start of each line", ge=1)
    deduplicate: bool = opt(False, "drop exact duplicates of a prompt")
    cache_dir: str | None = opt(None, CACHE_HELP, affects_result=False)


@dataclass
class PromptDataConfig(PromptSourceConfig, LearningSourceConfig):
    """The prompts of an RL stage."""

    validation_split_percentage: FloatOrAuto = opt(
        UnsetFloat(0.0),
        "percentage of the rows to hold out for evaluation, taken from the end unless sorted; auto = none, but a"
        " learned reward gets data.num_held_out",
        ge=0,
        lt=100,
    )
    weights: list[float] | None = opt(None, WEIGHTS_HELP, gt=0)
    num_held_out: int = opt(
        0,
        "without other evaluation data: sample this many prompts for evaluation, but at most 20%, and none of fewer"
        " than 50",
        ge=0,
    )

    @property
    def samples_rows(self) -> bool:
        """`num_held_out` samples the prompts instead."""
        return False

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        yield from _weight_problems(self.weights, self.path)


@dataclass
class PtxDataConfig(TextDataConfig):
    """Pretraining data for the auxiliary loss of PPO, needed only if that loss has a weight. Conversations use the
    policy's chat template, and nothing is held out."""

    max_length: int = opt(DEFAULT_WINDOW, "maximum sequence length in tokens", ge=2)

    def check(self) -> Iterator[Problem]:
        if self.path:
            yield from super().check()
        else:
            yield from unread(self, ("cell_types",), CELL_READERS)


@dataclass
class PreferenceDataConfig(TrainingSourceConfig):
    format: Literal["auto", "paired", "ranked", "hh"] = opt(
        "auto", "pairs (paired, or hh for transcripts) or rankings; auto = detect it from the column names"
    )
    overlong: Literal["drop", "truncate"] | None = opt(
        None,
        "drop a row that has a sequence over max_length, or truncate it from the right, where only rm keeps its EOS;"
        f" {OVERLONG_HELP}",
    )


@dataclass
class ComparisonDataConfig(PreferenceDataConfig):
    format: Literal["auto", "paired", "ranked", "labelled", "hh"] = opt(  # type: ignore[assignment]  # one more
        "auto",
        "pairs (paired, or hh for transcripts), rankings or labelled texts; auto = detect it from the column names",
    )
    validation_split_percentage: FloatOrAuto = opt(UnsetFloat(0.0), SPLIT_HELP, ge=0, lt=100)
    split_by: Literal["prompt", "row"] = opt(
        "prompt", "pairs and rankings: hold out whole prompts, or the last rows one by one", before="row"
    )
    split_seed: int = opt(0, "seed of a sampled validation split: auto, or one of labelled texts", ge=0)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.split_by == "row" and self.splits_rows and not self.validation_split_percentage:
            yield Problem("split_by", "row needs a number in data.validation_split_percentage")


@dataclass
class FeedbackDataConfig(PreferenceDataConfig):
    format: Literal["auto", "text2text", "conversation", "paired", "hh"] = opt(  # type: ignore[assignment]  # others
        "auto",
        "labeled responses (text2text, conversation) or pairs (paired, hh); auto = detect it from the column names",
    )
    validation_split_percentage: FloatOrAuto = opt(
        0.0,
        f"percentage of each label to hold out for evaluation, in whole prompts from the end; {AUTO_SPLIT_HELP}",
        auto=UnsetFloat(0.0),
        ge=0,
        lt=100,
    )
