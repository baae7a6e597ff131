"""The options of the stages that generate responses and train on them."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.alarms import AlarmConfig
from rlhf_cli.options.schema.data import PromptDataConfig, PtxDataConfig
from rlhf_cli.options.schema.environment import EnvironmentConfig
from rlhf_cli.options.schema.generation import RolloutConfig, WritingConfig
from rlhf_cli.options.schema.model import LoadedModelConfig, ModelLoadingConfig
from rlhf_cli.options.schema.options import (
    IntOrAuto,
    Options,
    Unset,
    UnsetInt,
    opt,
    section,
    unread,
)
from rlhf_cli.options.schema.reward import RlRewardConfig, ScorePlan
from rlhf_cli.options.schema.sections import (
    KEEP_CHECKPOINTS_HELP,
    LoggingConfig,
    ParallelConfig,
    TaxConfig,
)
from rlhf_cli.options.schema.stages.base import ContextModel, TrainingStageConfig

# Options of reward that nothing reads without sources. `moments` only qualifies `normalize`, and stored runs set it.
UNSCORED = ("normalize", "clip", "batch_size")
MIN_PROMPTS = 8  # of an evaluation, for a standard error or deviation that a rule relies on
EVAL_COLUMNS = {"reward": "score", "score": "penalized_score", "kl": "kl"}  # of samples/eval_N.jsonl, by measure
HOLD_OUT = "hold out prompts with data.validation_split_percentage=5 or data.eval_path"


@dataclass
class PtxConfig(Options):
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


def iterations_option(default: int, help: str) -> Any:
    """Declare a stage's num_iterations."""
    automatic = f"auto = as many as train.epochs takes, or else {default}"
    return opt(default, f"{help}; {automatic}", auto=UnsetInt(default), ge=1, extends=True)


@dataclass
class RlTrainConfig(ParallelConfig):
    """Micro-batches, evaluation and checkpoint intervals of PPO and RAFT."""

    epochs: float | None = opt(
        None,
        "passes over the training prompts; num_iterations limits them if you set it beside or after this option",
        gt=0,
        extends=True,
    )
    micro_batch_size: IntOrAuto = opt(
        UnsetInt(8),
        "average responses per forward pass on one rank; auto = by train.micro_batch_tokens",
        ge=1,
        affects_result=False,
    )
    micro_batch_tokens: int | Literal["auto"] | None = opt(
        "auto",
        "maximum tokens per forward pass of one rank, prompts and padding included, but at least one sequence; a number"
        " replaces train.micro_batch_size for responses; auto = chosen to fit the GPU, unless that option is set;"
        " null = up to 8 responses, as on a CPU",
        ge=1,
        before=None,
        affects_result=False,
    )
    share_prompts: Literal["auto", "never"] = opt(
        "auto",
        "compute a prompt once for all its responses in a micro-batch, and skip padding, if that is exact and faster",
        affects_result=False,
    )
    eval_every: int = opt(0, "iterations between evaluations; 0 = only at the start and at the end", ge=0)
    save_every: IntOrAuto = opt(
        UnsetInt(0),
        "iterations between checkpoints; 0 = every 30 minutes and on interruption; auto = as 0, but less often if"
        " saving would take over 5% of the time",
        ge=0,
        affects_result=False,
    )
    keep_checkpoints: IntOrAuto = opt(UnsetInt(2), KEEP_CHECKPOINTS_HELP, ge=1, affects_result=False)
    seed: int = opt(0, "seed for prompt order, sampling and new weights", ge=0)

    @property
    def token_budget(self) -> int | None:
        """The tokens per pass; None if passes are counted in responses, as before a memory plan has chosen."""
        return self.micro_batch_tokens if isinstance(self.micro_batch_tokens, int) else None


