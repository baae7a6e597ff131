"""The options of `rlhf ppo` and `rlhf grpo`."""

import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.model import LoraConfig
from rlhf_cli.options.schema.options import (
    FloatOrAuto,
    FunctionName,
    IntOrAuto,
    Unset,
    UnsetFloat,
    UnsetInt,
    known_length,
    opt,
    section,
    split_function,
    unread,
)
from rlhf_cli.options.schema.reward import PpoRewardConfig, ScorePlan, check_missing_eos
from rlhf_cli.options.schema.sections import PolicyOptimConfig
from rlhf_cli.options.schema.stages.base import BatchPlan
from rlhf_cli.options.schema.stages.info import (
    CONTINUED,
    ENTROPY_PANEL,
    INPUT_OPTIONS,
    RL_OPTIONS,
    RL_PANELS,
    ModelInput,
    Panel,
    StageInfo,
    When,
)
from rlhf_cli.options.schema.stages.rl import (
    UNSCORED,
    IterationPlan,
    ModelPlan,
    PtxConfig,
    RlTrainConfig,
    SelectionPlan,
)
from rlhf_cli.options.schema.stages.rl_maximizing import PROPORTIONAL_HELP, RewardMaximizingConfig, RlMethodConfig

AUTO_CAP = 2.0  # of importance weights, as in verl
GROUP_ESTIMATORS = ("rloo", "grpo")

# For train.eval_every=auto.
AUTO_EVALUATIONS = 10  # at regular intervals, after the one before training
LEAST_EVAL_INTERVAL = 5


