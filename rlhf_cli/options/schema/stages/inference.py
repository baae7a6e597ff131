"""The options of the stages that produce rows: score, generate, evaluate and annotate."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.data import PromptSourceConfig, SourceConfig
from rlhf_cli.options.schema.environment import EnvironmentConfig
from rlhf_cli.options.schema.evaluation import (
    AccuracyConfig,
    AnnotationConfig,
    EvaluationConfig,
    EvaluationRewardConfig,
    ResponsesConfig,
)
from rlhf_cli.options.schema.generation import WritingConfig
from rlhf_cli.options.schema.model import ModelLoadingConfig, ReadModelConfig
from rlhf_cli.options.schema.options import Options, opt, section, unread
from rlhf_cli.options.schema.reward import RewardConfig, ScorePlan
from rlhf_cli.options.schema.sections import LaunchConfig, ProgressConfig
from rlhf_cli.options.schema.stages.base import ContextModel, StageConfig
from rlhf_cli.options.schema.stages.info import INPUT_OPTIONS, ModelInput, StageInfo
from rlhf_cli.options.schema.stages.rl import check_engine
from rlhf_cli.options.schema.verifiers import check_threshold


@dataclass
class ScoreSummaryConfig(AccuracyConfig):
    comparisons: bool = opt(
        False,
        "also write comparisons.jsonl, with each prompt's responses ranked by score; rm and dpo then accept the run"
        " directory as data.path",
    )
    probes: bool = opt(
        False,
        "also score changed responses (repeated, cut off, emptied, padded, swapped) and report how often the reward"
        " rises",
    )
    probe_rows: int | None = opt(500, "probes: the number of rows to sample; null = all", ge=1)

    def check(self) -> Iterator[Problem]:
        if not self.probes:
            yield from unread(self, ("probe_rows",), "score.probes")


@dataclass
class ScoreConfig(StageConfig, Options):
    stage: Literal["score"] = opt("score", "the stage this config is for")
    data: SourceConfig = section(SourceConfig, "responses, pairs, rankings or texts")
    reward: RewardConfig = section(RewardConfig, "reward sources")
    score: ScoreSummaryConfig = section(ScoreSummaryConfig, "summaries and extra outputs")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes; ranks split the rows", affects_result=False)
    logging: ProgressConfig = section(ProgressConfig, "progress display", affects_result=False)

    BATCHES_ALL_REWARDS = True

    def check(self) -> Iterator[Problem]:
        if self.data.format == "prompts":
            yield Problem("data.format", "prompts has no response to score; use text2text, paired, ranked or text_only")
        yield from check_threshold(self.score, self.reward.sources, "score")


@dataclass
class GenerateConfig(StageConfig, Options):
    stage: Literal["generate"] = opt("generate", "the stage this config is for")
    model: ReadModelConfig = section(ReadModelConfig, "the policy: a full model or a LoRA adapter")
    data: PromptSourceConfig = section(PromptSourceConfig, "prompts")
    generation: WritingConfig = section(WritingConfig, "sampling and generation engine")
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools and multi-turn episodes")
    generate: ResponsesConfig = section(ResponsesConfig, "number of responses")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes; ranks split the prompts", affects_result=False)
    logging: ProgressConfig = section(ProgressConfig, "progress display", affects_result=False)

    @property
    def frozen_policies(self) -> dict[str, str | None]:
        return {"model.path": self.model.path}

    @property
    def responses(self) -> ResponsesConfig:
        """How many responses each policy generates."""
        return self.generate

    @property
    def context_models(self) -> list[ContextModel]:
        return [ContextModel(str(self.model.path), self.model.revision, self.model.trust_remote_code)]

    def check(self) -> Iterator[Problem]:
        yield from check_engine(self)


@dataclass
class EvaluateConfig(StageConfig, Options):
    stage: Literal["evaluate"] = opt("evaluate", "the stage this config is for")
    evaluate: EvaluationConfig = section(EvaluationConfig, "policies to compare, and the judge")
    model: ModelLoadingConfig = section(ModelLoadingConfig, "model loading")
    data: PromptSourceConfig = section(PromptSourceConfig, "prompts, the same for every policy")
    generation: WritingConfig = section(WritingConfig, "sampling and generation engine")
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools and multi-turn episodes")
    reward: EvaluationRewardConfig = section(EvaluationRewardConfig, "reward sources and rules")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes; ranks split the prompts", affects_result=False)
    logging: ProgressConfig = section(ProgressConfig, "progress display", affects_result=False)

    @property
    def frozen_policies(self) -> dict[str, str | None]:
        return {f"evaluate.policies[{number}]": path for number, path in enumerate(self.evaluate.policies)}

    @property
    def responses(self) -> ResponsesConfig:
        """How many responses each policy generates."""
        return self.evaluate

    @property
    def scoring(self) -> ScorePlan:
        reward = self.reward
        limits = (reward.missing_eos, reward.overlong_tokens, self.generation.max_new_tokens)
        return ScorePlan(reward.sources, reward.clip, reward.has_running_moments, reward.rules, *limits)

    @property
    def has_other_signal(self) -> bool:
        """As in `RlConfig`."""
        return bool(self.evaluate.judge.url)

    @property
    def context_models(self) -> list[ContextModel]:
        return [ContextModel(path, None, self.model.trust_remote_code) for path in self.evaluate.policies]

    def check(self) -> Iterator[Problem]:
        yield from check_engine(self)
        yield from check_threshold(self.evaluate, self.reward.sources, "evaluate")
        if self.reward.sources or self.environment.may_have_reward:
            return
        yield from unread(self.reward, ("rules", "missing_eos", "overlong_tokens"), "reward.sources", "reward.")
        if self.evaluate.pass_at_k:
            yield Problem("evaluate.pass_at_k", "needs reward.sources to decide which responses are correct")


@dataclass
class AnnotateConfig(StageConfig, Options):
    stage: Literal["annotate"] = opt("annotate", "the stage this config is for")
    data: SourceConfig = section(SourceConfig, "responses to annotate; for a training run, those of its model")
    annotate: AnnotationConfig = section(AnnotationConfig, "annotation task, raters and server")
    logging: ProgressConfig = section(ProgressConfig, "progress display", affects_result=False)

    READS_SAMPLES = True
    EXTRA = ("annotate", ("starlette", "uvicorn", "krippendorff"))


SCORE = StageInfo(
    "score",
    ScoreConfig,
    "score the responses or pairs in a file with any reward source",
    most_used="data.path reward.sources run_dir",
    accuracy="accuracy",
)
GENERATE = StageInfo(
    "generate",
    GenerateConfig,
    "generate responses to a file of prompts",
    most_used=f"{INPUT_OPTIONS} generate.samples_per_prompt generation.max_new_tokens generation.temperature",
)
EVALUATE = StageInfo(
    "evaluate",
    EvaluateConfig,
    "compare policies by reward, win rate, KL, pass@k or an LLM judge",
    most_used="evaluate.policies data.path reward.sources run_dir generation.max_new_tokens",
    may_change=(
        "evaluate.policies",
        "evaluate.checkpoints",
        "evaluate.judge.",
        "evaluate.pass_at_k",
        "evaluate.passes_above",
        "reward.",
    ),
    inputs=(ModelInput("evaluate.policies", "policy"),),
    skips_training_options=True,
)
ANNOTATE = StageInfo(
    "annotate",
    AnnotateConfig,
    "collect ratings, comparisons or rankings in the browser, as data for rm and dpo",
    most_used="data.path annotate.mode run_dir",
    may_change=("annotate.raters", "annotate.share", "annotate.repeats", "annotate.flags"),
    change_note="the judgements of the listed raters still count",
)
