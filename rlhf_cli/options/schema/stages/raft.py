"""The options of `rlhf raft`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import FloatOrAuto, IntOrAuto, UnsetFloat, UnsetInt, opt, section, unread
from rlhf_cli.options.schema.reward import MOMENTS_HELP, RlRewardConfig, RuleConfig, ScorePlan
from rlhf_cli.options.schema.sections import SupervisedOptimConfig
from rlhf_cli.options.schema.stages.base import BatchPlan
from rlhf_cli.options.schema.stages.info import INPUT_OPTIONS, RL_OPTIONS, RL_PANELS, Panel, StageInfo, When
from rlhf_cli.options.schema.stages.rl import (
    UNSCORED,
    IterationPlan,
    ModelPlan,
    RlTrainConfig,
    SelectionPlan,
    iterations_option,
)
from rlhf_cli.options.schema.stages.rl_maximizing import PROPORTIONAL_HELP, RewardMaximizingConfig, RlMethodConfig

WHOLE = 1e-5  # so far, relatively, may 1 / top_fraction be from a whole number: 0.142857 is meant as 1/7


@dataclass
class RaftMethodConfig(RlMethodConfig):
    """Reward-ranked fine-tuning (arXiv 2304.06767): generate K responses, train on the best of them, repeat."""

    num_iterations: IntOrAuto = iterations_option(20, "number of rounds of generating, ranking and fine-tuning")
    batch_size: int = opt(256, "responses selected per iteration, over all ranks", ge=1)
    top_fraction: float = opt(
        0.125, "fraction of the responses that is selected; K = keep / top_fraction must be an integer", gt=0, le=1
    )
    keep: int = opt(1, "local: responses selected from the K to each prompt, of batch_size / keep prompts", ge=1)
    min_reward: float | Literal["auto"] | None = opt(
        "auto",
        "never train on a response with a lower reward; auto = exclude the failures of a pass/fail source; null = off",
        before=None,
    )
    strategy: Literal["local", "top"] = opt(
        "local",
        "local: generate K responses to each prompt and keep its best ones; top: generate one"
        " response to each of K x batch_size prompts and keep the best batch_size overall",
    )
    kl_coef: FloatOrAuto = opt(
        UnsetFloat(0.05),
        "rank by reward - kl_coef x log(policy / reference) of the response, on the scale of the reward",
        ge=0,
    )
    kl_controller: Literal["fixed", "proportional"] = opt("fixed", PROPORTIONAL_HELP)
    soft_temperature: float | None = opt(
        None,
        "train on all responses, weighted by softmax(reward / soft_temperature) within each prompt (local) or over"
        " all (top); null = train on the selected ones with equal weights",
        gt=0,
    )
    epochs: int = opt(1, "training epochs over the selected responses", ge=1)
    optimizer: Literal["fresh", "continue"] = opt(
        "fresh",
        "fresh: reset optimizer state and learning-rate schedule in each iteration; continue: keep one for the whole"
        " run",
    )
    train_eos: Literal["ended", "always"] = opt(
        "ended", "ended: append EOS only to responses that finished; always: also to truncated ones"
    )
    missing_eos: Literal["auto", "none", "last"] = opt(
        "auto",
        "last: rank truncated responses below finished ones in training",
        before="none",
    )
    result: Literal["best", "last"] = opt(
        "best",
        "policy saved as model/; best: the last eligible one, unless the best one beats it on held-out prompts by two"
        " standard errors, and the others are saved too; last: the last one",
    )
    keep_models: bool = opt(False, "save the model of every iteration in models/", affects_result=False)

    def check(self) -> Iterator[Problem]:
        if self.kl_coef > 0:
            yield from unread(self, ("kl_samples",), "raft.kl_coef=0")
        if self.strategy != "local":
            yield from unread(self, ("keep",), "raft.strategy=local")
        if rest := self.batch_size % self.keep:
            nearest = self.batch_size - rest + self.keep
            yield Problem("batch_size", f"{self.batch_size} is not a multiple of raft.keep={self.keep}; use {nearest}")
        keep = self.keep
        exact = keep / self.top_fraction
        if abs(exact - round(exact)) > WHOLE * exact:
            below = int(exact)
            yield Problem(
                "top_fraction",
                f"{keep} / {self.top_fraction:g} = {exact:.7g} is not an integer; allowed: {keep}/K, e.g."
                f" {keep / below:.10g} (K = {below}) or {keep / (below + 1):.10g} (K = {below + 1}). To keep k of K"
                " responses, set raft.keep to k and this to k/K",
            )

    @property
    def num_candidates(self) -> int:
        """K: the responses from which `keep` are selected."""
        return round(self.keep / self.top_fraction)

    @property
    def samples_per_prompt(self) -> int:
        """Responses to each prompt."""
        return self.num_candidates if self.strategy == "local" else 1

    @property
    def num_prompts(self) -> int:
        """Prompts of an iteration."""
        return self.num_samples // self.samples_per_prompt

    @property
    def num_samples(self) -> int:
        """Responses that are written in an iteration."""
        return self.batch_size // self.keep * self.num_candidates

    @property
    def rows_per_iteration(self) -> int:
        """Responses that are learnt from in an iteration, if none is discarded."""
        return self.batch_size if self.soft_temperature is None else self.num_samples


@dataclass
class RaftRuleConfig(RuleConfig):
    action: Literal["score", "discard"] = opt("discard", "discard: do not train on the response; score: apply `score`")

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.action == "discard":
            yield from unread(self, ("score",), "action: score")


@dataclass
class RaftRewardConfig(RlRewardConfig):
    moments: Literal["auto", "manifest", "initial", "running"] = opt("auto", MOMENTS_HELP, before="manifest")
    rules: list[RaftRuleConfig] = opt(  # type: ignore[assignment]  # nobody appends another kind of rule
        [], "rules against unwanted responses, e.g. {pattern: '#'}"
    )

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.sources and self.moments == "running":
            yield Problem("moments", "running normalization does not change a ranking; leave it at auto")
        if self.sources and all(source.weight == 0 for source in self.sources):
            yield Problem("sources", "all have weight 0, so responses cannot be ranked; give one a nonzero weight")
        if not self.sources:
            yield from unread(self, UNSCORED, "reward.sources")


@dataclass
class RaftTrainConfig(RlTrainConfig):
    global_batch_size: int = opt(64, "responses per optimizer step, over all ranks", ge=1)
    eval_every: int = opt(1, "iterations between evaluations; 0 = only at the start and at the end", ge=0)
    save_every: IntOrAuto = opt(
        UnsetInt(1),
        "iterations between checkpoints; 0 = every 30 minutes and on interruption; auto = as often as fits in 5% of"
        " the time, and at the end",
        ge=0,
        affects_result=False,
    )


@dataclass
class RaftConfig(RewardMaximizingConfig):
    stage: Literal["raft"] = opt("raft", "the stage this config is for")
    reward: RaftRewardConfig = section(
        RaftRewardConfig,
        "reward sources and rules; without sources, responses are ranked by their mean log-probability",
    )
    optim: SupervisedOptimConfig = section(SupervisedOptimConfig, "optimizer (AdamW) and learning rate schedule")
    raft: RaftMethodConfig = section(RaftMethodConfig, "response selection and fine-tuning")
    train: RaftTrainConfig = section(RaftTrainConfig, "batch sizes, evaluation and checkpoint intervals")

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if not (self.has_held_out and self.may_have_reward):
            reader = "reward.sources, and data.validation_split_percentage or data.eval_path"
            yield from unread(self.raft, ("result",), reader, "raft.")

    @property
    def batch(self) -> BatchPlan:
        return BatchPlan("train.global_batch_size", self.train.global_batch_size)

    @property
    def iterations(self) -> IterationPlan:
        raft = self.raft
        return IterationPlan(
            raft.num_iterations, raft.num_samples, self.steps_per_iteration, raft.samples_per_prompt, selects=True
        )

    @property
    def steps_per_iteration(self) -> int:
        """Optimizer steps of an iteration in which no response is discarded."""
        return self.raft.epochs * -(-self.raft.rows_per_iteration // self.train.global_batch_size)

    @property
    def models(self) -> ModelPlan:
        raft = self.raft
        return super().models._replace(
            only_monitors_kl=raft.kl_coef == 0,
            resets_optimizer=raft.optimizer == "fresh",
            saves_every_policy=raft.keep_models,
        )

    @property
    def scoring(self) -> ScorePlan:
        return super().scoring._replace(missing_eos=self.raft.missing_eos)

    @property
    def selection(self) -> SelectionPlan:
        chooses = self.raft.result == "best"
        return SelectionPlan(
            self.selected_measure,
            chooses,
            keeps_best=self.has_held_out,
            names_iteration=chooses,
        )

    @property
    def larger_groups(self) -> str | None:
        return "lower raft.top_fraction" if self.raft.strategy == "local" else None


RAFT = StageInfo(
    "raft",
    RaftConfig,
    "reward-ranked fine-tuning: repeatedly train on the best of K sampled responses",
    most_used=f"{INPUT_OPTIONS} reward.sources raft.num_iterations raft.batch_size raft.top_fraction {RL_OPTIONS}",
    method="RAFT",
    card_settings=(
        "raft.batch_size",
        "raft.top_fraction",
        "raft.keep",
        When("raft.kl_coef", "raft.kl_coef"),
        "raft.min_reward",
        "raft.soft_temperature",
        "generation.max_new_tokens",
        When("raft.missing_eos", "raft.missing_eos", "last"),
    ),
    panels=(
        *RL_PANELS,
        Panel("RAFT: reward of selected responses", "reward", ("raft/reward_selected",)),
        Panel("RAFT: discarded by rules", "fraction", ("raft/discarded",)),
        Panel("RAFT: loss", "nats per token", ("loss",)),
    ),
    plot_file="raft.png",
)