@dataclass
class PpoMethodConfig(RlMethodConfig):
    """Proximal policy optimization (arXiv 1707.06347) with a KL penalty to the reference, and its variants."""

    rollout_batch_size: IntOrAuto = opt(UnsetInt(128), "responses per iteration, over all ranks", ge=1)
    samples_per_prompt: int | None = opt(
        None, "responses per prompt (group size); null = 1 with a critic or reinforce++, otherwise 4", ge=1
    )
    lag: int = opt(
        0,
        "later batches that are generated in the slots that the current one leaves free, and continued after the"
        " update; a token is at most this many iterations old; 0 = on-policy",
        ge=0,
    )
    # One epoch in four mini-batches gained more than four epochs over one batch, in a similar time.
    ppo_epochs: int = opt(1, "training epochs over the responses of an iteration", ge=1)
    num_mini_batches: int = opt(4, "optimizer steps per epoch", ge=1)
    shuffle: Literal["groups", "responses"] = opt(
        "groups",
        "unit that is shuffled into mini-batches; groups keeps the responses to a prompt together, so that they can"
        " share its computation",
        before="responses",
    )
    kl_coef: FloatOrAuto = opt(
        UnsetFloat(0.05),
        "weight of the KL penalty, or its initial weight with a controller. A number that you set is on"
        " the reward's raw scale, unless you also set reward.normalize=true",
        ge=0,
    )
    kl_controller: Literal["fixed", "proportional", "adaptive"] = opt(
        "fixed",
        f"{PROPORTIONAL_HELP}; adaptive: adjust kl_coef to reach kl_target (arXiv 1909.08593, section 2.2)",
    )
    kl_target: float = opt(6.0, "adaptive controller: target KL in nats per response", gt=0)
    kl_horizon: int = opt(
        10000, "adaptive controller: number of responses over which kl_coef can change by a factor of e^0.2", ge=1
    )
    kl_in: Literal["reward", "loss"] = opt(
        "reward",
        "reward: subtract the KL penalty from each token's reward; loss: add it to the policy loss, as in GRPO",
    )
    kl_estimator: Literal["k1", "k2", "k3"] = opt(
        "k1",
        "KL estimator of the penalty; use k1 in the reward (the only one with the right optimum) and k3 in the loss;"
        " all are logged",
    )
    advantage: Literal["gae", "rloo", "grpo", "reinforce++"] | FunctionName = opt(
        "gae",
        "advantage estimator; gae: with a critic; rloo, grpo: relative to the other responses to the prompt;"
        " reinforce++: relative to the batch; FILE.py:FUNCTION: your own",
    )
    advantage_kwargs: dict[str, Any] = opt({}, "keyword arguments of your own ppo.advantage")
    loss: Literal["clip"] | FunctionName = opt(
        "clip", "policy loss; clip: PPO's clipped surrogate; FILE.py:FUNCTION: your own"
    )
    loss_kwargs: dict[str, Any] = opt({}, "keyword arguments of your own ppo.loss")
    gamma: float = opt(1.0, "discount factor per token; 0 uses only each token's immediate reward", ge=0, le=1)
    lam: float = opt(
        1.0,
        "GAE lambda; below 1, early tokens of a long response depend mostly on the critic",
        ge=0,
        le=1,
    )
    clip_range: float = opt(0.2, "clipping range of the probability ratio around 1", gt=0)
    value_clip_range: float = opt(
        0.2, "clipping range of the value around its old value, in standard deviations of the returns", gt=0
    )
    value_coef: float = opt(
        0.1,
        "weight of the value loss; the critic has its own AdamW, so this matters only through gradient clipping and"
        " eps",
        gt=0,
    )
    clip_range_high: float | None = opt(
        None,
        "upper clipping range of the probability ratio (DAPO's clip-higher, arXiv 2503.14476); null = ppo.clip_range",
        gt=0,
    )
    ratio: Literal["token", "response"] = opt(
        "token",
        "token: clip each token's probability ratio; response: clip their geometric mean over the response (GSPO,"
        " arXiv 2507.18071), which needs clipping ranges below 0.001",
    )
    loss_average: Literal["tokens", "responses", "length"] = opt(
        "tokens",
        "loss normalization; tokens: mean over tokens; responses: mean over per-response means (original GRPO);"
        " length: per-response sum divided by generation.max_new_tokens (Dr. GRPO, arXiv 2503.20783)",
    )
    group_std: bool = opt(True, "grpo: divide advantages by the group's standard deviation; false = Dr. GRPO")
    drop_equal_groups: int = opt(
        0,
        "rloo, grpo: maximum rounds of replacing groups whose rewards are all equal with new prompts (DAPO's dynamic"
        " sampling)",
        ge=0,
        le=30,
    )
    whiten_advantages: Literal["auto", "always", "never"] = opt(
        "auto",
        "normalize advantages to mean 0 and std 1 over all tokens of the iteration",
    )
    whiten_rewards: bool = opt(
        False, "scale per-token rewards to std 1, keeping their mean; biased when response lengths vary"
    )
    missing_eos: str = opt(
        "auto",
        "treatment of truncated responses; none; last: rank them below finished ones in training; ignore: mask them"
        " out of the loss; set:VALUE: like last, and score them at most this; subtract:VALUE lowers the score",
    )
    overlong_tokens: int = opt(
        0,
        "length penalty that grows from 0 to 1 over this many tokens before generation.max_new_tokens (DAPO, eq. 13)",
        ge=0,
    )
    critic: str = opt(
        "auto",
        "initial critic: reward (the first reward model), policy, or a path",
        names="model",
    )
    critic_lr: FloatOrAuto | None = opt(None, "peak learning rate of the critic; null = automatic", gt=0)
    importance_cap: float | Literal["auto"] | None = opt(
        "auto",
        "with vLLM or ppo.lag: weight each token by policy probability / sampling probability, capped at this value"
        " (truncated importance sampling); auto = 2; null = off, unless there is a lag",
        before=None,
        gt=0,
        affects_result=attrgetter("ppo.lag"),
    )
    mask_tokens_outside: list[float] | None = opt(
        None,
        "[low, high]: mask a token out of the policy loss if policy probability / sampling probability is outside this"
        " range, e.g. [0.5, 5] for a mixture of experts; null = off",
        ge=0,
    )
    mask_responses_outside: list[float] | None = opt(
        None,
        "[low, high]: mask a response out of the policy loss if the geometric mean of its tokens' policy probability /"
        " sampling probability is outside this range, e.g. [0.99, 1.01]; null = off",
        ge=0,
    )
    target_kl: float | None = opt(
        None, "skip the iteration's remaining optimizer steps once policy/approxkl_avg exceeds this", gt=0
    )
    ema: float | None = opt(
        None,
        "decay of an exponential moving average of the policy, which is saved as the result (DeepSpeed-Chat: 0.992);"
        " null = off",
        gt=0,
        lt=1,
    )
    result: Literal["best", "last"] = opt(
        "best",
        "policy saved as model/; best: the last eligible one, unless the best one beats it on held-out prompts by two"
        " standard errors, and the others are saved too; last: the last one",
        before="last",
    )
    keep_final_state: bool = opt(
        True,
        "without a fixed train.save_every: keep a checkpoint of the last iteration (12 bytes per trained parameter) if"
        " the disk has room for two, so that a higher ppo.num_iterations extends the run; `rlhf clean` deletes it",
        before=False,
        affects_result=False,
    )
    continue_from: str | None = opt(
        None,
        "a run or checkpoint to branch from (an interrupted run stands for its newest one): its policy, critic,"
        " reference, place in the prompts and the options that you do not set, with a new optimizer and learning rate"
        " schedule; ppo.num_iterations counts the new iterations",
        names="model",
    )
    ptx: PtxConfig = section(PtxConfig, "language-model loss on pretraining data (PPO-ptx)")

    def check(self) -> Iterator[Problem]:
        yield from check_missing_eos(self.missing_eos, "auto")
        yield from self._check_batch_size()
        yield from self._check_own_functions()
        yield from self._check_ratio_masks()
        if self.compares_groups and self.group_size < 2:
            yield Problem(
                "samples_per_prompt", f"{self.advantage} compares responses to one prompt, so it must be at least 2"
            )
        if self.advantage in GROUP_ESTIMATORS and self.gamma != 1:
            yield Problem("gamma", f"{self.advantage} rewards whole responses: only 1 is possible")
        if not self.has_critic:
            critic_reader = "ppo.critic=reward, policy or a path" if self.has_own_advantage else "ppo.advantage=gae"
            yield from unread(self, ("lam", "critic_lr", "value_coef", "value_clip_range"), critic_reader)
        if self.advantage != "grpo":
            yield from unread(self, ("group_std",), "ppo.advantage=grpo")
        if not self.compares_groups:
            yield from unread(
                self, ("drop_equal_groups",), "an advantage that compares groups (ppo.advantage=rloo or grpo)"
            )
        if self.kl_in == "loss" and self.kl_estimator == "k1":
            yield Problem("kl_estimator", "k1 has zero expected gradient, so it has no effect in the loss; use k3")
        if self.kl_coef > 0:
            yield from unread(self, ("kl_samples",), "ppo.kl_coef=0")
        if self.kl_controller != "adaptive":
            yield from unread(self, ("kl_target", "kl_horizon"), "ppo.kl_controller=adaptive")
        if self.kl_controller == "adaptive" and self.rollout_batch_size >= 5 * self.kl_horizon:
            yield Problem(
                "kl_horizon",
                f"{self.kl_horizon}: one step of {self.rollout_batch_size:d} responses (ppo.rollout_batch_size) could"
                " make the coefficient zero or negative; allowed: more than a fifth of that number",
            )

    def _check_own_functions(self) -> Iterator[Problem]:
        if not self.has_own_advantage:
            yield from unread(self, ("advantage_kwargs",), "ppo.advantage=FILE.py:FUNCTION")
        elif not self.has_critic:
            yield from unread(self, ("gamma",), "a critic or a built-in ppo.advantage (yours gets advantage_kwargs)")
        if self.loss == "clip":
            yield from unread(self, ("loss_kwargs",), "ppo.loss=FILE.py:FUNCTION")
        else:
            yield from unread(self, ("clip_range", "ratio"), "ppo.loss=clip (your own loss gets loss_kwargs)")

    def _check_ratio_masks(self) -> Iterator[Problem]:
        for name, bounds in self.ratio_masks.items():
            if len(bounds) != 2 or not bounds[0] < 1 < bounds[1]:
                yield Problem(name, f"{bounds} is not a range of ratios; allowed: [low, high] with low < 1 < high")

    def _check_batch_size(self) -> Iterator[Problem]:
        unit = math.lcm(self.group_size, self.num_mini_batches)
        whole, rest = divmod(self.rollout_batch_size, unit)
        if rest:
            nearest = " or ".join(str(number * unit) for number in (whole, whole + 1) if number)
            yield Problem(
                "rollout_batch_size",
                f"{self.rollout_batch_size:d} is not a multiple of both ppo.samples_per_prompt = {self.group_size} and"
                f" ppo.num_mini_batches = {self.num_mini_batches}; use {nearest}",
            )

    @property
    def group_size(self) -> int:
        """Responses to each prompt."""
        return self.samples_per_prompt or (1 if self.has_critic or self.advantage == "reinforce++" else 4)

    @property
    def compares_groups(self) -> bool:
        """Whether advantages compare the responses to one prompt with each other."""
        return self.advantage in GROUP_ESTIMATORS or (self.has_own_advantage and self.group_size > 1)

    @property
    def has_own_advantage(self) -> bool:
        return split_function(self.advantage) is not None

    @property
    def weight_cap(self) -> float | None:
        """At which importance weights are truncated, with vLLM or a lag; None = tokens are not weighted."""
        if self.importance_cap == "auto":
            return AUTO_CAP
        return self.importance_cap or (AUTO_CAP if self.lag else None)

    @property
    def ratio_masks(self) -> dict[str, list[float]]:
        """The bounds of the masks that are on, by option name."""
        masks = {"mask_tokens_outside": self.mask_tokens_outside, "mask_responses_outside": self.mask_responses_outside}
        return {name: bounds for name, bounds in masks.items() if bounds is not None}

    @property
    def has_critic(self) -> bool:
        """Whether a critic is trained. A user's estimator gets one only if ppo.critic names it."""
        return self.advantage == "gae" or (self.has_own_advantage and self.critic != "auto")

    @property
    def whitens(self) -> bool:
        by_default = self.advantage in ("gae", "reinforce++")
        return by_default if self.whiten_advantages == "auto" else self.whiten_advantages == "always"

    @property
    def total_steps(self) -> int:
        """Optimizer steps, unless target_kl ends some iterations early."""
        return self.num_iterations * self.ppo_epochs * self.num_mini_batches


