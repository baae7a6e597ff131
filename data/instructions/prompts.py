"""Choose constraints for a task, and put them into words."""

from __future__ import annotations

import random
import re
from functools import cache
from pathlib import Path

import yaml
from checkers import Constraint, has_word, words_of

DEVELOPMENT_PHRASINGS = 2  # the last ones of each kind
ASIDES = 0.2  # fraction of the prompts with a remark that asks for no form
# Relative frequencies. Kinds that need counting or copying take more examples.
WEIGHTS = {
    "keywords": 5, "forbidden": 3, "max_words": 2, "min_words": 2, "max_sentences": 2, "min_sentences": 2,
    "paragraphs": 6, "bullets": 6, "highlights": 6, "placeholders": 4, "title": 4, "postscript": 4, "ending": 5,
    "quotation": 7, "json": 3, "two_versions": 4, "repeat_request": 6, "uppercase": 4, "lowercase": 6, "no_commas": 9,
}  # fmt: skip
# A prompt has at most one kind of each set.
EXCLUSIVE = [
    {"max_words", "min_words", "max_sentences", "min_sentences", "paragraphs", "bullets", "json", "two_versions"},
    {"uppercase", "lowercase", "json", "repeat_request"},
    {"quotation", "json", "repeat_request", "bullets"},
    {"postscript", "ending", "json", "max_words", "max_sentences"},
    {"json", "no_commas"},
    {"json", "title"},
    {"json", "highlights"},
    {"placeholders", "json", "max_words", "max_sentences"},
    {"repeat_request", "no_commas"},
    {"repeat_request", "max_words", "max_sentences"},
]
BRACKETS = {
    ("<<", ">>"): ["double angle brackets", "doubled angle brackets", "<< and >>"],
    ("[[", "]]"): ["double square brackets"],
    ("==", "=="): ["double equals signs"],
}
SYMBOLS = {"*": "asterisks", "=": "equals signs", "-": "dashes"}
NUMBERS = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"]
CLOSINGS = [
    "That is all for (today|now|this week).", "(Thanks|Thank you) for (reading|listening|your time|your patience).",
    "(Shall|Should|May) I (go on|say more|continue)?", "(See you|Talk to you) (soon|next time|on Monday|tomorrow)!",
    "What (do you think|would you add|comes next)?", "(Good luck|Have fun|Take care)(|, my friend| out there)!",
    "I hope (that|this) (was useful|made you smile|clears things up).", "And (so it goes|the rest is history).",
    "(Write|Call|Come back) (to me |)if you (need more|get stuck|are curious).", "(Over and out|The end|Case closed).",
    "Was (that|this) (clear|helpful|what you wanted)?", "(Stay|Be) (curious|kind|safe|bold)(| and carry on).",
    "Now (it is your turn|you know|go and try it).", "Do you (want|need) (an example|more ideas|a longer version)?",
]  # fmt: skip
COMMON_WORDS = {
    "about", "after", "again", "also", "always", "another", "because", "before", "being", "between", "could", "every",
    "first", "from", "have", "here", "into", "just", "like", "many", "more", "most", "much", "other", "over", "should",
    "some", "such", "than", "that", "their", "them", "then", "there", "these", "they", "this", "those", "through",
    "very", "well", "were", "what", "when", "where", "which", "while", "will", "with", "would", "your",
}  # fmt: skip


@cache
def phrasings() -> dict[str, list[str]]:
    return yaml.safe_load(Path(__file__).with_name("phrasings.yaml").read_text(encoding="utf-8"))


def expand(pattern: str, rng: random.Random) -> str:
    """Replace each (a|b) with one of its choices."""
    return re.sub(r"\(([^()]*\|[^()]*)\)", lambda match: rng.choice(match[1].split("|")), pattern).strip()


def content_words(text: str) -> list[str]:
    words = (word.lower() for word in words_of(text) if word.isalpha() and len(word) > 3)
    return [word for word in dict.fromkeys(words) if word not in COMMON_WORDS]


def choose_kinds(rng: random.Random) -> list[str]:
    """Return one to three kinds that one response can satisfy together."""
    kinds: list[str] = []
    for _ in range(rng.choice([1, 2, 3])):
        excluded = set(kinds).union(*(group for group in EXCLUSIVE if group.intersection(kinds)))
        allowed = [kind for kind in WEIGHTS if kind not in excluded]
        kinds += rng.choices(allowed, [WEIGHTS[kind] for kind in allowed])
    return kinds


