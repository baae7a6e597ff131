"""One dataclass per stage: its sections, those that it alone has above it, and the checks that span several."""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

from rlhf_cli.errors import Problem
from rlhf_cli.schema.data import (
    ComparisonDataConfig,
    DataConfig,
    FeedbackDataConfig,
    PreferenceDataConfig,
    PromptDataConfig,
    PromptSourceConfig,
    SourceConfig,
    TrainingSourceConfig,
)
from rlhf_cli.schema.distill import DistillMethodConfig
from rlhf_cli.schema.environment import EnvironmentConfig
from rlhf_cli.schema.evaluation import AnnotationConfig, EvaluationConfig, EvaluationRewardConfig, ResponsesConfig
from rlhf_cli.schema.export import ExportedModelConfig, ExportTargetConfig
from rlhf_cli.schema.generation import GenerationConfig, RolloutConfig, WritingConfig
from rlhf_cli.schema.model import (
    LoadedModelConfig,
    LoraConfig,
    MergeConfig,
    ModelConfig,
    ModelLoadingConfig,
    PolicyModelConfig,
    ReadModelConfig,
)
from rlhf_cli.schema.options import FloatOrAuto, UnsetFloat, known_length, opt, section, unread
from rlhf_cli.schema.preference import DpoMethodConfig, KtoMethodConfig
from rlhf_cli.schema.reward import RewardConfig, RlRewardConfig
from rlhf_cli.schema.rl import (
    UNSCORED,
    AlarmConfig,
    EvalConfig,
    PpoMethodConfig,
    RaftMethodConfig,
    RaftRewardConfig,
    RaftTrainConfig,
    RlLoggingConfig,
    RlMethodConfig,
    RlTrainConfig,
)
from rlhf_cli.schema.sections import (
    DeepspeedConfig,
    LaunchConfig,
    LoggingConfig,
    OptimConfig,
    ProgressConfig,
    SupervisedOptimConfig,
    TrainConfig,
)


@dataclass
class StageConfig:
    """What every stage has."""

    stage: str = opt("", "the stage this config is for")
    run_dir: str | None = opt(None, "output directory; null = runs/<stage>/<recipe>-<UTC time>")
    resume: Literal["auto", "never"] = opt(
        "auto", "auto: resume an unfinished run and leave a finished one as it is; never: fail if run_dir has a run"
    )

    # Whether the policy is compared with the model that it started from: then no dropout may tell the two apart, and
    # that model must not change while the run goes on.
    HAS_REFERENCE = False


@dataclass
class TrainingStageConfig(StageConfig):
    """What a stage has that trains a model."""

    model: LoadedModelConfig = section(LoadedModelConfig, "the model to start from")
    lora: LoraConfig = section(LoraConfig, "LoRA adapters")
    optim: OptimConfig = section(OptimConfig, "optimizer (AdamW) and learning rate schedule")
    deepspeed: DeepspeedConfig = section(DeepspeedConfig, "ZeRO sharding and offloading")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes")
    logging: LoggingConfig = section(LoggingConfig, "progress display and experiment trackers")

    def check(self) -> Iterator[Problem]:
        """What LoRA, quantisation, selective training and ZeRO rule out in each other."""
        model = self.model
        if self.lora.enabled and model.trainable.mode != "all":
            yield Problem("model.trainable.mode", f"{model.trainable.mode} and lora.enabled=true exclude each other")
        if model.quantization == "nf4" and not self.lora.enabled:
            yield Problem("model.quantization", "nf4 weights cannot be trained; set lora.enabled=true (QLoRA)")
        if model.quantization == "nf4" and self.deepspeed.zero_stage == 3:
            yield Problem("deepspeed", "zero3 cannot shard nf4 weights; use deepspeed=zero2")
        if model.dtype == "fp16" and self.deepspeed.offloads("optimizer"):
            yield Problem("model.dtype", "fp16 with an offloaded optimizer is not supported; use bf16")