@dataclass
class PpoTrainConfig(RlTrainConfig):
    eval_every: IntOrAuto = opt(
        UnsetInt(0),
        "iterations between evaluations; 0 = only at the start and at the end; auto = with held-out prompts, every"
        " tenth of the iterations (at least 5 apart), and whenever the KL has risen or a new alarm is raised",
        ge=0,
    )


@dataclass
class PpoConfig(RewardMaximizingConfig):
    stage: Literal["ppo"] = opt("ppo", "the stage this config is for")
    lora: LoraConfig = section(LoraConfig, "LoRA adapters for the policy and, if there is one, the critic")
    reward: PpoRewardConfig = section(PpoRewardConfig, "reward sources and rules")
    optim: PolicyOptimConfig = section(PolicyOptimConfig, "optimizer (AdamW) and learning rate schedule")
    train: PpoTrainConfig = section(PpoTrainConfig, "micro-batches, evaluation and checkpoint intervals")
    ppo: PpoMethodConfig = section(PpoMethodConfig, "rollouts, advantages and the policy update")

    @property
    def grpo(self) -> PpoMethodConfig:
        """The section `ppo`, under the name that `rlhf grpo` also takes."""
        return self.ppo

    @grpo.setter
    def grpo(self, options: PpoMethodConfig) -> None:
        self.ppo = options

    @property
    def batch(self) -> BatchPlan:
        ppo = self.ppo
        return BatchPlan("ppo.rollout_batch_size", ppo.rollout_batch_size, ppo.num_mini_batches, ppo.group_size)

    @property
    def iterations(self) -> IterationPlan:
        ppo = self.ppo
        num_steps = ppo.ppo_epochs * ppo.num_mini_batches
        return IterationPlan(ppo.num_iterations, ppo.rollout_batch_size, num_steps, ppo.group_size, ppo.lag)

    @property
    def models(self) -> ModelPlan:
        ppo = self.ppo
        shared = super().models
        # Whether a user's loss reads the reference is known only once it is loaded; then it rejects ppo.kl_samples.
        loss_ignores_reference = ppo.loss == "clip" or isinstance(ppo.kl_samples, int)
        return shared._replace(
            only_monitors_kl=ppo.kl_coef == 0 and loss_ignores_reference,
            critic=ppo.critic if ppo.has_critic else None,
            critic_lr=ppo.critic_lr,
            ema_decay=ppo.ema,
            continued_run=ppo.continue_from,
            keeps_final_state=ppo.keep_final_state and not self.train.save_every,
        )

    @property
    def scoring(self) -> ScorePlan:
        has_model = any(source.type == "model" and source.weight for source in self.reward.sources)
        return super().scoring._replace(
            scales_margin=has_model and not self.reward.normalize,
            missing_eos=self.ppo.missing_eos,
            overlong_tokens=self.ppo.overlong_tokens,
            max_new_tokens=self.generation.max_new_tokens,
        )

    @property
    def selection(self) -> SelectionPlan:
        ppo = self.ppo
        stops = ppo.alarms.action == "stop"
        measure = self.selected_measure
        if measure == "reward" and not stops and all(source.weight == 0 for source in self.reward.sources):
            measure = None
        # With result=last, an alarm chooses by the reward alone.
        if measure == "reward" and self.scoring.penalizes_length and (ppo.result == "best" or not stops):
            measure = "score"
        chooses = ppo.result == "best"
        return SelectionPlan(
            measure,
            chooses,
            keeps_best=(self.has_held_out and measure is not None) if chooses else stops,
            saves_best=chooses,
        )

    def eval_interval(self, num_prompts: int) -> int:
        """`auto` depends on counts and not on the clock, so that a run and its result can be repeated."""
        if not isinstance(self.train.eval_every, Unset):
            return self.train.eval_every
        return max(LEAST_EVAL_INTERVAL, math.ceil(self.ppo.num_iterations / AUTO_EVALUATIONS)) if num_prompts else 0

    @property
    def ptx(self) -> PtxConfig | None:
        return self.ppo.ptx if self.ppo.ptx.coef else None

    @property
    def packs_rows(self) -> bool:
        return self.ptx is not None and self.ptx.data.packing

    @property
    def has_other_signal(self) -> bool:
        return not self.requires_reward

    @property
    def requires_reward(self) -> bool:
        return not (self.ppo.ref and self.ppo.kl_coef)  # the KL to another model is a reward too

    @property
    def kl_biases(self) -> list[str]:
        return [*super().kl_biases, *self.reward.discarding]  # a discarded response is sampled again

    @property
    def stronger_penalty(self) -> str:
        return "raise ppo.kl_coef" if self.ppo.kl_controller == "adaptive" else super().stronger_penalty

    @property
    def larger_groups(self) -> str | None:
        return "raise ppo.samples_per_prompt" if self.ppo.compares_groups else None

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if not self.may_have_reward and not self.requires_reward:
            yield from unread(self.reward, UNSCORED, "reward.sources", "reward.")
        elif not self.may_have_reward:
            yield Problem(
                "reward.sources",
                "is required, e.g. reward.sources=[{type: model, path: runs/rm}]; or, for distillation,"
                " method=distill ppo.ref=...",
            )
        if self.generation.engine == "own" and not self.ppo.lag and self.ppo.importance_cap is not None:
            yield from unread(self.ppo, ("importance_cap",), "generation.engine=vllm or ppo.lag > 0", "ppo.")
        yield from self._check_filtered_ratios()
        if self.ppo.lag and not self.generation.refill:
            yield Problem("ppo.lag", "starts later responses as others end, so it needs generation.refill=true")
        if self.ppo.overlong_tokens > known_length(self.generation.max_new_tokens, sys.maxsize):
            longest = f"generation.max_new_tokens = {self.generation.max_new_tokens}"
            yield Problem("ppo.overlong_tokens", f"{self.ppo.overlong_tokens} is more than {longest}")

    def _check_filtered_ratios(self) -> Iterator[Problem]:
        """vLLM reports probabilities after top_k and top_p, which multiplies a ratio by the probability they keep."""
        generation = self.generation
        if generation.engine == "own" or not (generation.top_k or generation.top_p < 1):
            return
        least_kept = 0.0 if generation.top_k else generation.top_p
        cause = f"generation.top_k={generation.top_k}" if generation.top_k else f"generation.top_p={generation.top_p}"
        for name, bounds in self.ppo.ratio_masks.items():
            if bounds and bounds[0] > least_kept:
                yield Problem(
                    f"ppo.{name}",
                    f"with vLLM, {cause} alone can push the ratio below {bounds[0]:g}; remove that filter, lower the"
                    f" bound to {least_kept:g}, or set generation.engine=own",
                )

    def _check_sharing(self) -> Iterator[Problem]:
        yield from super()._check_sharing()
        if self.ppo.critic not in ("auto", "reward", "policy"):
            yield Problem("ppo.critic", "with ppo.sharing=hydra: auto, reward or policy")


