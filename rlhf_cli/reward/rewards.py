"""Open the reward sources of a config, check their data and call them; `open_reward` does so from Python."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.common.notices import notify
from rlhf_cli.common.user_code import LoadedFunction
from rlhf_cli.data.parse.cells import report_types
from rlhf_cli.data.parse.messages import parse_prompt
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.prompts.sequence import PromptColumns
from rlhf_cli.data.rows import Message, RowColumns
from rlhf_cli.distributed.device import CPU, device_or_cpu, start_gpu
from rlhf_cli.errors import ConfigError, DataError, Problem
from rlhf_cli.options.schema import RewardConfig, build
from rlhf_cli.options.schema.reward import ScorePlan, source_names
from rlhf_cli.options.schema.where import conditions, describe_where
from rlhf_cli.reward.code.source import CodeSource
from rlhf_cli.reward.columns import column_of
from rlhf_cli.reward.environment import EPISODE_ARGUMENTS
from rlhf_cli.reward.function.conventions import IMAGE_ARGUMENTS
from rlhf_cli.reward.function.source import FunctionSource
from rlhf_cli.reward.http import HttpSource
from rlhf_cli.reward.model.info import RewardModelInfo, check_reads_images
from rlhf_cli.reward.model.source import LoadModel, ModelSource
from rlhf_cli.reward.rouge import RougeSource
from rlhf_cli.reward.shaping import Response, Scores, shape, with_worst_grades
from rlhf_cli.reward.source import Progress, RewardSource, RunContext, ScoredText, Stats, TrainerState, describe_text
from rlhf_cli.reward.where import applies, matches, prompt_text, score_applicable

STATS = "reward_stats"  # prefix of the metrics in `Rewards.take_metrics`


@dataclass
class Rewards:
    """The open sources of a config, in its order."""

    config: RewardConfig
    sources: list[RewardSource]
    names: list[str]
    context: RunContext = field(default_factory=RunContext)
    stats: defaultdict[str, Stats] = field(default_factory=lambda: defaultdict(Stats))

    def bind(self, run_dir: Path, rank: int, trainer_state: Callable[[], TrainerState] = TrainerState) -> None:
        """Let the sources store verdicts and logs in the run directory, and see how far training is."""
        self.context.run_dir = run_dir.absolute()  # a judge's thread writes while a function may change directory
        self.context.rank = rank
        self.context.trainer_state = trainer_state

    def describe(self, texts: Callable[[], Iterable[ScoredText]] = tuple, has_tools: bool = False) -> dict[str, str]:
        """Map "reward NAME" to a line for the user. `texts` reads the data, which decides a function's arguments."""
        lines = {}
        for name, settings, source in zip(self.names, self.config.sources, self.sources, strict=True):
            line = source.description
            if isinstance(source, FunctionSource):
                first = list(islice(filter(partial(applies, settings), texts()), 1))
                line += f" with {source.describe_form(first, has_tools)}"
            line += "" if settings.weight == 1 else f", weight {settings.weight:g}"
            lines[f"reward {name}"] = line + (f", where {describe_where(settings.where)}" if settings.where else "")
        return lines

    def subset(self, held_out_only: bool) -> Rewards:
        """The same open sources, as far as their option `held_out_only` has this value."""
        numbers = [i for i, source in enumerate(self.config.sources) if source.held_out_only == held_out_only]
        config = replace(self.config, sources=[self.config.sources[i] for i in numbers])
        return replace(
            self, config=config, sources=[self.sources[i] for i in numbers], names=[self.names[i] for i in numbers]
        )

    def check_prompts(self, train: Sequence[Prompt], held_out: Sequence[Prompt] | None, has_tools: bool) -> None:
        """Raise DataError if a source cannot score the prompts that it will get, before generation starts."""
        for rewards, prompts in ((self.subset(held_out_only=False), train), (self, held_out)):
            if prompts:
                rewards.check_columns(PromptColumns(prompts), has_tools)
                rewards.check_tests(map(prompt_text, prompts))
                rewards.check_references(map(prompt_text, prompts))

    @property
    def has_central_source(self) -> bool:
        """Whether all ranks must score the same texts together, with `reward.distributed.score_on_all_ranks`."""
        return any(source.kind.is_central for source in self.config.sources)

    def score(self, texts: Sequence[ScoredText], progress: Progress = lambda scored: None) -> Scores:
        """Score N texts in this process. Each source reports to `progress`, so it counts to N * len(sources)."""
        by_source = {
            source.name: torch.tensor(score_applicable(settings, source.score, texts, progress), dtype=torch.float64)
            for settings, source in zip(self.config.sources, self.sources, strict=True)
        }
        self.add_stats(self.take_source_stats())
        return self.combine(texts, by_source)

    def combine(self, texts: Sequence[ScoredText], by_source: dict[str, Tensor]) -> Scores:
        """Apply the weights and clipping, and count the unscored texts. A refused one gets the worst grade."""
        config = self.config
        responses = LazyMap(lambda text: Response(text.response, text.has_crashed, columns=text.columns), texts)
        plan = ScorePlan(config.sources, config.clip, config.has_running_moments)
        scores = shape(plan, with_worst_grades(config.sources, by_source), responses)._replace(given=by_source)
        if (unscored := scores.score.isnan()).any():
            self.stats[""].counts["unscored"] += int(unscored.sum())
            first = int(unscored.nonzero()[0])
            count = f"{int(unscored.sum())} of {len(texts)} responses are unscored"
            cause = "no source applies, a judge gave no verdict, or a reward model's context length is too short"
            notify(
                "unscored", f"{count} ({cause}); the first is {describe_text(texts[first], first)}", subject="responses"
            )
        return scores

    def take_source_stats(self, skipped: Collection[str] = ()) -> dict[str, Stats]:
        """Remove and return what the sources in this process have counted."""
        taken = {}
        for source in self.sources:
            if hasattr(source, "stats") and source.name not in skipped:
                taken[source.name] = source.stats
                source.stats = Stats()
        return taken

    def add_stats(self, stats: Mapping[str, Stats]) -> None:
        for name, more in stats.items():
            self.stats[name].add(more)

    def export_stats(self) -> dict[str, Any]:
        """What `take_metrics` would report on, as JSON values to store with the scores that it describes."""
        return {name: {"counts": dict(stats.counts), "sums": dict(stats.sums)} for name, stats in self.stats.items()}

    def restore_stats(self, exported: Mapping[str, Any]) -> None:
        """Replace the statistics with those from `export_stats`."""
        self.stats.clear()
        for name, stored in exported.items():
            self.stats[name].add(Stats(**stored))

    def take_metrics(self) -> dict[str, float]:
        """Timeouts, requests, tokens and the metrics of reward functions since the last call."""
        metrics: dict[str, float] = {}
        for source, stats in self.stats.items():
            prefix = f"{STATS}/{source}" if source else STATS
            metrics |= {f"{prefix}/{name}": value for name, value in stats.metrics().items()}
        self.stats.clear()
        return metrics

    @property
    def needs(self) -> list[tuple[str, ...]]:
        """For each column that a source requires or selects its rows by, the names it may have."""
        selecting = [(name,) for source in self.config.sources for name in conditions(source.where)]
        return [*(names for source in self.sources for names in getattr(source, "needs", ())), *selecting]

    def check_columns(self, rows: Sequence[Mapping[str, Any]] | PromptColumns, has_tools: bool = False) -> None:
        """Raise DataError if none of a source's prompt rows has a column that it needs, before generation starts."""
        for settings, source in zip(self.config.sources, self.sources, strict=True):
            is_own = partial(matches, settings.where)
            for names in getattr(source, "needs", ()) if any(map(is_own, rows)) else ():
                if has_tools and names[0] in EPISODE_ARGUMENTS:
                    continue
                if self.context.has_images and names[0] in IMAGE_ARGUMENTS:
                    continue
                texts = (ScoredText("", "", row, response_ids=np.zeros(0)) for row in filter(is_own, rows))
                if not any(column_of(text, name) is not None for text in texts for name in names):
                    columns = ", ".join(sorted({name for row in filter(is_own, rows) for name in row}))
                    data = f"data where {describe_where(settings.where)}" if settings.where else "data"
                    raise DataError(
                        f"reward source {source.name!r} needs the column {' or '.join(names)}; besides the prompt the"
                        f" {data} has {columns or 'no column'}. Map one with data.columns={{{names[0]}: ...}}"
                    )

    def expect_data(self, infos: Sequence[Mapping[str, Any]], has_images: bool = False) -> None:
        """Prepare for the data, and warn of the table columns that user code gets. Call it before `check_columns`.

        Raises:
            ModelError: Some rows have images, which a reward model can neither read nor is set to ignore.
        """
        self.context.has_images = has_images
        for settings, source in zip(self.config.sources, self.sources, strict=True):
            if isinstance(source, HttpSource):
                report_types(infos, source.who)
            elif isinstance(source, FunctionSource):
                report_types(infos, f"reward source {source.name!r}", source.takes_column)
            elif has_images and isinstance(source, ModelSource):
                source.expect_images()
            elif has_images and isinstance(source, RewardModelInfo):
                check_reads_images(settings, source)

    def check_tests(self, texts: Iterable[ScoredText]) -> None:
        """Raise DataError, naming the rows, if a code source cannot run the tests of some. No test is run."""
        if code := [source for source in self.sources if isinstance(source, CodeSource)]:
            code[0].check_rows(text for text in texts if any(applies(source.config, text) for source in code))

    def check_references(self, texts: Iterable[ScoredText]) -> None:
        """Raise DataError for the first row whose reference a ROUGE source cannot use."""
        pairs = zip(self.config.sources, self.sources, strict=True)
        rouge = [(settings, source) for settings, source in pairs if isinstance(source, RougeSource)]
        for index, text in enumerate(texts if rouge else ()):
            for settings, source in rouge:
                if applies(settings, text):
                    source.reference_of(text, index)


