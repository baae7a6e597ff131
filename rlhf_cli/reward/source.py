"""A reward source: texts in, one number for each out.

To add a type, write a class like this one, and name it in a record in options/schema/source_types.py. `key` is the
source's place in the config, for errors. A dry run constructs it, too.

    class Brevity:
        def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
            self.name = name
            self.description = "the fewer characters the better"

        def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
            progress(len(texts))
            return [-float(len(text.response)) for text in texts]
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache, partial
from itertools import groupby, pairwise
from numbers import Real
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from rlhf_cli.data.images import ImageRef, Images
from rlhf_cli.data.parse.transcripts import without_separator
from rlhf_cli.data.reasoning import (
    BLOCKS,
    left_open,
    opening_in_text,
    opening_in_tokens,
    split_reasoning,
    without_leading_reasoning,
)
from rlhf_cli.data.render.builtin_templates import TRANSCRIPT
from rlhf_cli.data.render.renderer import renderer_for
from rlhf_cli.data.render.templates import Template, reply_frame
from rlhf_cli.data.rows import (
    PROMPT_ROW,
    DialogueRow,
    Message,
    images_in,
    plain_prompt,
    response_value,
    transcript,
    written_turns,
)
from rlhf_cli.data.sample import Episode, Sample
from rlhf_cli.data.shown_images import shown_prompt, with_marks
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.models.tokenizer import tokenizer_digest
from rlhf_cli.reward.problems import problem_key

NEUTRAL_RESPONSE = "A response."  # takes a response's place, to see whether a failure is due to it

# Columns in files of responses.
REASONING_MARKS = "reasoning_marks"
STARTS_IN_REASONING = "starts_in_reasoning"
PROMPT_TAIL_TOKENS = 24  # enough to see a reasoning mark at the end of the prompt

Progress = Callable[[int], None]  # called with the number of texts scored since the last call; it may raise to stop


class ResponseFormat(NamedTuple):
    """What a policy's tokens mean, and the text of its template that it generates around a response.

    Attributes:
        lead: Before the response, such as a space.
        trail: Between the response and the end mark, such as the space before Llama 2's EOS.
    """

    tokenizer_digest: str
    template: Template
    lead: str
    trail: str
    tokenizer: Any = None


@dataclass(frozen=True)
class ScoredText:
    """A response to score.

    prompt: the dialogue that it answers, which each model reads in its own template; or raw text that it continues, ""
    for none. columns: the other columns of its row. source: file and line of the row, for messages.

    prompt_ids, response_ids: the policy's tokens, the end token included; None for a response from a file. group: the
    same number for responses that are compared with each other; None groups consecutive responses to one problem.
    """

    prompt: tuple[Message, ...] | str
    response: str
    columns: Mapping[str, Any] = field(default_factory=dict)
    source: str = ""
    format: ResponseFormat | None = None
    prompt_ids: np.ndarray | None = field(default=None, compare=False)
    response_ids: np.ndarray | None = field(default=None, compare=False)
    group: int | None = None
    message: Message | None = None  # a response from a file, whose reasoning and tool calls `response` shows as text

    # With tools, `response` is the text of the final message. steps: the calls and results before it.
    steps: tuple[Message, ...] = ()
    episode: Episode | None = field(default=None, compare=False)  # None for a response from a file
    opening: str = ""  # the start of `response` that the chat template wrote, to open a reasoning block
    starts_in_reasoning: bool = False  # the prompt's own text opens a reasoning block
    own_marks: Sequence[str] = ()  # around reasoning, if the policy's chat template has unusual ones
    stopped_text: str | None = field(default=None, compare=False)  # as sampled, if a stop string ended a single turn
    is_truncated: bool = False

    @cached_property
    def final_answer(self) -> str:
        """The last message without its reasoning and tool calls."""
        return split_reasoning(self._started() + self._with_usual_marks(self.messages[-1].content)).final_answer

    def judged(self, with_reasoning: bool) -> str:
        """The response for a judge, with its tool calls and their results. Only the reasoning that starts a message is
        hidden: marks further on must not let a policy hide text that a user would see."""
        if with_reasoning:
            return self.transcript
        shown = []
        for message in self.messages:
            if message.role == "assistant":
                content = without_leading_reasoning(self._started() + self._with_usual_marks(message.content))
                message = message._replace(reasoning=None, content=content)
            shown.append(message)
        return transcript(shown)

    def without_reasoning(self) -> ScoredText:
        """Return a copy without the reasoning that `judged` hides."""
        started = self._started()
        shown = tuple(self._without_reasoning(message, started) for message in self.messages)
        prompt = self._prompt_without_reasoning(started)
        if shown == self.messages and prompt == self.prompt:
            return self
        return replace(
            self,
            prompt=prompt,
            steps=shown[:-1],
            message=self.message and shown[-1],
            response=shown[-1].text,
            opening="",
            starts_in_reasoning=False,
        )

    def _without_reasoning(self, message: Message, started: str = "") -> Message:
        if message.role != "assistant":
            return message
        whole = started + self._with_usual_marks(message.content)
        shown = without_leading_reasoning(whole)
        return message._replace(reasoning=None, content=message.content if shown == whole else shown)

    def _prompt_without_reasoning(self, started: str) -> tuple[Message, ...] | str:
        """Remove the part of the response's reasoning that is in the prompt: an opening mark, or a prefill."""
        if isinstance(self.prompt, str):
            return self.prompt.removesuffix(started)
        if not self.prompt:
            return self.prompt
        *earlier, last = self.prompt
        if not last.is_prefill:
            return (*earlier, last._replace(content=last.content.removesuffix(started)))
        prefill = self._without_reasoning(last)
        return (*earlier, prefill) if prefill.content else tuple(earlier)

    def _with_usual_marks(self, text: str) -> str:
        marks = self.own_marks or self.columns.get(REASONING_MARKS)
        if not (isinstance(marks, list | tuple) and len(marks) == 2 and text.lstrip().startswith(str(marks[0]))):
            return text
        return text.replace(str(marks[0]), "<think>", 1).replace(str(marks[1]), "</think>", 1)

    def _started(self) -> str:
        """The start of the last message, where the prompt has it and the response has to end it."""
        last = Message("user", self.prompt) if isinstance(self.prompt, str) else next(reversed(self.prompt), None)
        if last is None or self.steps:
            return ""
        if last.is_prefill:
            return "<think>" if last.reasoning and not last.content else left_open(last.content)
        if self.starts_in_reasoning or self.columns.get(STARTS_IN_REASONING) is True:
            return opening_in_tokens(last.content)
        is_ours = self.prompt_ids is not None or PROMPT_ROW in self.columns  # then the response has its opening mark
        return "" if is_ours or self.messages[-1].reasoning is not None else opening_in_text(last.content)

    @property
    def messages(self) -> tuple[Message, ...]:
        """Everything after the prompt."""
        return (*self.steps, self.message or Message("assistant", self.response))

    @property
    def transcript(self) -> str:
        """The response with its tool calls and their results."""
        return transcript(self.messages) if self.uses_tools else self.response

    @property
    def mark_columns(self) -> dict[str, Any]:
        """What a file needs besides the response, to tell where its reasoning ends."""
        if self.starts_in_reasoning:
            return {STARTS_IN_REASONING: True}
        return {REASONING_MARKS: list(self.own_marks)} if self.own_marks else {}

    @property
    def has_crashed(self) -> bool:
        """Whether its environment crashed. A file of responses says so in the column `ending`."""
        if self.episode is not None:
            return self.episode.has_crashed
        return self.response_ids is None and self.columns.get("ending") == "crash"

    @property
    def uses_tools(self) -> bool:
        return self.episode is not None or bool(self.steps)

    @property
    def conversation(self) -> DialogueRow:
        """Prompt and response as messages, with the tools and template arguments of the row."""
        assert not isinstance(self.prompt, str), "raw text has no messages"
        # An agent's answer replaces the turn that it was made from, since templates may require alternating roles.
        steps = [step for step, after in pairwise(self.messages) if not step.role == after.role == "assistant"]
        final = self.messages[-1]
        if len(steps) < len(self.steps):
            final = final._replace(extra=None, train=None)
        return DialogueRow((*self.prompt, *steps, final), self.source, self.columns, len(self.prompt))

    @property
    def response_value(self) -> str | list[dict[str, Any]]:
        """The response for an output file: text, or a message if it has reasoning or tool calls."""
        if self.uses_tools:
            return [message.as_dict() for message in self.messages]
        return self.response if self.message is None else response_value(self.message)

    @property
    def plain_prompt(self) -> str:
        """The prompt as text without a template."""
        return self.prompt if isinstance(self.prompt, str) else plain_prompt(self.prompt)

    @property
    def shown_prompt(self) -> str:
        """`plain_prompt` with the names of its images."""
        return self.prompt if isinstance(self.prompt, str) else shown_prompt(self.prompt)

    @property
    def images(self) -> Images:
        """Those of the whole conversation, in order."""
        return () if isinstance(self.prompt, str) else images_in((*self.prompt, *self.messages))

    def with_messages(self, change: Callable[[Message], Message]) -> ScoredText:
        """A copy in which every message is changed. Raw text has no messages."""
        if isinstance(self.prompt, str):
            return self
        final = change(self.messages[-1])
        return replace(
            self,
            prompt=tuple(map(change, self.prompt)),
            steps=tuple(map(change, self.steps)),
            message=final if self.message or final.reasoning is not None else None,
            response=self.response if final == self.messages[-1] else final.text,
        )

    def with_marks(self, mark: Callable[[ImageRef], str]) -> ScoredText:
        """A copy with a text in the place of each image."""
        return self.with_messages(lambda message: with_marks([message], mark)[0]) if self.images else self

    def with_neutral_response(self) -> ScoredText:
        """Another response to the same row, as a file would have it."""
        return ScoredText(self.prompt, NEUTRAL_RESPONSE, self.columns, self.source, group=self.group)

    def without_images(self) -> ScoredText:
        return self.with_messages(lambda message: message._replace(images=())) if self.images else self