@dataclass
class SupervisedConfig(TrainingStageConfig):
    """What a stage has that trains by the supervised loop."""

    model: ModelConfig = section(ModelConfig, "the model to start from")
    optim: SupervisedOptimConfig = section(SupervisedOptimConfig, "optimizer (AdamW) and learning rate schedule")
    data: TrainingSourceConfig = section(TrainingSourceConfig, "training data and tokenization")
    train: TrainConfig = section(TrainConfig, "batch sizes, training length, evaluation and checkpoint intervals")

    @property
    def loads_reference(self) -> bool:
        """Whether a reference model reads the data before training."""
        return False

    @property
    def tuned_as(self) -> str:
        """The stage whose usual learning rates and epochs apply; see ops/defaults.py."""
        return self.stage

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.lora.enabled and self.model.init == "scratch":
            yield Problem("lora.enabled", "needs a pretrained model; drop either this option or model.init=scratch")
        has_held_out = self.data.eval_path or self.data.eval_split or self.data.validation_split_percentage
        if self.train.early_stopping.patience and not has_held_out:
            yield Problem(
                "train.early_stopping.patience",
                "needs evaluation data: set data.validation_split_percentage or data.eval_path",
            )


@dataclass
class SftConfig(SupervisedConfig):
    stage: Literal["sft"] = opt("sft", "the stage this config is for")
    data: DataConfig = section(DataConfig, "training data and tokenization")
    generation: GenerationConfig = section(GenerationConfig, "samples generated at each evaluation")

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.data.format in ("prompts", "labelled") and not self.data.row_format:
            yield Problem(
                "data.format",
                f"{self.data.format} has no text to train on; set data.row_format,"
                " or use text_only, text2text, conversation, paired, ranked or hh",
            )


@dataclass
class ComparisonConfig:
    center_coef: float = opt(
        0.0,
        "pairs and rankings: weight of the penalty (r_chosen + r_rejected)^2 that centers scores on 0; typically 0.01",
        ge=0,
    )
    share_prompts: Literal["auto", "never"] = opt(
        "auto", "pairs and rankings: compute a prompt once for all its responses, if supported and faster"
    )
    layout: Literal["flat", "legacy"] = opt(
        "flat",
        "flat: shared prompts stand in one row without padding; legacy is for resuming older runs",
        before="legacy",
    )
    class_weights: Literal["none", "balanced"] = opt(
        "none", "labels: balanced = give every class the same total weight"
    )
    reference: Literal["chosen", "rejected", "all"] = opt(
        "chosen", "evaluation responses whose score mean and std are stored for reward.normalize"
    )
    num_worst: int = opt(20, "number of worst-ranked evaluation rows saved to samples/ at each evaluation", ge=0)


@dataclass
class RmConfig(SupervisedConfig):
    stage: Literal["rm"] = opt("rm", "the stage this config is for")
    model: ModelConfig = section(ModelConfig, "the model to start from; a score head is added")
    lora: LoraConfig = section(LoraConfig, "LoRA adapters; the score head is trained in full")
    data: ComparisonDataConfig = section(ComparisonDataConfig, "pairs, rankings or labelled texts")
    rm: ComparisonConfig = section(ComparisonConfig, "reward model loss and evaluation")


@dataclass
class DpoOptimConfig(SupervisedOptimConfig):
    lr: FloatOrAuto = opt(
        UnsetFloat(0.0),
        "peak learning rate; 0 = 0.002 / hidden size (5e-7 for 4096), ten times that with LoRA; auto = the same on"
        " large datasets, and more on few rows; dpo.loss=orpo gets the rates of SFT",
        ge=0,
    )


@dataclass
class PreferenceConfig(SupervisedConfig):
    """What DPO and KTO share: a policy is trained on the implicit rewards of given responses."""

    model: PolicyModelConfig = section(PolicyModelConfig, "the policy to start from, which is also the reference")
    data: PreferenceDataConfig = section(PreferenceDataConfig, "pairs or rankings")
    optim: DpoOptimConfig = section(DpoOptimConfig, "optimizer (AdamW) and learning rate schedule")
    generation: GenerationConfig = section(GenerationConfig, "samples generated before and after training")

    HAS_REFERENCE = True

    @property
    def implicit_reward(self) -> DpoMethodConfig:
        """The options that define the reward of a response and how it is computed."""
        raise NotImplementedError

    @property
    def loads_reference(self) -> bool:
        return self.implicit_reward.loss in ("sigmoid", "ipo")

    @property
    def tuned_as(self) -> str:
        return "sft" if self.implicit_reward.loss == "orpo" else "dpo"

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.lora.dropout:
            yield Problem("lora.dropout", "must be 0: dropout would add noise to the implicit rewards")