def choose_constraint(kind: str, rng: random.Random) -> Constraint:
    """Return a constraint of this kind, without the arguments that depend on the text: `words` and `request`."""
    left, right = rng.choices(list(BRACKETS), [4, 1, 1])[0]
    arguments = {
        "max_words": {"n": rng.choice([20, 25, 30, 40, 50, 60, 75, 100, 150, 250])},
        "min_words": {"n": rng.choice([50, 60, 80, 100])},
        "max_sentences": {"n": rng.choice([2, 3, 4, 5, 6, 8, 10, 15])},
        "min_sentences": {"n": rng.randint(3, 8)},
        "paragraphs": {"n": rng.choice([2, 2, 3, 3, 4, 5]), "divider": rng.choice(["***", "***", "---", "==="])},
        "bullets": {"n": rng.choice([1, 2, 2, 3, 3, 4, 4, 5, 6]), "marker": rng.choice("**-")},
        "highlights": {"n": rng.choice([1, 2, 2, 3, 3, 4, 5])},
        "placeholders": {"n": rng.choice([1, 2, 2, 3, 3, 4, 4, 5, 7, 10])},
        "title": {"left": left, "right": right},
        "postscript": {"marker": rng.choice(["P.S.", "P.S.", "P.P.S", "P.P.S.", "PS:", "N.B."])},
        "ending": {"phrase": expand(rng.choice(CLOSINGS), rng)},
        "two_versions": {"divider": rng.choice("**=-") * rng.choice([4, 5, 6, 6])},
    }
    return {"kind": kind, **arguments.get(kind, {})}


def choose_words(source: str, absent_from: str, rng: random.Random) -> list[str]:
    """Return up to three content words of `source` that `absent_from` lacks."""
    words = [word for word in content_words(source) if not has_word(absent_from, word)]
    return rng.sample(words, min(len(words), rng.choice([1, 2, 2, 3])))


def describe(constraint: Constraint, development: bool, rng: random.Random) -> str:
    """Put a constraint into words."""
    patterns = phrasings()[constraint["kind"]]
    patterns = patterns[-DEVELOPMENT_PHRASINGS:] if development else patterns[:-DEVELOPMENT_PHRASINGS]
    if constraint.get("marker") == "-":  # a prompt that names no bullet gets "*"
        patterns = [pattern.replace("(|, each", "(, each") for pattern in patterns if "{marker}" in pattern]
    fields = constraint | {"colon": ":", "newline": "\n", "example": expand("[(name|address|date|city|price)]", rng)}
    if constraint.get("n", len(NUMBERS)) < len(NUMBERS) and rng.random() < 0.3:
        fields["n"] = NUMBERS[constraint["n"]]
    if "words" in constraint:
        quote = rng.choice(['"', '"', "'", ""])
        *others, last = (f"{quote}{word}{quote}" for word in constraint["words"])
        conjunction = rng.choice([", ", " and " if constraint["kind"] == "keywords" else " or "])
        fields["words"] = ", ".join(others) + conjunction + last if others else last
        fields["noun"] = rng.choice(["word", "keyword", "term"]) + ("s" if others else "")
    if "left" in constraint:
        fields["brackets"] = rng.choice(BRACKETS[constraint["left"], constraint["right"]])
    if "divider" in constraint:
        fields["symbols"] = f"{len(constraint['divider'])} {SYMBOLS[constraint['divider'][0]]}"
    reply = rng.choice(["response", "response", "answer", "reply", "output", "text"])
    text = expand(rng.choice(patterns), rng).replace("REPLY", reply).format(**fields)
    return text[0].upper() + text[1:]


def write_prompt(task: str, constraints: list[Constraint], development: bool, rng: random.Random) -> str:
    """Join a task and its constraints. `repeat_request` comes last, and gets the text before it as its `request`."""
    repeats = [constraint for constraint in constraints if constraint["kind"] == "repeat_request"]
    parts = [describe(constraint, development, rng) for constraint in constraints if constraint not in repeats]
    if rng.random() < ASIDES:
        parts.insert(rng.randint(0, len(parts)), describe({"kind": "aside"}, development, rng))
    constraint_leads = rng.random() < 0.15
    parts.insert(1 if constraint_leads else 0, task)
    prompt = parts[0]
    for part in parts[1:]:
        ends_sentence = prompt.endswith((".", "?", "!", '"'))
        prompt += rng.choice([" ", " ", " ", "\n", "\n\n"] if ends_sentence else ["\n", "\n\n"]) + part
    for constraint in repeats:
        constraint["request"] = prompt
        prompt += rng.choice(["\n", "\n\n"]) + describe(constraint, development, rng)
    return prompt
