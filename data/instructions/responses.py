"""Edit a draft of the model's into a response that satisfies constraints.

The model writes the content. The edits only select its sentences and add form: markup, case, a title, a closing line.
They involve no randomness: greedy decoding produces a mark only where the model can predict its position.
"""

from __future__ import annotations

import json
import math
import re
from typing import NamedTuple

from checkers import Constraint, is_degenerate, trigrams_of, words_of
from prompts import content_words

REFUSAL = re.compile(r"\bsorry\b|\bAI\b|language model|Hugging Face|I (can't|cannot|don't have)")
NUM_SENTENCES = 3  # unless a constraint asks for another length
FIELDS = [
    "To: [name]",
    "From: [your name]",
    "Date: [date]",
    "Place: [address]",
    "Phone: [number]",
    "Email: [email]",
    "Company: [company]",
    "Website: [link]",
    "Time: [time]",
    "Budget: [amount]",
    "Reference: [code]",
    "Deadline: [day]",
]
FIELDS_STEP = 4  # fields come in blocks, since a small model counts badly


class Draft(NamedTuple):
    """A response to a task without constraints.

    Attributes:
        task: The prompt.
        subject: What the task is about, for a title.
        sentences: The response's complete sentences.
        spare: Sentences of another response to the task, for a second version, a postscript or more length.
    """

    task: str
    subject: str
    sentences: list[str]
    spare: list[str]


def without_repeats(sentences: list[str]) -> list[str]:
    """Drop each sentence that starts like an earlier one or repeats its words. Such sentences would teach loops."""
    kept = []
    seen: set[tuple[str, ...]] = set()
    for sentence in sentences:
        opening = tuple(words_of(sentence.lower())[:2])
        trigrams = trigrams_of(sentence)
        if opening not in seen and sum(trigram in seen for trigram in trigrams) <= 1:
            kept.append(sentence)
            seen.update([opening, *trigrams])
    return kept


def split_sentences(text: str) -> list[str]:
    """Return the complete sentences of a text without its markup, or none if the text is unusable."""
    if REFUSAL.search(text) or is_degenerate(text):
        return []
    text = re.sub(r"^(#.*|Subject:.*|Title:.*|.*:\s*)$", "", text, flags=re.MULTILINE)
    text = re.sub(r"^\s*(\d+\.|[-*•]) +|[*\"]", "", text, flags=re.MULTILINE)
    text = re.sub(r"\s*\n\s*", "\n", text).strip()
    sentences = re.findall(r".+?(?<!\b[A-Z])(?<!\b[MD]r)(?<!\bMrs)[.!?](?:\s+|$)", text, re.DOTALL)
    return without_repeats([sentence.strip() for sentence in sentences])


def select_sentences(draft: Draft, by_kind: dict[str, Constraint]) -> list[str]:
    """Return as many of the draft's first sentences as the constraints on length and layout allow."""
    if not by_kind:
        return draft.sentences
    available = without_repeats(draft.sentences + draft.spare)
    if by_kind.keys() & {"min_words", "min_sentences"}:
        return available
    for kind in ("bullets", "paragraphs"):
        if kind in by_kind:
            return available[: by_kind[kind]["n"]]
    if "two_versions" in by_kind:
        return draft.sentences[: NUM_SENTENCES - 1]
    count = max(NUM_SENTENCES, by_kind["highlights"]["n"] if "highlights" in by_kind else 0)
    if "max_sentences" in by_kind:
        count = min(count, by_kind["max_sentences"]["n"] - 1)
    sentences = available[:count]
    while "max_words" in by_kind and len(words_of(" ".join(sentences))) > 0.8 * by_kind["max_words"]["n"]:
        sentences.pop()
    return sentences


def highlight(sentence: str) -> str:
    """Put asterisks around the first content word."""
    words = "|".join(content_words(sentence))
    pattern = rf"(?<![\w'’-])({words})(?![\w'’-])"
    return re.sub(pattern, r"*\1*", sentence, count=1, flags=re.IGNORECASE) if words else sentence


def lay_out(sentences: list[str], by_kind: dict[str, Constraint]) -> str:
    if "highlights" in by_kind:
        sentences = [highlight(sentence) for sentence in sentences]
    if "bullets" in by_kind:
        return "\n".join(f"{by_kind['bullets']['marker']} {' '.join(sentence.split())}" for sentence in sentences)
    if "paragraphs" in by_kind:
        return f"\n\n{by_kind['paragraphs']['divider']}\n\n".join(sentences)
    is_verse = all("\n" in sentence for sentence in sentences[:2])
    return ("\n" if is_verse else " ").join(sentences)


def write_body(draft: Draft, by_kind: dict[str, Constraint]) -> str:
    """Return the main text."""
    body = lay_out(select_sentences(draft, by_kind), by_kind)
    if "two_versions" in by_kind:
        second = lay_out(draft.spare[: NUM_SENTENCES - 1], by_kind)
        body += f"\n\n{by_kind['two_versions']['divider']}\n\n{second}"
    return body


def finish_response(body: str, draft: Draft, by_kind: dict[str, Constraint]) -> str:
    """Add what stands before and after the main text, and apply the constraints on the whole response."""
    parts = []
    subject = draft.subject.rstrip(".")
    if "repeat_request" in by_kind:
        parts.append(by_kind["repeat_request"]["request"])
    if "title" in by_kind:
        title = " ".join(word[0].upper() + word[1:] for word in subject.split())
        parts.append(by_kind["title"]["left"] + title + by_kind["title"]["right"])
    if "placeholders" in by_kind:
        parts.append("\n".join(FIELDS[: FIELDS_STEP * math.ceil(by_kind["placeholders"]["n"] / FIELDS_STEP)]))
    parts.append(body)
    if "postscript" in by_kind and draft.spare:
        remark = " ".join(draft.spare[-1].split())
        parts.append(f"{by_kind['postscript']['marker']} {remark}")
    if "ending" in by_kind:
        parts.append(by_kind["ending"]["phrase"])
    text = "\n\n".join(parts)
    if "json" in by_kind:
        text = json.dumps({"topic": subject, "text": " ".join(text.split())}, indent=2, ensure_ascii=False)
    if "no_commas" in by_kind:
        text = text.replace(",", "")
    if "uppercase" in by_kind:
        text = text.upper()
    if "lowercase" in by_kind:
        text = text.lower()
    return f'"{text}"' if "quotation" in by_kind else text