def nan_to_none(values: Tensor | np.floating) -> Any:
    """A scalar or a vector of scores as JSON holds it, with None for a missing score."""
    plain: Any = values.tolist()
    if isinstance(plain, list):
        return [None if math.isnan(value) else value for value in plain]
    return None if math.isnan(plain) else plain


def open_rewards(
    config: RewardConfig, device: torch.device | None, load: LoadModel | None = None, skips_models: bool = False
) -> Rewards:
    """Open the sources of a config, models on `device`. `skips_models` omits them; that is only for checks.

    Without a device models are found and checked, but not loaded, and the result has descriptions only.
    Raises RlhfError for a source that cannot be opened.
    """
    sources = []
    names = []
    context = RunContext(
        batch_size=config.batch_size, normalizes_models=config.normalizes_models, device=device, load_model=load
    )
    for number, (name, source) in enumerate(zip(source_names(config.sources), config.sources, strict=True)):
        if not (skips_models and source.is_model):
            construct = resolve_name(f"rlhf_cli.reward.{source.kind.constructor}")
            sources.append(construct(source, name, f"reward.sources[{number}]", context))
            names.append(name)
    context.load_model = None  # as a method of the caller, it would keep the caller's models in a reference cycle
    kept = [source for source in config.sources if not (skips_models and source.is_model)]
    return Rewards(replace(config, sources=kept), sources, names, context)


