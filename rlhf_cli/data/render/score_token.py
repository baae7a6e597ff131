"""End a reward model's input with the token at which its score is read. Training and scoring both tokenize here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Literal, NamedTuple

import numpy as np

from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.render.control_tokens import response_escaper
from rlhf_cli.data.render.templates import DIALOGUE, Template, reply_frame, scored_templates
from rlhf_cli.data.render.tokenize import EncodedRow, Encoder, response_end, row_sequences, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, RowError, TextRow, TrainingRow, images_in

TOKEN = "score_token"  # the entry of a model's config that holds its rule
Rule = Literal["rlhf", "text", "chat_or_text", "transformers", "eos", "last", "before_pad", "as_given"]
SKIPS_PAD = ("text", "chat_or_text", "transformers", "before_pad")
OWN_TEMPLATE = ("chat_or_text", "transformers")


class ScoreToken(NamedTuple):
    """Where a model's score is read; `models/heads/score_token.py` decides it.

    Attributes:
        rule: "rlhf" is the EOS token after the response, for a head that `rlhf rm` made. "text" is the last token of
            `tokenizer(text)` that is not padding. "chat_or_text" uses `apply_chat_template` instead for a conversation.
            So does "transformers", which ends plain text with EOS. For the others, see `foreign_head.SCORE_TOKENS`.
        pad_id: The token that is skipped at the end of an input, if any.
        append_eos: The user's choice for plain text, which overrides the rule.
    """

    rule: Rule = "rlhf"
    pad_id: int | None = None
    append_eos: bool | None = None

    @property
    def settings(self) -> dict[str, str]:
        """The entries to save with the model."""
        return {} if self.rule == "rlhf" else {TOKEN: self.rule}

    def reads_as_rendered(self, template: Template, special_tokens: Mapping[str, str]) -> bool:
        """Whether a conversation reaches the model as its template renders it, rather than ending at an EOS token."""
        if self.rule in ("rlhf", "eos"):
            return False
        if self.rule in ("text", *OWN_TEMPLATE) or not template.add_special_tokens:
            return True
        # A built-in template without an end mark of its own leaves it to the tokenizer's EOS.
        return bool(reply_frame(template, special_tokens).closing.strip())

    def reads_as_text(self, template: Template, is_conversation: bool) -> bool:
        """Whether an input has the tokens of `tokenizer(text)`, before any EOS that `append_eos` adds."""
        if self.rule == "text" or (self.rule == "chat_or_text" and not is_conversation):
            return True
        return self.append_eos is not None and (template.is_plain_text or not is_conversation)

    def saved_templates(self, template: Template, special_tokens: Mapping[str, str]) -> dict[str, str] | None:
        """The chat templates with which transformers reads this token; None if the template itself does that."""
        if self.rule == "as_given" or self.reads_as_rendered(template, special_tokens):
            return None
        if self.rule != "eos":
            return scored_templates(template, special_tokens)
        parts = [
            "{% set written +%}" + template.jinja.removesuffix("\n") + "{%+ endset %}",
            "{% if add_generation_prompt %}{{ written }}",
            "{% elif written.rstrip().endswith(eos_token) %}{{ written.rstrip() }}",
            "{% else %}{{ written.rstrip('\\n') + ' ' + eos_token }}{% endif %}",
        ]
        return {"default": "".join(parts), DIALOGUE: template.jinja}


OWN_TOKEN = ScoreToken()


def tokenize_scored(
    encoder: Encoder, template: Template, token: ScoreToken, rows: Sequence[TrainingRow]
) -> list[EncodedRow | RowError]:
    """Return one sequence for each row, which ends with the scored token, or the reason why it has none."""
    rows = list(map(response_escaper(encoder.tokenizer, template).row, rows))
    results = []
    for is_text, run in groupby(rows, lambda row: token.reads_as_text(template, isinstance(row, DialogueRow))):
        results += (_tokenize_as_text if is_text else _tokenize_by_rule)(encoder, template, token, list(run))
    return results


def _tokenize_as_text(
    encoder: Encoder, template: Template, token: ScoreToken, rows: Sequence[TrainingRow]
) -> list[EncodedRow | RowError]:
    def ended(found: EncodedRow) -> EncodedRow:
        ((ids, trained),) = found.sequences
        if not token.append_eos:
            return _up_to(found, len(ids), token.pad_id)
        if ids[-1] == encoder.eos_id:
            return found
        return found._replace(sequences=[Tokens(np.append(ids, np.int32(encoder.eos_id)), np.append(trained, True))])

    results = tokenize_rows(encoder, template, rows, "published_text")
    return [found if isinstance(found, RowError) else ended(found) for found in results]


def _up_to(found: EncodedRow, end: int, pad_id: int | None) -> EncodedRow:
    """The first `end` tokens, without the padding that they end with."""
    ((ids, trained),) = found.sequences
    while end > 1 and ids[end - 1] == pad_id:
        end -= 1
    return found._replace(sequences=[Tokens(ids[:end], trained[:end])])


def _tokenize_by_rule(
    encoder: Encoder, template: Template, token: ScoreToken, rows: Sequence[TrainingRow]
) -> list[EncodedRow | RowError]:
    special = encoder.tokenizer.special_tokens_map
    if token.rule == "eos":
        return [_tokenize_as_openrlhf(encoder, template, row) for row in rows]
    is_rendered = token.reads_as_rendered(template, special)

    def trimmed(row: TrainingRow, found: EncodedRow) -> EncodedRow:
        end = len(found.sequences[0].input_ids)
        if token.rule == "as_given" and (isinstance(row, TextRow) or not is_rendered):
            text = row.text if isinstance(row, TextRow) else row.messages[-1].text
            if end > 1 and not text.rstrip().endswith(special["eos_token"]):
                end -= 1  # the EOS token that was added
        return _up_to(found, end, token.pad_id)

    results = tokenize_rows(encoder, template, rows, "published_reward" if is_rendered else "reward")
    return [
        found if isinstance(found, RowError) else trimmed(row, found) for row, found in zip(rows, results, strict=True)
    ]


def tokenize_for_training(
    encoder: Encoder, template: Template, token: ScoreToken, rows: Sequence[TrainingRow]
) -> list[EncodedRow | RowError]:
    """Like `tokenize_scored`, with masks that tell the prompt from the response under every rule.

    Other tools tokenize a conversation in one piece, so the mask comes from a second pass in segments.
    """
    scored = tokenize_scored(encoder, template, token, rows)
    if token.reads_as_text(template, is_conversation=True):
        template = template._replace(add_special_tokens=True)
    elif token.rule == "eos" or token.reads_as_rendered(template, encoder.tokenizer.special_tokens_map):
        encoder = encoder if template.bos_text else encoder._replace(bos_id=None)
    else:
        return scored
    escaped = list(map(response_escaper(encoder.tokenizer, template).row, rows))
    segmented = tokenize_rows(encoder, template, escaped, "reward")
    return [_with_mask(found, masked) for found, masked in zip(scored, segmented, strict=True)]


def scored_ending(encoder: Encoder, template: Template, token: ScoreToken) -> np.ndarray:
    """The tokens (T,) that follow the text of a last response, up to the scored one."""
    if token == OWN_TOKEN:
        return response_end(encoder, template, "reward")
    rows = [DialogueRow((Message("user", "a"), Message("assistant", text)), "probe") for text in ("b", "")]
    first, second = tokenize_scored(encoder, template, token, rows)
    if isinstance(first, RowError) or isinstance(second, RowError):
        return response_end(encoder, template, "reward")
    ids = first.sequences[0].input_ids
    return ids[len(ids) - _num_common(ids[::-1], second.sequences[0].input_ids[::-1]) :]


def _with_mask(found: EncodedRow | RowError, masked: EncodedRow | RowError) -> EncodedRow | RowError:
    if isinstance(found, RowError):
        return found
    if isinstance(masked, RowError):
        return masked
    ((ids, trained),) = found.sequences
    ((other_ids, mask),) = masked.sequences
    count = _num_common(ids, other_ids)
    return EncodedRow([Tokens(ids, np.concatenate([mask[:count], trained[count:]]))], masked.notes, found.spans)


def _num_common(first: np.ndarray, second: np.ndarray) -> int:
    return int(np.append(first[: len(second)] != second[: len(first)], True).argmax())


def _tokenize_as_openrlhf(encoder: Encoder, template: Template, row: TrainingRow) -> EncodedRow | RowError:
    """OpenRLHF's reward dataset adds no BOS, drops final line breaks, and puts a space before an EOS that it adds."""
    special = encoder.tokenizer.special_tokens_map
    notes: tuple[str, ...] = ()
    if not (isinstance(row, DialogueRow) and images_in(row.messages)):
        try:
            rendered = row_sequences(row, template, special, "published_reward")
        except RowError as error:
            return error
        notes = rendered.notes
        text = "".join(segment.text for segment in rendered.sequences[0])
        eos = special["eos_token"]
        row = TextRow(text if text.rstrip().endswith(eos) else text.rstrip("\n") + " " + eos, row.source)
    (found,) = tokenize_rows(encoder._replace(bos_id=None), template, [row], "reward")
    return found if isinstance(found, RowError) else found._replace(notes=notes + found.notes)