@dataclass
class EvalConfig(TaxConfig):
    num_prompts: int = opt(64, "number of held-out prompts per evaluation", ge=1)
    samples_per_prompt: int = opt(1, "responses to each held-out prompt; standard errors are over the prompts", ge=1)
    pick: Literal["benchmarks", "proportional", "first"] = opt(
        "benchmarks",
        "the prompts to use if more are held out; benchmarks: the first ones of each file, value of a subset column"
        " and reward source's `where`, in proportion to its size; proportional: the same, with data_source as the only"
        " subset column; first: the first ones of all",
        before="first",
    )
    select_by: str | None = opt(
        None, "name of a reward source of weight 0 whose held-out score chooses the best policy; null = the reward"
    )
    temperature: float | None = opt(1.0, "sampling temperature for evaluation; null = generation.temperature", ge=0)

    @property
    def num_responses(self) -> int:
        """The most responses of an evaluation."""
        return self.num_prompts * self.samples_per_prompt


@dataclass
class RlLoggingConfig(LoggingConfig):
    log_samples_every: int = opt(10, "iterations between tables of sample responses in the log; 0 = never", ge=0)
    num_log_samples: int = opt(4, "rows of each such table; samples/ has all responses", ge=1)
    max_rollouts_mb: float = opt(
        1000.0, "size limit of rollouts/, which has the responses of every iteration; 0 = store none", ge=0
    )


class IterationPlan(NamedTuple):
    """The iterations of a run.

    Attributes:
        num_iterations: In the whole run.
        num_responses: Per iteration, over all ranks.
        num_steps: Optimizer steps per iteration, if none is skipped.
        group_size: Responses to each prompt.
        lag: Later iterations whose responses are generated alongside.
        is_generated: False if the responses come from the data.
        selects: Only the best responses are trained on.
    """

    num_iterations: int
    num_responses: int
    num_steps: int
    group_size: int = 1
    lag: int = 0
    is_generated: bool = True
    selects: bool = False

    @property
    def num_prompts(self) -> int:
        """Per iteration, without those that replace a group of equal rewards."""
        return self.num_responses // self.group_size


class ModelPlan(NamedTuple):
    """The models that a run needs beside the policy and the reward models.

    Attributes:
        reference: The frozen model that the policy is compared with; None for the initial policy.
        reference_key: The option that names it.
        frozen: The placement of the frozen models between uses.
        has_teacher: The reference is a teacher, whose whole next-token distribution is read.
        only_monitors_kl: No penalty depends on the reference.
        shares_base: All models are adapters on one frozen base.
        critic: What the critic starts from, as `ppo.critic` gives it; None without a critic.
        critic_lr: The critic's peak learning rate; None for the policy's.
        ema_decay: Of a moving average of the policy's weights; None without one.
        continued_run: A run or checkpoint whose policy and critic replace the initial ones, but not the reference.
        keeps_final_state: The last iteration gets a checkpoint, although train.save_every asks for none.
        resets_optimizer: Each iteration starts with a new optimizer state.
        saves_every_policy: The policy of each iteration is saved as a model.
    """

    reference: str | None
    reference_key: str
    frozen: Literal["auto", "keep", "shard", "offload"]
    has_teacher: bool = False
    only_monitors_kl: bool = False
    shares_base: bool = False
    critic: str | None = None
    critic_lr: float | None = None
    ema_decay: float | None = None
    continued_run: str | None = None
    keeps_final_state: bool = False
    resets_optimizer: bool = False
    saves_every_policy: bool = False

    @property
    def reference_role(self) -> str:
        """The name of the reference in messages."""
        return "teacher" if self.has_teacher else "reference"


class SelectionPlan(NamedTuple):
    """How a run chooses the policy that becomes model/.

    Attributes:
        measure: The held-out metric to maximize, without its prefix `eval_`; None if the run has no reward.
        chooses: The result may be an earlier policy; False with result=last.
        keeps_best: The weights of the best evaluation are kept.
        saves_best: They become best_policy/ if they are not the result.
        names_iteration: The final metrics have `best_iteration` even if the result is the last policy.
    """

    measure: str | None
    chooses: bool
    keeps_best: bool
    saves_best: bool = True
    names_iteration: bool = False


