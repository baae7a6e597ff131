"""Options of the optimizer, the training schedule, DeepSpeed, the launcher and logging."""

from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import (
    AUTO,
    FloatOrAuto,
    IntOrAuto,
    Options,
    UnsetFloat,
    UnsetInt,
    opt,
    section,
    unread,
)

KEEP_CHECKPOINTS_HELP = (
    "number of recent checkpoints to keep; auto = 2, or 1 of those saved every 30 minutes, which are all deleted when"
    " the run is complete"
)


@dataclass
class OptimConfig(Options):
    lr: float = opt(2e-5, "peak learning rate", gt=0)
    betas: list[float] = opt([0.9, 0.999], "Adam's decay rates", ge=0, lt=1)
    eps: float = opt(1e-8, "Adam's epsilon", gt=0)
    weight_decay: float = opt(0.0, "decoupled weight decay; biases and norms are exempt", ge=0)
    schedule: Literal["constant", "linear", "cosine", "inverse_sqrt"] = opt(
        "cosine", "learning rate schedule after warmup; linear and cosine decay to min_lr_ratio, inverse_sqrt is Noam"
    )
    min_lr_ratio: float | None = opt(
        None, "final learning rate as a fraction of lr; null = 0 for linear, 0.1 for cosine", ge=0, le=1
    )
    warmup_ratio: float = opt(0.03, "fraction of the steps used for warmup", ge=0, le=1)
    min_warmup_steps: int = opt(5, "minimum number of warmup steps when warmup_ratio > 0", ge=0)
    max_grad_norm: float = opt(1.0, "gradient clipping threshold (global norm); 0 = no clipping", ge=0)

    @property
    def last_ratio(self) -> float:
        """min_lr_ratio, or what the schedule stands for."""
        return {"cosine": 0.1}.get(self.schedule, 0.0) if self.min_lr_ratio is None else self.min_lr_ratio

    def check(self) -> Iterator[Problem]:
        if len(self.betas) != 2:
            yield Problem("betas", f"needs two numbers, got {len(self.betas)}")


@dataclass
class SupervisedOptimConfig(OptimConfig):
    lr: FloatOrAuto = opt(UnsetFloat(2e-5), "peak learning rate", gt=0)


@dataclass
class PolicyOptimConfig(SupervisedOptimConfig):
    lr: FloatOrAuto = opt(UnsetFloat(0.0), "peak learning rate", gt=0)


@dataclass
class EarlyStoppingConfig(Options):
    patience: int = opt(0, "stop after this many evaluations without improvement; 0 = no early stopping", ge=0)
    min_delta: float = opt(0.0, "minimum decrease of the evaluation loss that counts as an improvement", ge=0)