class TrainerState(NamedTuple):
    """How far training is, in iterations. The fields are named as in the `trainer_state` of TRL's reward functions."""

    global_step: int = 0
    max_steps: int = 1
    epoch: float = 0.0


@dataclass
class RunContext:
    """The run that the sources score for. Without `run_dir` they store nothing.

    Attributes:
        has_images: Some rows of the data have images, though perhaps none of the current batch.
        batch_size, normalizes_models: As in the section `reward`.
        device: For models. None in a dry run, which loads no weights and starts no sandbox.
        load_model: Replaces `load_classifier`; see `LoadModel`.
    """

    run_dir: Path | None = None
    rank: int = 0
    trainer_state: Callable[[], TrainerState] = TrainerState
    has_images: bool = False
    batch_size: int = 16
    normalizes_models: bool = False
    device: torch.device | None = None
    load_model: Callable[..., Any] | None = None


@dataclass
class Stats:
    """What a source has observed since its metrics were last logged: counts, and sums of values to average."""

    counts: defaultdict[str, float] = field(default_factory=partial(defaultdict, float))
    sums: dict[str, tuple[float, int]] = field(default_factory=dict)

    def count(self, **amounts: float) -> None:
        for name, amount in amounts.items():
            self.counts[name] += amount

    def observe(self, name: str, total: float, count: int = 1) -> None:
        """Add `count` values with this total to a mean."""
        earlier_total, earlier_count = self.sums.get(name, (0.0, 0))
        self.sums[name] = (earlier_total + total, earlier_count + count)

    def add(self, other: Stats) -> None:
        self.count(**other.counts)
        for name, (total, count) in other.sums.items():
            self.observe(name, total, count)

    def metrics(self) -> dict[str, float]:
        means = {name: total / count for name, (total, count) in self.sums.items()}
        return {**self.counts, **means}