@dataclass
class RlConfig(TrainingStageConfig, Options):
    """The options that PPO, RAFT and distillation share: a policy generates responses and is trained on them."""

    model: LoadedModelConfig = section(LoadedModelConfig, "the policy to start from")
    data: PromptDataConfig = section(PromptDataConfig, "training prompts")
    generation: RolloutConfig = section(RolloutConfig, "sampling and generation engine")
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools and multi-turn episodes")
    reward: RlRewardConfig = section(RlRewardConfig, "reward sources and rules")
    train: RlTrainConfig = section(RlTrainConfig, "micro-batches, evaluation and checkpoint intervals")
    eval: EvalConfig = section(EvalConfig, "evaluation on held-out prompts and text")
    logging: RlLoggingConfig = section(
        RlLoggingConfig, "progress display, samples and experiment trackers", affects_result=False
    )

    HAS_REFERENCE = True

    @property
    def iterations(self) -> IterationPlan:
        raise NotImplementedError

    @property
    def models(self) -> ModelPlan:
        raise NotImplementedError

    @property
    def scoring(self) -> ScorePlan:
        reward = self.reward
        plan = ScorePlan(reward.sources, reward.clip, reward.has_running_moments, reward.rules)
        return plan._replace(freezes_moments=reward.moments == "initial")

    @property
    def alarms(self) -> AlarmConfig | None:
        """The limits for over-optimization; None if no reward is optimized."""
        return None

    @property
    def selection(self) -> SelectionPlan | None:
        """None if no reward is optimized, so that the result is always the last policy."""
        return None

    @property
    def has_learned_reward(self) -> bool:
        """Whether a model's opinion is trained on, whose errors a policy can exploit."""
        return any(source.weight and source.kind.is_learned for source in self.reward.sources)

    @property
    def max_kl(self) -> float:
        """The limit on an eligible policy's KL per response."""
        budget = self.alarms and self.alarms.kl_budget
        return budget if budget and self.has_learned_reward else math.inf

    @property
    def evaluates_on_change(self) -> bool:
        """Whether a rise of the KL or a new alarm causes an evaluation, beside those of `eval_interval`."""
        return isinstance(self.train.eval_every, Unset) and self.has_held_out

    def eval_interval(self, num_prompts: int) -> int:
        """Iterations between evaluations on this many prompts; 0 = only at the start and at the end."""
        return self.train.eval_every

    def num_evaluations(self, num_prompts: int) -> int:
        num_iterations = self.iterations.num_iterations
        return 1 + math.ceil(num_iterations / (self.eval_interval(num_prompts) or num_iterations))

    @property
    def eval_temperature(self) -> float:
        return self.generation.temperature if self.eval.temperature is None else self.eval.temperature

    @property
    def evaluates_kl(self) -> bool:
        """Whether evaluations estimate the KL to the reference from the sampled tokens."""
        return False

    @property
    def generates_ahead(self) -> bool:
        """Whether held-out responses are generated together with the next batch."""
        return False

    @property
    def ptx(self) -> PtxConfig | None:
        """The language-model loss that is added to each step, if there is one."""
        return None

    @property
    def has_other_signal(self) -> bool:
        """Whether something other than the reward sources tells good responses from bad ones, such as a teacher."""
        return False

    @property
    def requires_reward(self) -> bool:
        """Whether training is impossible without a reward source."""
        return False

    @property
    def num_scored(self) -> int:
        """How many responses the reward sources score apart from evaluations, for estimates of their cost."""
        return self.iterations.num_iterations * self.iterations.num_responses

    @property
    def kl_biases(self) -> list[str]:
        """The settings that bias the logged KL, because responses are not sampled from the policy itself."""
        return []

    @property
    def stronger_penalty(self) -> str:
        """Advice on how to keep the policy nearer to the reference."""
        return f"raise {self.stage}.kl_coef"

    @property
    def generates(self) -> bool:
        """Whether the policy generates any responses."""
        return self.iterations.is_generated or self.has_held_out

    @property
    def has_held_out(self) -> bool:
        """Whether there are prompts to evaluate on."""
        data = self.data
        return bool(data.eval_path or data.eval_split or data.validation_split_percentage or data.num_held_out)

    @property
    def may_have_reward(self) -> bool:
        """An environment can bring its own reward, which shows only when its class is imported."""
        return bool(self.reward.sources or self.environment.may_have_reward)

    @property
    def context_models(self) -> list[ContextModel]:
        """The policy, the reference, and every model that the critic may start from."""
        trusted = self.model.trust_remote_code
        readers = [ContextModel(str(self.model.path), self.model.revision, trusted)]
        if self.models.reference is not None:
            readers.append(ContextModel(self.models.reference, None, trusted))
        critic = self.models.critic
        if critic in ("auto", "reward"):
            readers += [
                ContextModel(str(source.path), source.revision, source.trust_remote_code, needs_same_tokenizer=True)
                for source in self.reward.sources
                if source.type == "model" and source.weight > 0
            ]
        elif critic is not None and critic != "policy":
            readers.append(ContextModel(critic, None, trusted))
        return readers

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        yield from check_engine(self)
        deepspeed = self.deepspeed
        offloads = deepspeed.offloads("optimizer") or deepspeed.offloads("param")
        if self.generation.vllm.offload_trainer and (deepspeed.zero_stage < 2 or offloads):
            yield Problem("generation.vllm.offload_trainer", "needs deepspeed=zero2 or deepspeed=zero3")
        if self.model.trainable.mode == "lisa":
            yield Problem("model.trainable.mode", "lisa is for supervised stages; use all, last_layers or patterns")
        if self.lora.dropout:
            yield Problem("lora.dropout", "must be 0: generation and updates run without dropout")
        if self.generation.temperature == 0:
            yield Problem("generation.temperature", "must be > 0: training needs sampled responses, not greedy ones")
        hold_out = "data.validation_split_percentage or data.eval_path"
        if not self.has_held_out:
            names = ("num_prompts", "samples_per_prompt", "select_by", "temperature")
            yield from unread(self.eval, names, hold_out, "eval.")
            for number, source in enumerate(self.reward.sources):
                yield from unread(source, ("held_out_only",), hold_out, f"reward.sources[{number}].")
        elif self.eval_temperature == 0:
            yield from unread(self.eval, ("samples_per_prompt",), "eval.temperature > 0", "eval.")
        if self.selection is None:
            yield from unread(self.eval, ("select_by",), "`rlhf ppo`, `grpo` or `raft`", "eval.")
        if not self.has_held_out and self.eval.tax_path is None:
            yield from unread(self.train, ("eval_every",), f"{hold_out}, or eval.tax_path", "train.")


class GeneratingConfig(Protocol):
    """The config of any stage that generates responses."""

    @property
    def model(self) -> ModelLoadingConfig: ...

    @property
    def generation(self) -> WritingConfig: ...


def beyond_vllm(config: GeneratingConfig) -> list[str]:
    """Options that are set and that vLLM cannot do."""
    is_set = {
        "model.quantization": config.model.quantization != "none",
        "model.trust_remote_code": config.model.trust_remote_code,  # it gets no code from us
        # It would continue after a stop string.
        "generation.min_new_tokens": isinstance(config, RlConfig) and config.generation.min_new_tokens > 0,
    }
    return [key for key, value in is_set.items() if value]


def check_engine(config: GeneratingConfig) -> Iterator[Problem]:
    """What generation.engine=vllm rules out."""
    if config.generation.engine == "vllm":
        for key in beyond_vllm(config):
            yield Problem(key, "is not supported with vLLM; drop it, or use generation.engine=own")
