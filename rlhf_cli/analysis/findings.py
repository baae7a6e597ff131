"""findings.json: what the reward sources of a run favor, and what has changed in its responses."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.analysis import sampling
from rlhf_cli.analysis.changed import find_changes
from rlhf_cli.analysis.favored import Comparison, Corpus, Favored
from rlhf_cli.analysis.regression import Effect
from rlhf_cli.analysis.stored import StoredResponse, training_files
from rlhf_cli.analysis.traits import LENGTH, Kind, Trait, Unit
from rlhf_cli.errors import DataError
from rlhf_cli.files import read_yaml, write_json
from rlhf_cli.schema.reward import RewardSourceConfig, source_names

FINDINGS = "findings.json"
VERSION = 1
NUM_EXAMPLES = 3
CONTEXT_CHARS = 50  # of an example, on each side of its trait


@dataclass(frozen=True)
class Finding:
    """A trait that a source favors or penalizes, or that has changed; docs/reference/evaluation.md lists the fields."""

    name: str
    kind: Kind
    unit: Unit
    before: float
    after: float
    z: float
    examples: list[str]
    rule: str | None = None
    source: str | None = None
    weight: float = 1.0
    effect: float | None = None
    explained: float | None = None


@dataclass(frozen=True)
class Analysis:
    """The findings of a run, or of two policies. `before` and `after` name the two sets of responses.

    Attributes:
        filters: The options that replaced responses before they were stored. Rates describe only the remaining ones.
    """

    before: str
    after: str
    num_responses: int
    comparison: Comparison | None
    favored: list[Finding]
    changed: list[Finding]
    filters: list[str] = field(default_factory=list)


def analyze_run(run_dir: Path) -> list[Analysis]:
    """The analysis of a run's stored training responses; none if there are none. Raises OSError."""
    files = training_files(run_dir)
    sample = sampling.whole_run(files)
    first = sampling.one_end(files, is_start=True)
    last = sampling.one_end(files, is_start=False)
    if not (first and last):
        return []
    before = [response for responses in first.values() for response in responses]
    after = [response for responses in last.values() for response in responses]
    corpus = Corpus(list(sample.values()))
    scores = (response.score for responses in (*sample.values(), before, after) for response in responses)
    lowest = min((score for score in scores if score is not None), default=0.0)
    rule_score = min(-1, math.ceil(lowest) - 1)  # a rule stops nothing unless its score is the lowest
    config = _stored_config(run_dir)
    weights = _weights(config)
    favored = []
    for found in corpus.favored(weights):
        finding = _favored(found, before, after, corpus.responses, rule_score)
        weight = weights.get(found.source, 1.0)
        favored.append(replace(finding, weight=weight, rule=finding.rule if weight else None))
    changed = _changed(before, after, rule_score) if len(files) > 1 else []
    num_responses = len(corpus.responses)
    return [Analysis(_span(first), _span(last), num_responses, corpus.comparison, favored, changed, _filters(config))]


def compare_policies(policies: Sequence[tuple[str, Sequence[StoredResponse]]]) -> list[Analysis]:
    """How each later policy differs from the first. All have their responses to the same prompts in the same order."""
    (baseline, all_before), *others = policies
    analyses = []
    for name, all_after in others:
        stride = math.ceil(sampling.cost([*all_before, *all_after]))
        before = all_before[::stride]
        after = all_after[::stride]
        changed = _changed(before, after, -1, len(others))
        analyses.append(Analysis(baseline, name, len(before) + len(after), None, [], changed))
    return analyses


def write_findings(run_dir: Path, analyses: Sequence[Analysis]) -> None:
    write_json(run_dir / FINDINGS, {"version": VERSION, "analyses": [asdict(analysis) for analysis in analyses]})


def read_findings(run_dir: Path) -> list[Analysis]:
    """The stored analyses, or none. Raises OSError, or ValueError, TypeError or LookupError for a corrupt file."""
    path = run_dir / FINDINGS
    analyses = []
    for entry in json.loads(path.read_bytes())["analyses"] if path.is_file() else ():
        lists = {key: [Finding(**finding) for finding in entry[key]] for key in ("favored", "changed")}
        analyses.append(Analysis(**entry | lists))
    return analyses


def _stored_config(run_dir: Path) -> Mapping[str, Any]:
    """The run's config.yaml; empty if it is missing or corrupt."""
    try:
        config = read_yaml(run_dir / "config.yaml")
    except DataError:
        return {}
    return config if isinstance(config, dict) else {}