# --- from Python


def open_reward(
    path: str | Path | Callable[..., Any] | None = None,
    *,
    normalize: bool = False,
    clip: float | None = None,
    batch_size: int = 16,
    device: str | torch.device | None = None,
    **options: Any,
) -> Scorer:
    """Open one reward source, to score responses in this process.

    Args:
        path: A reward model (run directory, local directory or Hub ID), or a reward function.
        normalize, clip, batch_size: As the options of the section `reward`.
        device: None = the GPU, if there is one.
        options: Further options of an entry of `reward.sources`, such as `type`, `label` or `url`.

    Raises:
        RlhfError: The source cannot be opened.

    Example:
        open_reward("runs/rm").score(["Name a prime."], ["Seven."])
        open_reward("runs/mood", type="classifier", label="happy").score(None, ["Hey!"])
    """
    source: dict[str, Any] = {"function" if callable(path) else "path": path, **options}
    if callable(source.get("function")):
        source = {"type": "function", **source, "function": LoadedFunction.of(source["function"])}
    given = {"sources": [source], "normalize": normalize, "clip": clip, "batch_size": batch_size}
    config = build(RewardConfig, given)
    if normalize and not config.sources[0].is_model:
        raise ConfigError(Problem("normalize", "scales only a reward model; remove it, and scale the scores yourself"))
    return Scorer(open_rewards(config, _scoring_device(config, device)))


