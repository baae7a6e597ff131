"""What `rlhf ppo` and `rlhf raft` have beside the sections of supervised stages: first what both share."""

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.schema.data import PtxDataConfig
from rlhf_cli.schema.options import IntOrAuto, UnsetInt, opt, section, unread
from rlhf_cli.schema.reward import RlRewardConfig, RuleConfig
from rlhf_cli.schema.sections import LoggingConfig, ParallelConfig

MISSING_EOS = re.compile(r"none|ignore|(set|subtract):(-?\d+(\.\d*)?(e-?\d+)?)", re.IGNORECASE)
UNSCORED = ("normalize", "clip", "moments", "batch_size")  # options of reward that nothing reads without sources
LAG_CAP = 2.0
WHOLE = 1e-5  # so far, relatively, may 1 / top_fraction be from a whole number: 0.142857 is meant as 1/7


@dataclass
class PtxConfig:
    """Language-model loss on pretraining text in the same optimizer step (InstructGPT's PPO-ptx, arXiv 2203.02155)."""

    coef: float = opt(0.0, "weight of the language-model loss; 0 = off (InstructGPT: 27.8)", ge=0)
    batch_size: int = opt(64, "pretraining rows per optimizer step, over all ranks", ge=1)
    reduction: Literal["token_mean", "row_mean"] = opt(
        "token_mean", "token_mean: mean over all trained tokens; row_mean: mean over rows of their summed token losses"
    )
    data: PtxDataConfig = section(PtxDataConfig, "the pretraining data")

    def check(self) -> Iterator[Problem]:
        if self.coef > 0 and not self.data.path:
            yield Problem("data.path", "is required when ppo.ptx.coef > 0; set it to a dataset in an SFT format")
        if self.coef == 0:
            yield from unread(self, ("batch_size", "reduction"), "ppo.ptx.coef > 0")
            yield from unread(self.data, (), "ppo.ptx.coef > 0", "data.")


@dataclass
class AlarmConfig:
    """Signs of over-optimization, measured against the first iteration, and of a run that cannot learn."""

    action: Literal["warn", "stop"] = opt(
        "warn",
        "on a sign of over-optimization; warn: log it and continue; stop: end the run and save the best policy so far",
    )
    kl_budget: float | None = opt(
        25.0, "alarm if the KL to the reference exceeds this, in nats per response; null = off", gt=0
    )
    distinct_2_drop: float = opt(
        0.5, "alarm if distinct-2 falls by this fraction of its initial value; 0 = off", ge=0, le=1
    )
    separator_drop: float = opt(
        0.5,
        "alarm if the rate of separator tokens (space, newline, comma, period) falls by this fraction; 0 = off",
        ge=0,
        le=1,
    )
    ended_drop: float = opt(
        0.5,
        "alarm if the rate of responses that end before the length limit falls by this fraction; 0 = off",
        ge=0,
        le=1,
    )
    length_drift: float = opt(
        0.0, "alarm if the mean response length changes by this fraction, up or down; 0 = off", ge=0
    )
    window: int = opt(
        3, "number of recent iterations that alarms average over; the KL alarm uses the last one only", ge=1
    )
    truncated: float = opt(
        0.95, "warn if at least this fraction of the responses is truncated from the start; 0 = off", ge=0, le=1
    )


@dataclass
class RlMethodConfig:
    """Options that PPO and RAFT share: iterations, the reference model and alarms."""

    num_iterations: int = opt(100, "number of iterations; each generates a batch of responses and trains on it", ge=1)
    sharing: Literal["separate", "hydra"] = opt(
        "separate",
        "separate: each model has its own weights; hydra: the policy, reward models and PPO's critic are LoRA"
        " adapters on one frozen base (arXiv 2309.00754)",
    )
    ref: str | None = opt(
        None, "reference model for the KL: run directory, local directory or Hub ID; null = model.path"
    )
    kl_samples: int | Literal["legacy"] | None = opt(
        None,
        "with kl_coef=0: responses per iteration on which the KL to the reference is estimated; null = 1 in 16, at"
        " least 4; legacy = only for resumed runs of earlier releases",
        before="legacy",
        ge=2,
    )
    frozen: Literal["auto", "keep", "shard", "offload"] = opt(
        "auto",
        "placement of the reference and reward models between uses; keep: a full copy on every GPU; shard: split"
        " across ranks; offload: in CPU memory; auto = shard with multi-rank ZeRO-3, otherwise keep, but offload the"
        " reference at kl_coef=0",
    )
    alarms: AlarmConfig = section(AlarmConfig, "alarms for over-optimization and for runs that cannot learn")