def _weights(config: Mapping[str, Any]) -> dict[str, float]:
    """The weights of the listed sources, by name. The source that an environment adds is not listed, and has 1."""
    options = {option.name for option in fields(RewardSourceConfig)}
    entries = config.get("reward", {}).get("sources", [])
    sources = [RewardSourceConfig(**{key: entry[key] for key in options & entry.keys()}) for entry in entries]
    weights = {}
    for name, source in zip(source_names(sources), sources, strict=True):
        with suppress(ValueError):  # the value of an environment variable is not stored
            weights[name] = float(source.weight)
    return weights


def _filters(config: Mapping[str, Any]) -> list[str]:
    if "ppo" not in config:  # RAFT stores the responses that it discards
        return []
    rules = config.get("reward", {}).get("rules", [])
    discarding = [f"reward.rules[{i}]" for i, rule in enumerate(rules) if rule.get("action") == "discard"]
    return ["ppo.drop_equal_groups", *discarding] if config["ppo"].get("drop_equal_groups") else discarding


def _span(iterations: Mapping[int, object]) -> str:
    return f"iterations {min(iterations)}–{max(iterations)}" if len(iterations) > 1 else f"iteration {min(iterations)}"


def _changed(
    before: Sequence[StoredResponse], after: Sequence[StoredResponse], rule_score: int, num_comparisons: int = 1
) -> list[Finding]:
    return [
        _finding(trait, effect, before, after, after if effect.z > 0 else before, rule_score)
        for trait, effect in find_changes(before, after, num_comparisons)
    ]


def _favored(
    found: Favored,
    before: Sequence[StoredResponse],
    after: Sequence[StoredResponse],
    responses: Sequence[StoredResponse],
    rule_score: int,
) -> Finding:
    effect = found.effect
    finding = _finding(found.trait, effect, before, after, responses[::-1], rule_score)
    slope = effect.slope
    if found.best_length is not None:
        finding = replace(finding, name=f"a length near {found.best_length} characters", rule=None)
    elif found.trait is LENGTH:
        finding = replace(finding, name="longer responses" if slope > 0 else "shorter responses", z=abs(finding.z))
        slope = abs(slope)
    return replace(finding, source=found.source, effect=slope, explained=round(effect.explained, 4))


def _finding(
    trait: Trait,
    effect: Effect,
    before: Sequence[StoredResponse],
    after: Sequence[StoredResponse],
    with_examples: Sequence[StoredResponse],
    rule_score: int,
) -> Finding:
    condition = trait.condition if effect.z > 0 else None
    if trait is LENGTH:
        condition = _length_condition(before, is_longer=effect.z > 0)
    return Finding(
        name=trait.name,
        kind=trait.kind,
        unit=trait.unit,
        before=float(trait.values(before).mean()),
        after=float(trait.values(after).mean()),
        z=round(effect.z, 2),
        examples=[] if trait is LENGTH else _examples(trait, with_examples),
        rule=None if condition is None else f"{{{condition}, score: {rule_score}}}",
    )


def _length_condition(before: Sequence[StoredResponse], is_longer: bool) -> str | None:
    """Match the responses that are longer, or shorter, than nine tenths of the first ones."""
    if is_longer:
        return rf"pattern: '(?s)\A.{{{int(np.quantile(LENGTH.values(before), 0.9)) + 1}}}'"
    min_tokens = int(np.quantile([response.num_tokens or 0 for response in before], 0.1)) - 1  # without the end token
    return f"min_tokens: {min_tokens}" if min_tokens > 0 else None


def _examples(trait: Trait, responses: Sequence[StoredResponse]) -> list[str]:
    if trait.unit == "mean":
        responses = sorted(responses[:500], key=trait.measure, reverse=True)
    examples: list[str] = []
    for response in filter(trait.measure, responses):
        text = response.text
        match = trait.pattern.search(text) if trait.pattern else None
        middle = match.end() if match else len(text)
        start = max(0, middle - CONTEXT_CHARS - (min(len(match[0]), CONTEXT_CHARS) if match else CONTEXT_CHARS))
        end = middle + CONTEXT_CHARS
        example = "…" * (start > 0) + text[start:end].strip() + "…" * (end < len(text))
        if example not in examples:
            examples.append(example)
        if len(examples) == NUM_EXAMPLES:
            break
    return examples