class RewardSource(Protocol):
    """A source of rewards. `name` is unique in a run, and `description` is shown to the user.

    Optional attributes:
        needs: For each required column, the names it may have. See `Rewards.check_columns`.
        stats: A `Stats`, logged as `reward_stats/NAME/...`.
        calls: For a source that may compare the texts of a call: a method that divides texts into the slices that it
            scores together, or returns None. Other sources get any subset.
    """

    name: str
    description: str

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        """A finite number for each text, or NaN where the source has no score for it. Raises RlhfError."""


def describe_text(text: ScoredText, index: int) -> str:
    """How messages name a text: its number in the batch, its row, and how it starts."""
    row = f" ({text.source})" if text.source else ""
    return f"sample {index}{row}, which starts {(text.shown_prompt or text.response)[:60]!r}"


def check_rewards(values: Any, texts: Sequence[ScoredText], who: str, nan_is_none: bool = False) -> list[float]:
    """The result of a user's function or server as one float per text. None, "does not apply", becomes NaN.

    Args:
        who: Names the source in messages.
        nan_is_none: Accept NaN for None, as TRL does. Otherwise it is taken for an arithmetic error.

    Raises:
        RunFailed: The result is anything else.
    """
    if hasattr(values, "tolist"):  # arrays and tensors
        values = values.tolist()
    if not isinstance(values, list | tuple):
        raise RunFailed(
            f"{who} must return a list of {len(texts)} numbers, got {type(values).__name__}: {values!r:.80}"
        )
    if len(values) != len(texts):
        raise RunFailed(f"{who} must return one number per response: {len(texts)} responses, {len(values)} numbers")
    rewards = []
    for index, value in enumerate(values):
        value = value.item() if hasattr(value, "item") and getattr(value, "ndim", 1) == 0 else value
        if value is None or (nan_is_none and isinstance(value, float) and math.isnan(value)):
            rewards.append(math.nan)
            continue
        try:
            number = float(value) if isinstance(value, Real) else math.nan
        except OverflowError:  # an integer beyond all floats
            number = math.inf
        if not math.isfinite(number):
            raise RunFailed(
                f"{who} returned {value!r:.60} for {describe_text(texts[index], index)};"
                " allowed: a finite number, or None"
            )
        rewards.append(number)
    return rewards