@dataclass
class ParallelConfig(Options):
    sequence_parallel: int = opt(
        1,
        "ranks that split each row's tokens (Ulysses) and so share a micro-batch; must divide the number of ranks",
        ge=1,
        affects_result=False,
    )
    profile_step: int | None = opt(
        None,
        "write torch's profiler trace of this step or RL iteration, at most the last planned, to logs/",
        ge=1,
        affects_result=False,
    )

    def data_size(self, world_size: int) -> int:
        """How many different micro-batches run at the same time on so many ranks."""
        return max(1, world_size // self.sequence_parallel)


@dataclass
class TrainConfig(ParallelConfig):
    epochs: FloatOrAuto = opt(UnsetFloat(1.0), "passes over the training data", gt=0, extends=True)
    max_steps: int | None = opt(
        None, "number of optimizer steps; overrides epochs and repeats the data as needed", ge=1, extends=True
    )
    global_batch_size: IntOrAuto = opt(
        UnsetInt(64),
        "rows per optimizer step, over all ranks",
        ge=1,
    )
    micro_batch_size: IntOrAuto = opt(
        UnsetInt(8),
        "average rows per forward pass on one rank, for speed and memory; auto = by train.micro_batch_tokens."
        " A ranking of K responses counts as K / 2 pairs",
        ge=1,
        affects_result=False,
    )
    micro_batch_tokens: int | Literal["auto"] | None = opt(
        "auto",
        "maximum tokens per forward pass on one rank, padding included, but at least the longest row; a number replaces"
        " train.micro_batch_size; auto = what fits in the GPU's memory, unless that option is set; null = up to 8 rows",
        ge=1,
        before=None,
        affects_result=False,
    )
    eval_every: int = opt(
        0,
        "steps between evaluations; 0 = only at the end (sft: also before the first step; rm: see rm.result)",
        ge=0,
        affects_result=attrgetter("keeps_best"),
    )
    save_every: IntOrAuto = opt(
        UnsetInt(0),
        "steps between checkpoints; 0 = every 30 minutes and on interruption; auto = as 0, but less often if saving"
        " would take over 5% of the time",
        ge=0,
        affects_result=False,
    )
    log_every: int = opt(1, "steps between lines in metrics.jsonl", ge=1, affects_result=False)
    keep_checkpoints: IntOrAuto = opt(UnsetInt(2), KEEP_CHECKPOINTS_HELP, ge=1, affects_result=False)
    seed: int = opt(0, "random seed for data order, new weights and dropout", ge=0)
    early_stopping: EarlyStoppingConfig = section(EarlyStoppingConfig, "early stopping")

    def check(self) -> Iterator[Problem]:
        if self.early_stopping.patience and not self.eval_every:
            yield Problem("early_stopping.patience", "needs evaluations: set train.eval_every")


@dataclass
class TaxConfig(Options):
    tax_path: str | list[str] | None = opt(
        None, "held-out text in an SFT format; the change in its loss is reported as the alignment tax", names="data"
    )
    tax_rows: int = opt(256, "number of rows of eval.tax_path to use", ge=1)

    def check(self) -> Iterator[Problem]:
        if self.tax_path is None:
            yield from unread(self, ("tax_rows",), "eval.tax_path")


def mapping(value: Any) -> dict[str, Any]:
    """A section of free-form settings: {} for null, and for what is none (which `check` reports)."""
    return value if isinstance(value, dict) else {}


@dataclass
class DeepspeedConfig(Options):
    name: str = opt(
        "zero2", "name of the selected group: auto zero0 zero1 zero2 zero3 zero2_offload zero3_offload; or file"
    )
    json: dict[str, Any] = opt(
        {},
        "the path of a DeepSpeed JSON file, or settings to pass through to DeepSpeed, other than batch sizes,"
        " accumulation, precision, optimizer, scheduler and clipping",
    )

    FILE = "file"  # the name of settings that were read from a JSON file
    OWNED = (
        "train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "optimizer", "scheduler",
        "bf16", "fp16", "gradient_clipping", "managed_gradient_accumulation", "data_types", "prescale_gradients",
        "gradient_predivide_factor", "zero_allow_untested_optimizer", "zero_force_ds_cpu_optimizer", "amp",
        "torch_autocast", "fp32_allreduce",
    )  # fmt: skip
    # Parts of ZeRO that keep optimizer state where our checkpoints do not look, or in another form.
    UNSUPPORTED = ("zenflow", "elastic_checkpoint", "zeropp_loco_param")

    @property
    def zero(self) -> dict[str, Any]:
        """DeepSpeed's settings of ZeRO."""
        return mapping(self.json.get("zero_optimization"))

    @property
    def zero_stage(self) -> int:
        """The ZeRO stage that was asked for, 0 to 3; 2 until a memory plan has replaced `auto`."""
        stage = self.zero.get("stage", 0)
        if stage == AUTO:
            return 2
        return stage if stage in (0, 1, 2, 3) else 0

    @property
    def is_from_file(self) -> bool:
        return self.name == self.FILE

    @property
    def is_unset(self) -> bool:
        """Whether the memory plan chooses the stage and the offloading."""
        return self.zero.get("stage") == AUTO and not any("offload" in key for key in self.zero)

    def sized_zero(self, hidden_size: int) -> dict[str, Any]:
        """Return the settings of ZeRO, with the numbers that transformers uses for sizes that are "auto"."""
        sizes = {
            "reduce_bucket_size": hidden_size**2,
            "stage3_prefetch_bucket_size": int(0.9 * hidden_size**2),
            "stage3_param_persistence_threshold": 10 * hidden_size,
        }
        return self.zero | {key: size for key, size in sizes.items() if self.zero.get(key) == AUTO}

    def offloads(self, what: Literal["optimizer", "param"]) -> bool:
        """Whether these live in host memory."""
        return mapping(self.zero.get(f"offload_{what}")).get("device", "none") != "none"

    def check(self) -> Iterator[Problem]:
        for key in self.OWNED:
            if key in self.json:
                yield Problem(
                    f"json.{key}", "is derived from model, optim and train; remove it, or give a JSON file's path"
                )
        place, stage = "json.zero_optimization", self.zero.get("stage", 0)
        if stage not in (0, 1, 2, 3, AUTO):
            yield Problem(f"{place}.stage", f"is {stage!r}; allowed: 0, 1, 2, 3, auto")
        offloads = {f"{place}.{key}": self.zero.get(key) for key in ("offload_optimizer", "offload_param")}
        for key, value in {place: self.json.get("zero_optimization"), **offloads}.items():
            if value and not isinstance(value, dict):
                yield Problem(key, f"is {value!r}; allowed: a mapping of settings. deepspeed=zero3 has one")
        for key, offload in offloads.items():
            if (device := mapping(offload).get("device", "none")) not in ("none", "cpu"):
                yield Problem(f"{key}.device", f"is {device!r}; allowed: none, cpu (no nvme)")
            if mapping(offload).get("super_offload") or mapping(offload).get("ratio", 1.0) != 1.0:
                yield Problem(key, "super_offload and ratio are not supported; remove them")
        for key in self.UNSUPPORTED:
            if self.zero.get(key):
                yield Problem(f"{place}.{key}", "is not supported; remove it")
        if self.zero.get("overlap_comm") and stage in (0, 1):
            yield Problem(f"{place}.overlap_comm", f"needs stage 2 or 3, but stage is {stage}")


@dataclass
class LaunchConfig(Options):
    num_processes: int | Literal["auto"] = opt("auto", "ranks per node; auto = every visible GPU, or 1 on CPU", ge=1)
    launcher: Literal["auto", "local", "ssh", "slurm"] = opt(
        "auto",
        "where ranks run. local: this node; ssh: the nodes in hostfile; slurm: the nodes of the allocation",
    )
    hostfile: str | None = opt(None, "file with one line per node, `NAME slots=RANKS`; ranks are started over ssh")
    nodes: int | Literal["auto"] = opt(
        "auto", "number of nodes that each run this same command; auto = PET_NNODES or SKYPILOT_NUM_NODES, or 1", ge=1
    )
    node_rank: int | Literal["auto"] = opt(
        "auto",
        "with launch.nodes: index of this node, from 0; auto = PET_NODE_RANK, SKYPILOT_NODE_RANK or NODE_RANK",
        ge=0,
    )
    master_addr: str = opt(
        "auto",
        "multi-node: host name or address of the first node; auto = detected, with launch.nodes also from"
        " PET_MASTER_ADDR, SKYPILOT_NODE_IPS or MASTER_ADDR",
    )
    master_port: int | Literal["auto"] = opt(
        "auto",
        "multi-node: port of rank 0; auto = a free port, with launch.nodes also PET_MASTER_PORT or MASTER_PORT",
        ge=1,
        le=65535,
    )
    timeout: float = opt(1800.0, "timeout of collective operations, in seconds", gt=0)

    def check(self) -> Iterator[Problem]:
        if self.launcher == "ssh" and not self.hostfile:
            yield Problem("hostfile", "is required with launch.launcher=ssh")
        if self.hostfile and self.launcher in ("local", "slurm"):
            yield Problem("hostfile", f"is not used by launch.launcher={self.launcher}; drop it or use ssh")
        if self.nodes != "auto" and (self.hostfile or self.launcher == "slurm"):
            other = "launch.hostfile" if self.hostfile else "launch.launcher=slurm"
            yield Problem(
                "nodes", f"is for running one command per node, but {other} starts all nodes itself; drop one"
            )


@dataclass
class ProgressConfig(Options):
    progress: Literal["auto", "bar", "lines", "none"] = opt(
        "auto", "progress display; auto = a bar in a terminal, otherwise lines"
    )
    verbose: bool = opt(False, "also print the details that go to logs/rank_0.log: all metrics, samples and findings")


@dataclass
class LoggingConfig(ProgressConfig):
    """Where progress is shown; metrics.jsonl is always written."""

    tensorboard: bool = opt(True, "write tensorboard/ in the run directory")
    wandb: bool = opt(False, "log to Weights & Biases (needs the wandb package)")
    wandb_project: str = opt("rlhf", "Weights & Biases project name")
    mlflow: bool = opt(False, "log to MLflow, at MLFLOW_TRACKING_URI (needs the mlflow extra)")
    mlflow_experiment: str | None = opt(
        None, "MLflow experiment name; null = MLFLOW_EXPERIMENT_NAME or MLFLOW_EXPERIMENT_ID, else rlhf"
    )
    trackio: bool = opt(False, "log to trackio (needs the trackio package)")
    trackio_project: str = opt("rlhf", "trackio project name")