@dataclass
class DpoConfig(PreferenceConfig):
    stage: Literal["dpo"] = opt("dpo", "the stage this config is for")
    dpo: DpoMethodConfig = section(DpoMethodConfig, "DPO loss")

    @property
    def implicit_reward(self) -> DpoMethodConfig:
        return self.dpo


@dataclass
class KtoConfig(PreferenceConfig):
    stage: Literal["kto"] = opt("kto", "the stage this config is for")
    data: FeedbackDataConfig = section(FeedbackDataConfig, "responses labeled desirable or undesirable, or pairs")
    kto: KtoMethodConfig = section(KtoMethodConfig, "KTO loss")

    @property
    def implicit_reward(self) -> DpoMethodConfig:
        return DpoMethodConfig(self.kto.beta, share_prompts=self.kto.share_prompts)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.train.global_batch_size == 1:
            yield Problem(
                "train.global_batch_size", "must be at least 2: KTO estimates the KL from a step's other rows"
            )


@dataclass
class RlConfig(TrainingStageConfig):
    """The options that PPO, RAFT and distillation share: a policy generates responses and is trained on them."""

    model: LoadedModelConfig = section(LoadedModelConfig, "the policy to start from")
    data: PromptDataConfig = section(PromptDataConfig, "training prompts")
    generation: RolloutConfig = section(RolloutConfig, "sampling and generation engine")
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools and multi-turn episodes")
    reward: RlRewardConfig = section(RlRewardConfig, "reward sources and rules")
    train: RlTrainConfig = section(RlTrainConfig, "micro-batches, evaluation and checkpoint intervals")
    eval: EvalConfig = section(EvalConfig, "evaluation on held-out prompts and text")
    logging: RlLoggingConfig = section(RlLoggingConfig, "progress display, samples and experiment trackers")

    HAS_REFERENCE = True

    @property
    def algorithm(self) -> RlMethodConfig:
        """The section that has the stage's name."""
        method: RlMethodConfig = getattr(self, self.stage)
        return method

    @property
    def generates(self) -> bool:
        """Whether the policy generates any responses."""
        return True

    @property
    def reference_role(self) -> str:
        """What messages call the reference model."""
        return "reference"

    @property
    def reference_key(self) -> str:
        """The option that names the reference model."""
        return f"{self.stage}.ref"

    @property
    def has_held_out(self) -> bool:
        """Whether there are prompts to evaluate on."""
        return bool(self.data.eval_path or self.data.eval_split or self.data.validation_split_percentage)

    @property
    def may_have_reward(self) -> bool:
        """An environment can bring its own reward, which shows only when its class is imported."""
        return bool(self.reward.sources or self.environment.factory)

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
            yield from unread(self.eval, ("num_prompts", "temperature"), hold_out, "eval.")
        if self.eval.tax_path is None:
            yield from unread(self.eval, ("tax_rows",), "eval.tax_path", "eval.")
        if not self.has_held_out and self.eval.tax_path is None:
            yield from unread(self.train, ("eval_every",), f"{hold_out}, or eval.tax_path", "train.")
        if self.algorithm.alarms.action == "stop" and not (self.has_held_out and self.train.eval_every):
            yield Problem(
                f"{self.stage}.alarms.action",
                "stop saves the best policy so far, so it needs train.eval_every and held-out prompts"
                " (data.validation_split_percentage or data.eval_path)",
            )
        if self.algorithm.alarms.action == "stop" and not self.may_have_reward:
            yield Problem(
                f"{self.stage}.alarms.action",
                "stop saves the best policy so far, so it needs reward.sources; use warn",
            )
        if self.algorithm.sharing == "hydra":
            yield from self._check_sharing()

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