def response_format(tokenizer: Any, template: Template) -> ResponseFormat:
    """The format of a policy with this tokenizer and template."""
    try:
        lead, closing = reply_frame(template, tokenizer.special_tokens_map)
    except DataError:  # the template writes dialogues in another form than prompts: nothing can be told apart
        lead = closing = ""
    trail = min((closing.partition(mark)[0] for mark in (tokenizer.eos_token, *template.stop) if mark), default="")
    return ResponseFormat(tokenizer_digest(tokenizer, with_pad=False), template, lead, trail, tokenizer)


def scored_response(sample: Sample, format: ResponseFormat) -> ScoredText:
    """What reward sources see of a sample."""
    prompt = sample.prompt
    text = ScoredText(
        prompt=prompt.text if prompt.messages is None else prompt.messages,
        response=_without_frame(sample, format),
        columns=sample.columns,
        source=prompt.source,
        format=format,
        prompt_ids=sample.prompt_ids,
        response_ids=np.concatenate([sequence.response_ids for sequence in sample.sequences]),
        group=sample.group,
        is_truncated=not sample.is_finished,
    )
    if (episode := sample.episode) is not None:
        *steps, final = episode.messages
        response = final._replace(tool_calls=()).text
        return replace(
            text, prompt=episode.prompt, response=response, message=final, steps=tuple(steps), episode=episode
        )
    text = _with_reasoning_marked(text, format)
    return replace(text, stopped_text=sample.text) if sample.ending == "stop" else text


