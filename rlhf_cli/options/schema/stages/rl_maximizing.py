"""The options of the stages that maximize a reward: PPO, GRPO and RAFT."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.alarms import AlarmConfig
from rlhf_cli.options.schema.options import IntOrAuto, Options, opt, section, unread
from rlhf_cli.options.schema.reward import ScorePlan, source_names
from rlhf_cli.options.schema.stages.rl import ModelPlan, RlConfig, iterations_option

PROPORTIONAL_HELP = (
    "proportional: multiply kl_coef by KL / allowance, but at most by 4, while the KL exceeds an allowance of 6 nats"
    " per response, or 0.25 per token if that is more"
)


@dataclass
class RlMethodConfig(Options):
    """Options that PPO and RAFT share: iterations, the reference model and alarms."""

    num_iterations: IntOrAuto = iterations_option(100, "number of batches to generate and train on")
    sharing: Literal["separate", "hydra"] = opt(
        "separate",
        "separate: each model has its own weights; hydra: the policy, reward models and PPO's critic are LoRA"
        " adapters on one frozen base (arXiv 2309.00754)",
    )
    ref: str | None = opt(
        None, "reference model for the KL: run directory, local directory or Hub ID; null = model.path", names="model"
    )
    kl_samples: int | None = opt(
        None,
        "with kl_coef=0: responses per iteration on which the KL to the reference is estimated; null = 1 in 16, at"
        " least 4",
        ge=2,
        affects_result=False,
    )
    frozen: Literal["auto", "keep", "shard", "offload"] = opt(
        "auto",
        "placement of the reference and reward models between uses; keep: a full copy on every GPU; shard: split"
        " across ranks; offload: in CPU memory; auto = chosen to fit the GPU, starting from keep (shard with ZeRO-3),"
        " with the reference offloaded at kl_coef=0",
        affects_result=False,
    )
    alarms: AlarmConfig = section(AlarmConfig, "alarms for over-optimization and for runs that cannot learn")


@dataclass
class RewardMaximizingConfig(RlConfig):
    """The options that PPO and RAFT share: a reward is maximized, and the KL to a reference is estimated."""

    @property
    def algorithm(self) -> RlMethodConfig:
        """The section that has the stage's name."""
        method: RlMethodConfig = getattr(self, self.stage)
        return method

    @property
    def models(self) -> ModelPlan:
        method = self.algorithm
        return ModelPlan(method.ref, f"{self.stage}.ref", method.frozen, shares_base=method.sharing == "hydra")

    @property
    def scoring(self) -> ScorePlan:
        return super().scoring._replace(compares_groups=self.larger_groups is not None)

    @property
    def alarms(self) -> AlarmConfig:
        return self.algorithm.alarms

    @property
    def kl_biases(self) -> list[str]:
        return self.generation.filters

    @property
    def stronger_penalty(self) -> str:
        """A typed coefficient is fixed, so raising it alone may weaken the default penalty."""
        has_controller = self.has_learned_reward and not self.algorithm.ref
        return super().stronger_penalty + (f" with {self.stage}.kl_controller=proportional" if has_controller else "")

    @property
    def selected_measure(self) -> str | None:
        """See `SelectionPlan.measure`."""
        if self.eval.select_by is not None:
            return f"reward/{self.eval.select_by}"
        return "reward" if self.reward.sources else None

    @property
    def evaluates_kl(self) -> bool:
        """Greedy responses give no estimate of it, but a run without rewards has nothing else to report."""
        return self.eval_temperature > 0 or not self.reward.sources

    @property
    def generates_ahead(self) -> bool:
        """A generation has one temperature, and episodes are too costly to repeat on resume or to discard at a stop.

        Slow rewards gain more from running during generation, but cannot score a batch and an evaluation at once.
        """
        sources = [source for source in self.reward.sources if not source.held_out_only]
        has_slow_reward = any(source.kind.is_slow for source in sources)
        if has_slow_reward or self.environment.is_enabled or self.eval_temperature != self.generation.temperature:
            return False
        return self.has_held_out

    @property
    def larger_groups(self) -> str | None:
        """Advice on how to get more responses to each prompt; None if responses are compared across prompts."""
        return None

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.alarms.action == "stop" and not (self.has_held_out and self.eval_interval(self.eval.num_prompts)):
            yield Problem(
                f"{self.stage}.alarms.action",
                "stop saves the best policy so far, so it needs train.eval_every and held-out prompts"
                " (data.validation_split_percentage or data.eval_path)",
            )
        if self.alarms.action == "stop" and not self.may_have_reward:
            yield Problem(
                f"{self.stage}.alarms.action",
                "stop saves the best policy so far, so it needs reward.sources; use warn",
            )
        if self.algorithm.sharing == "hydra":
            yield from self._check_sharing()
        yield from self._check_select_by()

    def _check_select_by(self) -> Iterator[Problem]:
        name = self.eval.select_by
        if name is None:
            yield from unread(self.alarms, ("select_by_drop",), "eval.select_by", f"{self.stage}.alarms.")
            return
        sources = dict(zip(source_names(self.reward.sources), self.reward.sources, strict=True))
        untrained = [other for other, source in sources.items() if source.weight == 0]
        if name not in untrained:
            wrong = "is trained on" if name in sources else "is not the name of a reward source"
            advice = f"allowed: {', '.join(untrained)}"
            if not untrained:
                advice = "add a source with `name: gold, weight: 0, held_out_only: true`, and set eval.select_by=gold"
            yield Problem("eval.select_by", f"{name!r} {wrong}; {advice}")

    def _check_sharing(self) -> Iterator[Problem]:
        key = f"{self.stage}.sharing"
        if not self.lora.enabled:
            yield Problem(key, "hydra trains adapters on one frozen base; set lora.enabled=true (lora=r16)")
        if self.algorithm.ref is not None:
            yield Problem(f"{self.stage}.ref", f"with {key}=hydra the reference is the base itself; drop it")
        if self.model.quantization != "none":
            yield Problem(key, "hydra does not share nf4 weights; use separate or model.quantization=none")
        for number, source in enumerate(self.reward.sources):
            if source.dtype not in ("auto", self.model.dtype):
                uses = f"with {key}=hydra it uses the policy's weights (model.dtype={self.model.dtype})"
                yield Problem(f"reward.sources[{number}].dtype", f"{source.dtype}, but {uses}; leave it at auto")