@dataclass
class PpoOptimConfig(OptimConfig):
    lr: float = opt(
        0.0,
        "peak learning rate; 0 = 0.017 / hidden size (4e-6 for 4096), ten times that with LoRA",
        ge=0,
    )


@dataclass
class PpoConfig(RlConfig):
    stage: Literal["ppo"] = opt("ppo", "the stage this config is for")
    lora: LoraConfig = section(LoraConfig, "LoRA adapters for the policy and, if there is one, the critic")
    optim: PpoOptimConfig = section(PpoOptimConfig, "optimizer (AdamW) and learning rate schedule")
    ppo: PpoMethodConfig = section(PpoMethodConfig, "rollouts, advantages and the policy update")

    @property
    def grpo(self) -> PpoMethodConfig:
        """The section `ppo`, under the name that `rlhf grpo` also takes."""
        return self.ppo

    @grpo.setter
    def grpo(self, options: PpoMethodConfig) -> None:
        self.ppo = options

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if not self.may_have_reward and self.ppo.ref and self.ppo.kl_coef:
            yield from unread(self.reward, UNSCORED, "reward.sources", "reward.")
        elif not self.may_have_reward:
            yield Problem(
                "reward.sources",
                "is required, e.g. reward.sources=[{type: model, path: runs/rm}]; or, for distillation,"
                " method=distill ppo.ref=...",
            )
        if self.generation.engine == "own" and not self.ppo.lag:
            yield from unread(self.ppo, ("importance_cap",), "generation.engine=vllm or ppo.lag > 0", "ppo.")
        if self.ppo.lag and not self.generation.refill:
            yield Problem("ppo.lag", "starts later responses as others end, so it needs generation.refill=true")
        if self.ppo.overlong_tokens > known_length(self.generation.max_new_tokens, sys.maxsize):
            longest = f"generation.max_new_tokens = {self.generation.max_new_tokens}"
            yield Problem("ppo.overlong_tokens", f"{self.ppo.overlong_tokens} is more than {longest}")

    def _check_sharing(self) -> Iterator[Problem]:
        yield from super()._check_sharing()
        if self.ppo.critic not in ("auto", "reward", "policy"):
            yield Problem("ppo.critic", "with ppo.sharing=hydra: auto, reward or policy")