PPO = StageInfo(
    "ppo",
    PpoConfig,
    "Proximal Policy Optimization with a KL penalty; also RLOO and REINFORCE++",
    most_used=f"{INPUT_OPTIONS} reward.sources ppo.num_iterations ppo.rollout_batch_size ppo.kl_coef {RL_OPTIONS}",
    inputs=(
        ModelInput("ppo.critic", "critic", keywords=("auto", "reward", "policy")),
        ModelInput("ppo.continue_from", CONTINUED),
    ),
    algorithm_option="ppo.advantage",
    method="PPO",
    variants=(
        When("GRPO", "ppo.advantage", "grpo"),
        When("RLOO", "ppo.advantage", "rloo"),
        When("REINFORCE++", "ppo.advantage", "reinforce++"),
    ),
    card_settings=(
        "ppo.kl_coef",
        "ppo.kl_controller",
        "ppo.rollout_batch_size",
        "ppo.samples_per_prompt",
        When("ppo.lag", "ppo.lag"),
        When("ppo.mask_tokens_outside", "ppo.mask_tokens_outside"),
        When("ppo.mask_responses_outside", "ppo.mask_responses_outside"),
        "generation.max_new_tokens",
        When("ppo.missing_eos", "ppo.missing_eos", "last"),
    ),
    panels=(
        *RL_PANELS,
        ENTROPY_PANEL,
        Panel("Clip fraction", "fraction of tokens", ("policy/clipfrac_avg",)),
        Panel("Lag: oldest token", "iterations", ("rollout/max_lag",)),
        Panel("Lag: truncated importance weights", "fraction of tokens", ("rollout/capped_weights",)),
        Panel("Masked for extreme ratios", "fraction of tokens", ("rollout/masked_tokens",)),
        Panel("Policy loss", "loss", ("loss/policy_avg",)),
        Panel("PPO: value loss", "loss", ("loss/value_avg",)),
        Panel("Pretraining loss", "nats per token", ("loss/ptx",)),
    ),
    plot_file="policy.png",
    custom_metrics="policy/*_avg",
)
GRPO = replace(
    PPO,
    name="grpo",
    summary="Group Relative Policy Optimization, without a critic; also DAPO, Dr. GRPO, GSPO",
    most_used=f"{INPUT_OPTIONS} reward.sources ppo.samples_per_prompt ppo.num_iterations ppo.rollout_batch_size"
    f" ppo.kl_coef {RL_OPTIONS}",
    not_applicable="ppo.gamma ppo.lam ppo.critic ppo.critic_lr ppo.value_coef ppo.value_clip_range",
)
