"""The options of `rlhf distill`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.data import PromptDataConfig
from rlhf_cli.options.schema.model import LoadedModelConfig
from rlhf_cli.options.schema.options import IntOrAuto, Options, opt, section, unread
from rlhf_cli.options.schema.reward import RlRewardConfig
from rlhf_cli.options.schema.sections import PolicyOptimConfig
from rlhf_cli.options.schema.stages.base import BatchPlan
from rlhf_cli.options.schema.stages.info import (
    ENTROPY_PANEL,
    INPUT_OPTIONS,
    KL_PANEL,
    RL_OPTIONS,
    RL_PANELS,
    Panel,
    StageInfo,
    When,
)
from rlhf_cli.options.schema.stages.rl import UNSCORED, IterationPlan, ModelPlan, RlConfig, iterations_option


@dataclass
class DistillMethodConfig(Options):
    """Generalized knowledge distillation (arXiv 2306.13649)."""

    teacher: str | None = opt(
        None,
        "the model to imitate, with the student's vocabulary: run directory, local directory or Hub ID",
        names="model",
    )
    divergence: Literal["reverse_kl", "forward_kl", "jsd"] = opt(
        "reverse_kl",
        "reverse_kl: KL(student || teacher), which seeks the teacher's modes; forward_kl: KL(teacher || student),"
        " which covers all of them; jsd: generalized Jensen-Shannon divergence",
    )
    jsd_beta: float = opt(
        0.5, "jsd: the teacher's weight in the mixture; near 0 it acts as forward_kl, near 1 as reverse_kl", gt=0, lt=1
    )
    temperature: float = opt(
        1.0, "softmax temperature of both models in the loss; sampling uses generation.temperature", gt=0
    )
    responses: Literal["student", "data"] = opt(
        "student", "train on responses that the student generates (on-policy), or on those in data.path"
    )
    num_iterations: IntOrAuto = iterations_option(100, "number of iterations; each trains once on a batch of responses")
    batch_size: int = opt(64, "responses per iteration, over all ranks", ge=1)
    num_mini_batches: int = opt(1, "optimizer steps per iteration", ge=1)
    frozen: Literal["auto", "keep", "shard", "offload"] = opt(
        "auto",
        "placement of the teacher between uses; keep: a full copy on every GPU; shard: split across ranks; offload:"
        " in CPU memory; auto = chosen to fit the GPU, starting from keep (shard with ZeRO-3)",
        affects_result=False,
    )

    def check(self) -> Iterator[Problem]:
        if not self.teacher:
            yield Problem("teacher", "is required: a run directory, a local directory or a Hub ID")
        if self.divergence != "jsd":
            yield from unread(self, ("jsd_beta",), "distill.divergence=jsd")
        if self.batch_size % self.num_mini_batches:
            wrong = f"{self.batch_size} is not a multiple of distill.num_mini_batches = {self.num_mini_batches}"
            yield Problem("batch_size", wrong)

    @property
    def beta(self) -> float:
        """The divergence as one number: 0 is the forward KL and 1 the reverse KL."""
        return {"forward_kl": 0.0, "reverse_kl": 1.0, "jsd": self.jsd_beta}[self.divergence]

    @property
    def step_size(self) -> int:
        """Responses per optimizer step."""
        return self.batch_size // self.num_mini_batches

    @property
    def total_steps(self) -> int:
        return self.num_iterations * self.num_mini_batches


@dataclass
class DistillConfig(RlConfig):
    stage: Literal["distill"] = opt("distill", "the stage this config is for")
    model: LoadedModelConfig = section(LoadedModelConfig, "the student to start from")
    data: PromptDataConfig = section(PromptDataConfig, "prompts; with distill.responses=data, rows as for SFT")
    optim: PolicyOptimConfig = section(PolicyOptimConfig, "optimizer (AdamW) and learning rate schedule")
    reward: RlRewardConfig = section(RlRewardConfig, "rewards of held-out responses, which are only reported")
    distill: DistillMethodConfig = section(DistillMethodConfig, "the teacher, the loss and the length of the run")

    INSTEAD_WITH_IMAGES = "use rlhf grpo method=distill"

    @property
    def has_other_signal(self) -> bool:
        return True

    @property
    def batch(self) -> BatchPlan:
        return BatchPlan("distill.batch_size", self.distill.batch_size, self.distill.num_mini_batches)

    @property
    def iterations(self) -> IterationPlan:
        distill = self.distill
        is_generated = distill.responses == "student"
        return IterationPlan(
            distill.num_iterations, distill.batch_size, distill.num_mini_batches, is_generated=is_generated
        )

    @property
    def models(self) -> ModelPlan:
        return ModelPlan(self.distill.teacher, "distill.teacher", self.distill.frozen, has_teacher=True)

    @property
    def num_scored(self) -> int:
        """Only evaluations are scored."""
        return 0

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.model.quantization == "nf4" and self.distill.frozen in ("shard", "offload"):
            yield Problem("distill.frozen", "a teacher in nf4 stays whole on every GPU; leave it at auto")
        if not self.generates:
            yield from unread(self.generation, ("engine",), "distill.responses=student or held-out rows", "generation.")
        # An environment's own reward is added without being asked for.
        if any(source.type != "environment" for source in self.reward.sources) and not self.has_held_out:
            yield Problem(
                "reward.sources",
                "distillation trains without rewards and only reports them on held-out prompts; set"
                " data.validation_split_percentage or data.eval_path, or remove this option",
            )
        if not self.may_have_reward:
            yield from unread(self.reward, UNSCORED, "reward.sources", "reward.")
        yield from unread(self.reward, ("rules", "moments"), "`rlhf ppo`", "reward.")
        yield from unread(self.train, ("share_prompts",), "`rlhf ppo` and several responses per prompt", "train.")
        if self.train.sequence_parallel > 1:
            yield Problem("train.sequence_parallel", "is not supported in distillation; leave it at 1")
        if self.distill.responses == "data":
            on_policy = "distill.responses=student"
            yield from unread(self.environment, (), on_policy, "environment.")
            yield from unread(self.reward, ("sources",), on_policy, "reward.")
            yield from unread(self.data, ("prompt_tokens",), on_policy, "data.")
            yield from unread(self.generation, ("length_sampler",), on_policy, "generation.")
            if self.data.format in ("prompts", "labelled"):
                yield Problem("data.format", f"{self.data.format} has no responses; use {on_policy}")


DISTILL = StageInfo(
    "distill",
    DistillConfig,
    "train a student on a teacher's token distributions, on-policy or on data",
    most_used=f"{INPUT_OPTIONS} distill.teacher distill.divergence distill.responses distill.num_iterations"
    f" distill.batch_size {RL_OPTIONS}",
    not_applicable="reward.rules reward.moments train.share_prompts train.sequence_parallel",
    method="distillation",
    card_settings=(
        "distill.divergence",
        When("distill.jsd_beta", "distill.divergence", "jsd"),
        "distill.temperature",
        "distill.responses",
        "distill.batch_size",
    ),
    panels=(
        Panel("Distillation: divergence", "nats per token", ("loss",), ("eval_divergence",)),
        Panel("KL to the teacher", "nats per token", ("distill/reverse_kl",), ("eval_kl_per_token",)),
        *(panel for panel in RL_PANELS if panel != KL_PANEL),
        ENTROPY_PANEL,
    ),
)