def _scoring_device(config: RewardConfig, requested: str | torch.device | None) -> torch.device:
    """The device of `open_reward`. Only a model starts a GPU."""
    if not config.sources[0].is_model:
        return CPU
    if not requested:
        return device_or_cpu()
    device = torch.device(requested)
    if device.type == "cuda":
        start_gpu(device)
    return device


@dataclass
class Scorer:
    """A reward source that `open_reward` has opened."""

    rewards: Rewards

    def score(
        self,
        prompts: Sequence[str | Sequence[Mapping[str, Any]] | None] | None,
        responses: Sequence[str],
        columns: Mapping[str, Sequence[Any]] | None = None,
    ) -> list[float | None]:
        """Return one reward per response, or None where the source has no score.

        Args:
            prompts: Each is a user's message, a list of {"role", "content"}, or None for a response that is plain text
                without a template. `prompts=None` treats every response as plain text.
            columns: Further columns, with a value per response, for reward functions and reference answers.
        """
        for name, given in (("prompts", prompts), ("responses", responses)):
            if isinstance(given, str):
                raise DataError(f"{name} is a string; pass a list of strings: [{given[:40]!r}]")
        for number, response in enumerate(responses):
            if not isinstance(response, str):
                raise DataError(f"responses[{number}] is not a string: {response!r:.60}")
        columns, count = columns or {}, len(responses)
        prompts = [None] * count if prompts is None else prompts
        wrong = {name: len(values) for name, values in {"prompts": prompts, **columns}.items() if len(values) != count}
        if wrong:
            raise DataError(f"{count} responses, but {', '.join(f'{n} {name}' for name, n in wrong.items())}")
        _check_where_columns(self.rewards.config, columns)
        texts = [
            ScoredText(
                _messages(prompts[i], i),
                responses[i],
                RowColumns({name: values[i] for name, values in columns.items()}, {"prompt": prompts[i]}),
            )
            for i in range(count)
        ]
        return nan_to_none(self.rewards.score(texts).score)


def _check_where_columns(config: RewardConfig, columns: Collection[str]) -> None:
    for name in (name for source in config.sources for name in conditions(source.where)):
        if {name, name.partition(".")[0]}.isdisjoint([*columns, "prompt"]):
            raise DataError(f"`where` needs the column {name!r}, but `columns` has {', '.join(columns) or 'none'}")


def _messages(prompt: Any, number: int) -> tuple[Message, ...] | str:
    if prompt is None:
        return ""
    if isinstance(prompt, str):
        return (Message("user", prompt),)
    if not isinstance(prompt, Sequence):
        raise DataError(f'prompts[{number}] is neither a string nor a list of {{"role", "content"}}: {prompt!r:.60}')
    return parse_prompt([dict(m) if isinstance(m, Mapping) else m for m in prompt], f"prompts[{number}]")