@dataclass
class RaftConfig(RlConfig):
    stage: Literal["raft"] = opt("raft", "the stage this config is for")
    reward: RaftRewardConfig = section(
        RaftRewardConfig,
        "reward sources and rules; without sources, responses are ranked by their mean log-probability",
    )
    raft: RaftMethodConfig = section(RaftMethodConfig, "response selection and fine-tuning")
    train: RaftTrainConfig = section(RaftTrainConfig, "batch sizes, evaluation and checkpoint intervals")

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if not (self.has_held_out and self.may_have_reward):
            reader = "reward.sources, and data.validation_split_percentage or data.eval_path"
            yield from unread(self.raft, ("result",), reader, "raft.")

    @property
    def steps_per_iteration(self) -> int:
        """Optimizer steps of an iteration in which no response is discarded."""
        return self.raft.epochs * -(-self.raft.rows_per_iteration // self.train.global_batch_size)


@dataclass
class DistillConfig(RlConfig):
    stage: Literal["distill"] = opt("distill", "the stage this config is for")
    model: LoadedModelConfig = section(LoadedModelConfig, "the student to start from")
    data: PromptDataConfig = section(PromptDataConfig, "prompts; with distill.responses=data, rows as for SFT")
    optim: PpoOptimConfig = section(PpoOptimConfig, "optimizer (AdamW) and learning rate schedule")
    reward: RlRewardConfig = section(RlRewardConfig, "rewards of held-out responses, which are only reported")
    distill: DistillMethodConfig = section(DistillMethodConfig, "the teacher, the loss and the length of the run")

    @property
    def algorithm(self) -> RlMethodConfig:
        """The options as the RL loop reads them. The teacher is the reference, and no reward can be over-optimized."""
        alarms = AlarmConfig(kl_budget=None, distinct_2_drop=0.0, separator_drop=0.0, ended_drop=0.0, truncated=0.0)
        settings = self.distill
        return RlMethodConfig(settings.num_iterations, ref=settings.teacher, frozen=settings.frozen, alarms=alarms)

    @property
    def generates(self) -> bool:
        return self.distill.responses == "student" or self.has_held_out

    @property
    def reference_role(self) -> str:
        return "teacher"

    @property
    def reference_key(self) -> str:
        return "distill.teacher"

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


@dataclass
class MergeLoraConfig(StageConfig):
    stage: Literal["merge-lora"] = opt("merge-lora", "the stage this config is for")
    merge: MergeConfig = section(MergeConfig, "adapter, base model and output format")
    logging: ProgressConfig = section(ProgressConfig, "progress display")


@dataclass
class ExportConfig(StageConfig):
    stage: Literal["export"] = opt("export", "the stage this config is for")
    model: ExportedModelConfig = section(ExportedModelConfig, "the policy: a full model or a LoRA adapter")
    export: ExportTargetConfig = section(ExportTargetConfig, "output format, llama.cpp and upload")
    logging: ProgressConfig = section(ProgressConfig, "progress display")


@dataclass
class ScoreSummaryConfig:
    comparisons: bool = opt(
        False,
        "also write comparisons.jsonl, with each prompt's responses ranked by score; rm and dpo then accept the run"
        " directory as data.path",
    )
    pass_at_k: list[int] = opt(
        [], "report pass@k for these k; rows with the same prompt are samples of one task (arXiv 2107.03374)", ge=1
    )
    passes_above: float = opt(0.5, "pass_at_k: a response counts as correct if its score is above this threshold")

    def check(self) -> Iterator[Problem]:
        if not self.pass_at_k:
            yield from unread(self, ("passes_above",), "score.pass_at_k")


@dataclass
class ScoreConfig(StageConfig):
    stage: Literal["score"] = opt("score", "the stage this config is for")
    data: SourceConfig = section(SourceConfig, "responses, pairs, rankings or texts")
    reward: RewardConfig = section(RewardConfig, "reward sources")
    score: ScoreSummaryConfig = section(ScoreSummaryConfig, "summaries and extra outputs")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes; ranks split the rows")
    logging: ProgressConfig = section(ProgressConfig, "progress display")

    def check(self) -> Iterator[Problem]:
        if self.data.format == "prompts":
            yield Problem("data.format", "prompts has no response to score; use text2text, paired, ranked or text_only")


@dataclass
class GenerateConfig(StageConfig):
    stage: Literal["generate"] = opt("generate", "the stage this config is for")
    model: ReadModelConfig = section(ReadModelConfig, "the policy: a full model or a LoRA adapter")
    data: PromptSourceConfig = section(PromptSourceConfig, "prompts")
    generation: WritingConfig = section(WritingConfig, "sampling and generation engine")
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools and multi-turn episodes")
    generate: ResponsesConfig = section(ResponsesConfig, "number of responses")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes; ranks split the prompts")
    logging: ProgressConfig = section(ProgressConfig, "progress display")

    def check(self) -> Iterator[Problem]:
        yield from check_engine(self)


@dataclass
class EvaluateConfig(StageConfig):
    stage: Literal["evaluate"] = opt("evaluate", "the stage this config is for")
    evaluate: EvaluationConfig = section(EvaluationConfig, "policies to compare, and the judge")
    model: ModelLoadingConfig = section(ModelLoadingConfig, "model loading")
    data: PromptSourceConfig = section(PromptSourceConfig, "prompts, the same for every policy")
    generation: WritingConfig = section(WritingConfig, "sampling and generation engine")
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools and multi-turn episodes")
    reward: EvaluationRewardConfig = section(EvaluationRewardConfig, "reward sources and rules")
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes; ranks split the prompts")
    logging: ProgressConfig = section(ProgressConfig, "progress display")

    def check(self) -> Iterator[Problem]:
        yield from check_engine(self)
        if self.evaluate.pass_at_k and not (self.reward.sources or self.environment.factory):
            yield Problem("evaluate.pass_at_k", "needs reward.sources to decide which responses are correct")


@dataclass
class AnnotateConfig(StageConfig):
    stage: Literal["annotate"] = opt("annotate", "the stage this config is for")
    data: SourceConfig = section(SourceConfig, "responses to annotate; for a training run, its latest samples")
    annotate: AnnotationConfig = section(AnnotationConfig, "annotation task, raters and server")
    logging: ProgressConfig = section(ProgressConfig, "progress display")


def beyond_vllm(config: RlConfig | GenerateConfig | EvaluateConfig) -> list[str]:
    """Options that are set and that vLLM cannot do."""
    is_set = {
        "model.quantization": config.model.quantization != "none",
        "model.trust_remote_code": config.model.trust_remote_code,  # it gets no code from us
    }
    if isinstance(config, RlConfig):
        is_set |= {
            "generation.min_new_tokens": config.generation.min_new_tokens > 0,  # it would go on behind a stop string
        }
    return [key for key, value in is_set.items() if value]


def check_engine(config: RlConfig | GenerateConfig | EvaluateConfig) -> Iterator[Problem]:
    """What generation.engine=vllm rules out."""
    if config.generation.engine == "vllm":
        for key in beyond_vllm(config):
            yield Problem(key, "is not supported with vLLM; drop it, or use generation.engine=own")


class StageInfo(NamedTuple):
    """name: as typed; config: its dataclass; summary: one line. conf/ has the rest: groups, examples, recipes."""

    name: str
    config: type[StageConfig]
    summary: str

    @property
    def key(self) -> str:
        """The name as files and Python have it."""
        return self.name.replace("-", "_")

    @property
    def stage(self) -> str:
        """What config.yaml says: grpo is ppo with other defaults."""
        return str(self.config().stage)

    @property
    def module(self) -> str:
        """What the ranks run; named and not imported, so that help stays fast."""
        return f"rlhf_cli.stages.{self.stage.replace('-', '_')}"


_STAGES = (
    StageInfo(
        "sft",
        SftConfig,
        "supervised fine-tuning (full, LoRA, QLoRA, LISA), or pretraining from scratch",
    ),
    StageInfo("rm", RmConfig, "train a reward model on preference pairs, rankings or class labels"),
    StageInfo(
        "dpo",
        DpoConfig,
        "Direct Preference Optimization on pairs or rankings; also IPO, SimPO, ORPO",
    ),
    StageInfo("kto", KtoConfig, "Kahneman-Tversky Optimization on single responses labeled good or bad"),
    StageInfo("ppo", PpoConfig, "Proximal Policy Optimization with a KL penalty; also RLOO and REINFORCE++"),
    StageInfo(
        "grpo",
        PpoConfig,
        "Group Relative Policy Optimization, without a critic; also DAPO, Dr. GRPO, GSPO",
    ),
    StageInfo("raft", RaftConfig, "reward-ranked fine-tuning: repeatedly train on the best of K sampled responses"),
    StageInfo("distill", DistillConfig, "train a student on a teacher's token distributions, on-policy or on data"),
    StageInfo("merge-lora", MergeLoraConfig, "merge a LoRA adapter into its base model"),
    StageInfo("score", ScoreConfig, "score the responses or pairs in a file with any reward source"),
    StageInfo("generate", GenerateConfig, "generate responses to a file of prompts"),
    StageInfo("evaluate", EvaluateConfig, "compare policies by reward, win rate, KL, pass@k or an LLM judge"),
    StageInfo(
        "annotate",
        AnnotateConfig,
        "collect ratings, comparisons or rankings in the browser, as data for rm and dpo",
    ),
    StageInfo("export", ExportConfig, "export a policy for llama.cpp, Ollama or vLLM, and upload it to the Hub"),
)
STAGES = {stage.name: stage for stage in _STAGES}