@dataclass
class PpoMethodConfig(RlMethodConfig):
    """Proximal policy optimization (arXiv 1707.06347) with a KL penalty to the reference, and its variants."""

    rollout_batch_size: int = opt(128, "responses per iteration, over all ranks", ge=1)
    samples_per_prompt: int | None = opt(
        None, "responses per prompt (group size); null = 1, or 4 for rloo and grpo", ge=1
    )
    lag: int = opt(
        0,
        "later batches that are generated in the slots that the current one leaves free, and continued after the"
        " update; a token is at most this many iterations old; 0 = on-policy",
        ge=0,
    )
    ppo_epochs: int = opt(4, "training epochs over the responses of an iteration", ge=1)
    num_mini_batches: int = opt(1, "optimizer steps per epoch", ge=1)
    shuffle: Literal["groups", "responses"] = opt(
        "groups",
        "unit that is shuffled into mini-batches; groups keeps the responses to a prompt together, so that they can"
        " share its computation",
        before="responses",
    )
    kl_coef: float = opt(0.05, "weight of the KL penalty; the initial value with the adaptive controller", ge=0)
    kl_controller: Literal["fixed", "adaptive"] = opt(
        "fixed", "adaptive: adjust kl_coef to reach kl_target (arXiv 1909.08593, section 2.2)"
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
    advantage: Literal["gae", "rloo", "grpo", "reinforce++"] = opt(
        "gae",
        "advantage estimator; gae: with a critic; rloo, grpo: relative to the other responses to the prompt;"
        " reinforce++: relative to the batch",
    )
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
        "normalize advantages to mean 0 and std 1 over all tokens of the iteration; auto = for gae and reinforce++",
    )
    whiten_rewards: bool = opt(
        False, "scale per-token rewards to std 1, keeping their mean; biased when response lengths vary"
    )
    missing_eos: str = opt(
        "none",
        "treatment of truncated responses; none; ignore: mask them out of the loss; set:VALUE replaces the score;"
        " subtract:VALUE lowers it",
    )
    overlong_tokens: int = opt(
        0,
        "length penalty that grows from 0 to 1 over this many tokens before generation.max_new_tokens (DAPO, eq. 13)",
        ge=0,
    )
    critic: str = opt(
        "auto",
        "initial critic: reward (the first reward model), policy, or a path; auto = reward if it is compatible,"
        " otherwise policy",
    )
    critic_lr: float | None = opt(None, "peak learning rate of the critic; null = optim.lr", gt=0)
    importance_cap: float | None = opt(
        None,
        "with vLLM or ppo.lag: weight each token by policy probability / sampling probability, capped at this value"
        " (truncated importance sampling); null = 2 with ppo.lag, otherwise off",
        gt=0,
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
    ptx: PtxConfig = section(PtxConfig, "language-model loss on pretraining data (PPO-ptx)")

    def check(self) -> Iterator[Problem]:
        if not MISSING_EOS.fullmatch(self.missing_eos):
            yield Problem("missing_eos", f"got {self.missing_eos!r}; allowed: none, ignore, set:VALUE, subtract:VALUE")
        yield from self._check_batch_size()
        if self.advantage in ("rloo", "grpo") and self.group_size < 2:
            yield Problem(
                "samples_per_prompt", f"{self.advantage} compares responses to one prompt, so it must be at least 2"
            )
        if self.advantage in ("rloo", "grpo") and self.gamma != 1:
            yield Problem("gamma", f"{self.advantage} rewards whole responses: only 1 is possible")
        if not self.has_critic:
            yield from unread(self, ("lam", "critic_lr", "value_coef", "value_clip_range"), "ppo.advantage=gae")
        if self.advantage != "grpo":
            yield from unread(self, ("group_std",), "ppo.advantage=grpo")
        if self.advantage not in ("rloo", "grpo"):
            yield from unread(self, ("drop_equal_groups",), "ppo.advantage=rloo or grpo")
        if self.kl_in == "loss" and self.kl_estimator == "k1":
            yield Problem("kl_estimator", "k1 has zero expected gradient, so it has no effect in the loss; use k3")
        if self.kl_coef > 0:
            yield from unread(self, ("kl_samples",), "ppo.kl_coef=0")
        if self.kl_controller == "fixed":
            yield from unread(self, ("kl_target", "kl_horizon"), "ppo.kl_controller=adaptive")
        if self.kl_controller == "adaptive" and self.rollout_batch_size >= 5 * self.kl_horizon:
            yield Problem(
                "kl_horizon",
                f"{self.kl_horizon}: one step of {self.rollout_batch_size} responses (ppo.rollout_batch_size) could"
                " make the coefficient zero or negative; allowed: more than a fifth of that number",
            )

    def _check_batch_size(self) -> Iterator[Problem]:
        unit = math.lcm(self.group_size, self.num_mini_batches)
        whole, rest = divmod(self.rollout_batch_size, unit)
        if rest:
            nearest = " or ".join(str(number * unit) for number in (whole, whole + 1) if number)
            yield Problem(
                "rollout_batch_size",
                f"{self.rollout_batch_size} is not a multiple of both ppo.samples_per_prompt = {self.group_size} and"
                f" ppo.num_mini_batches = {self.num_mini_batches}; use {nearest}",
            )

    @property
    def group_size(self) -> int:
        """Responses to each prompt."""
        return self.samples_per_prompt or (4 if self.advantage in ("rloo", "grpo") else 1)

    @property
    def weight_cap(self) -> float | None:
        """At which importance weights are truncated; None = tokens are not weighted."""
        return self.importance_cap or (LAG_CAP if self.lag else None)

    @property
    def has_critic(self) -> bool:
        """Whether values are learnt."""
        return self.advantage == "gae"

    @property
    def whitens(self) -> bool:
        by_default = self.advantage in ("gae", "reinforce++")
        return by_default if self.whiten_advantages == "auto" else self.whiten_advantages == "always"

    @property
    def total_steps(self) -> int:
        """Optimizer steps, unless target_kl ends some iterations early."""
        return self.num_iterations * self.ppo_epochs * self.num_mini_batches

    def scored_ending(self, score: float) -> float:
        """The score of a response that reached its longest length without an end."""
        kind, _, value = self.missing_eos.lower().partition(":")
        if kind in ("none", "ignore"):
            return score
        return float(value) if kind == "set" else score - float(value)


@dataclass
class RlTrainConfig(ParallelConfig):
    """Micro-batches, evaluation and checkpoint intervals of PPO and RAFT."""

    micro_batch_size: IntOrAuto = opt(
        UnsetInt(8), "average responses per forward pass on one rank; auto = at most 8, following the batch", ge=1
    )
    micro_batch_tokens: int | None = opt(
        None,
        "maximum tokens per forward pass of one rank, prompts and padding included; replaces train.micro_batch_size"
        " for responses; a longer sequence runs alone",
        ge=1,
    )
    share_prompts: Literal["auto", "never"] = opt(
        "auto", "compute a prompt once for all its responses in a micro-batch, if that is exact and faster"
    )
    eval_every: int = opt(0, "iterations between evaluations; 0 = only at the start and at the end", ge=0)
    save_every: int = opt(0, "iterations between checkpoints; 0 = every half hour and on interruption", ge=0)
    keep_checkpoints: int = opt(2, "number of recent checkpoints to keep", ge=1)
    seed: int = opt(0, "seed for prompt order, sampling and new weights", ge=0)


@dataclass
class EvalConfig:
    num_prompts: int = opt(64, "number of held-out prompts per evaluation", ge=1)
    temperature: float | None = opt(1.0, "sampling temperature for evaluation; null = generation.temperature", ge=0)
    tax_path: str | list[str] | None = opt(
        None, "held-out text in an SFT format; the change in its loss is reported as the alignment tax"
    )
    tax_rows: int = opt(256, "number of rows of eval.tax_path to use", ge=1)


@dataclass
class RlLoggingConfig(LoggingConfig):
    log_samples_every: int = opt(10, "iterations between tables of sample responses; 0 = never", ge=0)
    num_log_samples: int = opt(4, "rows of each table in the terminal; samples/ has all responses", ge=1)


@dataclass
class RaftMethodConfig(RlMethodConfig):
    """Reward-ranked fine-tuning (arXiv 2304.06767): generate K responses, train on the best of them, repeat."""

    num_iterations: int = opt(20, "number of rounds of generating, ranking and fine-tuning", ge=1)
    batch_size: int = opt(256, "responses selected per iteration, over all ranks", ge=1)
    top_fraction: float = opt(
        0.125, "fraction of the responses that is selected; K = 1 / top_fraction must be an integer", gt=0, le=1
    )
    strategy: Literal["local", "top"] = opt(
        "local",
        "local: generate K responses to each of batch_size prompts and keep the best of each; top: generate one"
        " response to each of K x batch_size prompts and keep the best batch_size overall",
    )
    kl_coef: float = opt(0.0, "rank by reward - kl_coef x log(policy / reference) of the response", ge=0)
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
    result: Literal["best", "last"] = opt(
        "best", "policy saved as model/: best by reward on held-out prompts, or last; the other one is saved too"
    )
    keep_models: bool = opt(False, "save the model of every iteration in models/")

    def check(self) -> Iterator[Problem]:
        if self.kl_coef > 0:
            yield from unread(self, ("kl_samples",), "raft.kl_coef=0")
        exact = 1 / self.top_fraction
        if abs(exact - round(exact)) > WHOLE * exact:
            below = int(exact)
            yield Problem(
                "top_fraction",
                f"1 / {self.top_fraction:g} = {exact:.7g} is not an integer; allowed: 1/K, e.g."
                f" {1 / below:.10g} (K = {below}) or {1 / (below + 1):.10g} (K = {below + 1})",
            )

    @property
    def num_candidates(self) -> int:
        """K: responses written for each one that is selected."""
        return round(1 / self.top_fraction)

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
        return self.batch_size * self.num_candidates

    @property
    def rows_per_iteration(self) -> int:
        """Responses that are learnt from in an iteration, if none is discarded."""
        return self.batch_size if self.soft_temperature is None else self.num_samples


@dataclass
class RaftRuleConfig(RuleConfig):
    action: Literal["score", "discard"] = opt(
        "discard", "discard: do not train on the response; score: replace its reward with `score`"
    )

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.action == "discard":
            yield from unread(self, ("score",), "action: score")


@dataclass
class RaftRewardConfig(RlRewardConfig):
    rules: list[RaftRuleConfig] = opt(  # type: ignore[assignment]  # nobody appends another kind of rule
        [], "rules against unwanted responses, e.g. {pattern: '#'}"
    )

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.sources and self.moments == "running":
            yield Problem("moments", "running normalization does not change a ranking; leave it at manifest")
        if self.sources and all(source.weight == 0 for source in self.sources):
            yield Problem("sources", "all have weight 0, so responses cannot be ranked; give one a nonzero weight")
        if not self.sources:
            yield from unread(self, UNSCORED, "reward.sources")


@dataclass
class RaftTrainConfig(RlTrainConfig):
    global_batch_size: int = opt(64, "responses per optimizer step, over all ranks", ge=1)
    eval_every: int = opt(1, "iterations between evaluations; 0 = only at the start and at the end", ge=0)
    save_every: int = opt(1, "iterations between checkpoints; 0 = every half hour and on interruption", ge=0)
