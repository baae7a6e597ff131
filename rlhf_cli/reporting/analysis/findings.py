"""findings.json: what the reward sources of a run favor, and what has changed in its responses.

Each source's scores are fitted by least squares within groups, adding one trait at a time and controlling for length.
Changes compare the first and the last tenth of the iterations, or up to a third in a short run. Only the policy's own
text counts, and repeated responses to a prompt are skipped.

A trait must explain 0.2% of a source's variance, or change by 3 percentage points (a mean, by 5%). At most 8 favored
traits are listed for each source. At most 20,000 stored responses are analyzed.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from itertools import chain
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_json
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.reward import RewardSourceConfig, source_names
from rlhf_cli.reporting.analysis import sampling
from rlhf_cli.reporting.analysis.advice import RuleAdvisor, rule_text
from rlhf_cli.reporting.analysis.changed import find_changes
from rlhf_cli.reporting.analysis.favored import Comparison, Corpus, Favored
from rlhf_cli.reporting.analysis.regression import Effect, numbered
from rlhf_cli.reporting.analysis.stored import StoredResponse, evaluation_files, training_files
from rlhf_cli.reporting.analysis.traits import LENGTH, Kind, Trait, Unit
from rlhf_cli.store.run_files import read_run_config
from rlhf_cli.store.upgrade import upgrade_finding

FINDINGS = "findings.json"
VERSION = 2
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
    objection: str | None = None


@dataclass(frozen=True)
class Analysis:
    """The findings of a run, or of two policies. `before` and `after` name the two sets of responses.

    Attributes:
        filters: The options that replaced responses before they were stored. Rates describe only the remaining ones.
        rules: The entries of the run's own `reward.rules`, as they are written in an override.
    """

    before: str
    after: str
    num_responses: int
    comparison: Comparison | None
    favored: list[Finding]
    changed: list[Finding]
    filters: list[str] = field(default_factory=list)
    rules: list[str] = field(default_factory=list)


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
    config = _stored_config(run_dir)
    sources = _sources(config)
    weights = _weights(sources)
    rules = config.get("reward", {}).get("rules", [])
    held_out = sampling.whole_run(evaluation_files(run_dir))
    steps = numbered(step for step, responses in held_out.items() for _ in responses)
    scored = [(corpus.responses, corpus.factors), (list(chain(*held_out.values())), [steps])]
    advisor = RuleAdvisor(before, scored, sources, rules)
    favored = []
    for found in corpus.favored(weights):
        weight = weights.get(found.source, 1.0)
        finding = _favored(found, before, after, corpus.responses, advisor if weight else None)
        favored.append(replace(finding, weight=weight))
    changed = _changed(before, after, advisor) if len(files) > 1 else []
    analysis = Analysis(_span(first), _span(last), len(corpus.responses), corpus.comparison, favored, changed)
    return [replace(analysis, filters=_filters(config), rules=list(map(rule_text, rules)))]


def compare_policies(policies: Sequence[tuple[str, Sequence[StoredResponse]]]) -> list[Analysis]:
    """How each later policy differs from the first. All have their responses to the same prompts in the same order."""
    (baseline, all_before), *others = policies
    analyses = []
    for name, all_after in others:
        stride = math.ceil(sampling.cost(chain(all_before, all_after)))
        before = list(all_before[::stride])
        after = list(all_after[::stride])
        changed = _changed(before, after, None, len(others))
        analyses.append(Analysis(baseline, name, len(before) + len(after), None, [], changed))
    return analyses


def write_findings(run_dir: Path, analyses: Sequence[Analysis]) -> None:
    write_json(run_dir / FINDINGS, {"version": VERSION, "analyses": [asdict(analysis) for analysis in analyses]})


def read_findings(run_dir: Path) -> list[Analysis]:
    """The stored analyses, or none. Raises OSError, or ValueError, TypeError or LookupError for a corrupt file."""
    path = run_dir / FINDINGS
    if not is_file(path):
        return []
    stored = json.loads(path.read_bytes())
    analyses = []
    for entry in stored["analyses"]:
        for key in ("favored", "changed"):
            entry[key] = [Finding(**upgrade_finding(finding, stored["version"])) for finding in entry[key]]
        analyses.append(Analysis(**entry))
    return analyses


def _stored_config(run_dir: Path) -> Mapping[str, Any]:
    """The run's config.yaml; empty if it is missing or corrupt."""
    try:
        return read_run_config(run_dir)
    except DataError:
        return {}


def _sources(config: Mapping[str, Any]) -> dict[str, RewardSourceConfig]:
    """Return the listed sources by name. The source that an environment adds is not listed, and has the weight 1."""
    options = {option.name for option in fields(RewardSourceConfig)}
    entries = config.get("reward", {}).get("sources", [])
    sources = [RewardSourceConfig(**{key: entry[key] for key in options & entry.keys()}) for entry in entries]
    return dict(zip(source_names(sources), sources, strict=True))


def _weights(sources: Mapping[str, RewardSourceConfig]) -> dict[str, float]:
    weights = {}
    for name, source in sources.items():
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
    before: Sequence[StoredResponse],
    after: Sequence[StoredResponse],
    advisor: RuleAdvisor | None,
    num_comparisons: int = 1,
) -> list[Finding]:
    return [
        _finding(trait, effect, before, after, after if effect.z > 0 else before, advisor)
        for trait, effect in find_changes(before, after, num_comparisons)
    ]


def _favored(
    found: Favored,
    before: Sequence[StoredResponse],
    after: Sequence[StoredResponse],
    responses: Sequence[StoredResponse],
    advisor: RuleAdvisor | None,
) -> Finding:
    effect = found.effect
    finding = _finding(found.trait, effect, before, after, responses[::-1], advisor)
    slope = effect.slope
    if found.best_length is not None:
        finding = replace(finding, name=f"a length near {found.best_length} characters")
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
    advisor: RuleAdvisor | None,
) -> Finding:
    """Describe a trait. Without an advisor, nothing shows whether it is unwanted, and it gets no rule."""
    rule = None
    objection = None
    if advisor and trait.condition and effect.z > 0:
        objection = advisor.objection(trait)
        rule = None if objection else f"{{{trait.condition}, action: score}}"
    return Finding(
        name=trait.name,
        kind=trait.kind,
        unit=trait.unit,
        before=float(trait.values(before).mean()),
        after=float(trait.values(after).mean()),
        z=round(effect.z, 2),
        examples=[] if trait is LENGTH else _examples(trait, with_examples),
        rule=rule,
        objection=objection,
    )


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