def _without_frame(sample: Sample, format: ResponseFormat) -> str:
    """The sampled text without the parts that belong to the template, which would render them a second time."""
    messages = sample.prompt.messages
    if messages is None:
        return sample.text
    text = sample.text.removesuffix(format.trail) if sample.is_finished else sample.text
    if format.template.keeps_transcripts and written_turns([messages[-1], Message("assistant", text[1:])])[1] == text:
        return text[1:]  # the space after "Assistant:"
    if format.template.jinja == TRANSCRIPT and not messages[-1].is_prefill:
        return without_separator(text)
    return text if messages[-1].is_prefill else text.removeprefix(format.lead)


def _with_reasoning_marked(text: ScoredText, format: ResponseFormat) -> ScoredText:
    """Make a generated response show its reasoning without its prompt's tokens, which a file does not keep."""
    assert text.prompt_ids is not None
    if not isinstance(text.prompt, str) and text.prompt[-1].is_prefill:
        return text
    tail = _decoded(format, tuple(text.prompt_ids[-PROMPT_TAIL_TOKENS:].tolist()))
    if opening := opening_in_tokens(tail):
        own_end = text.plain_prompt.rstrip()[-len(opening.strip()) - 4 :]  # the tag and what precedes it
        if opening_in_tokens(own_end) and tail.rstrip().endswith(own_end):  # a function sees the tag in the prompt
            return replace(text, starts_in_reasoning=True)
        return replace(text, response=opening + text.response, opening=opening)
    mark, closing = _reasoning_marks(format)
    opening = tail[tail.rindex(mark) :] if tail.rstrip().endswith(mark) else ""
    if mark in BLOCKS or not (opening or text.response.lstrip().startswith(mark)):
        return text
    return replace(text, response=opening + text.response, opening=opening, own_marks=(mark, closing))


@lru_cache(maxsize=1)  # the responses to a prompt are consecutive
def _decoded(format: ResponseFormat, token_ids: tuple[int, ...]) -> str:
    return format.tokenizer.decode(list(token_ids))


@lru_cache(maxsize=1)
def _reasoning_marks(format: ResponseFormat) -> tuple[str, str]:
    block = renderer_for(format.template, format.tokenizer.special_tokens_map).reasoning_block
    return block.opening.strip(), block.closing.strip()


def stored_response(sample: Sample, text: ScoredText) -> dict[str, Any]:
    """The columns of a response in a file in samples/, from which `rlhf score` gets the text that training scored."""
    return {"response": text.response if sample.episode is None else sample.value, **text.mark_columns}


def group_indices(texts: Sequence[ScoredText], needs: Sequence[tuple[str, ...]] = ()) -> list[list[int]]:
    """The indices of the texts in each group; see `problem_key`. Raw texts without a prompt are grouped by row."""

    def key(index: int) -> Any:
        text = texts[index]
        return problem_key(text.prompt or text.source, text.columns, needs) if text.group is None else text.group

    return [list(indices) for _, indices in groupby(range(len(texts)), key)]


def pack_groups(group_sizes: Iterable[int], size: int, is_strict: bool = False) -> list[slice]:
    """Divide consecutive groups into batches of whole groups with at most `size` texts.

    A larger group is a batch of its own, or with `is_strict` several.
    """
    batches: list[slice] = []
    end = 0
    for group_size in group_sizes:
        start = end
        end += group_size
        if batches and end - batches[-1].start <= size:
            start = batches.pop().start
        step = size if is_strict else end - start
        batches += [slice(first, min(first + step, end)) for first in range(start, end, step)]
    return batches
