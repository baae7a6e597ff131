"""Options of the model, its tokenizer and its LoRA adapter."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import Options, opt, section

MOST_LAYERS = 1000
FAST_PATHS_HELP = (
    "false = use the plain code instead of CUDA graphs, compiled, varlen and cuDNN kernels, shared prompts and the"
    " other fast paths, e.g. after a CUDA error"
)


@dataclass
class ArchConfig(Options):
    type: Literal["llama", "gpt2", "gpt_neox", "qwen3"] = opt("llama", "model family")
    hidden_size: int = opt(256, "width of the residual stream", ge=8)
    num_layers: int = opt(4, "number of transformer blocks", ge=1, le=MOST_LAYERS)
    num_heads: int = opt(4, "number of attention heads; must divide hidden_size", ge=1)
    num_kv_heads: int | None = opt(None, "number of key/value heads (llama, qwen3); null = num_heads", ge=1)
    intermediate_size: int | None = opt(None, "width of the MLP; null = 4 x hidden_size, or 8/3 x if it is gated", ge=8)
    max_positions: int | None = opt(None, "context length; null = data.max_length, at least 1024", ge=8)
    tie_embeddings: bool = opt(False, "tie the input and output embeddings")
    dropout: float = opt(0.0, "training dropout (gpt2, gpt_neox; attention only in llama, qwen3)", ge=0, lt=1)

    def check(self) -> Iterator[Problem]:
        if self.hidden_size % self.num_heads:
            yield Problem("num_heads", f"{self.num_heads} does not divide arch.hidden_size = {self.hidden_size}")
        elif self.hidden_size // self.num_heads % 2:
            yield Problem("num_heads", f"hidden_size / num_heads = {self.hidden_size // self.num_heads} must be even")
        if self.num_kv_heads is not None:
            if self.type not in ("llama", "qwen3"):
                yield Problem("num_kv_heads", f"is for llama and qwen3 only, arch.type is {self.type}")
            elif self.num_heads % self.num_kv_heads:
                yield Problem("num_kv_heads", f"{self.num_kv_heads} does not divide arch.num_heads = {self.num_heads}")


@dataclass
class TokenizerConfig(Options):
    path: str | None = opt(None, "run directory, local directory or Hub id; null = the model's own", names="tokenizer")
    train: Literal["none", "bpe", "word", "char"] = opt(
        "none",
        "train a tokenizer on the data (model.init=scratch): byte-level BPE, words with their spaces, or characters",
    )
    vocab_size: int = opt(4096, "maximum vocabulary size of a trained tokenizer", ge=16)
    extra_tokens: list[str] = opt([], "tokens to add, such as runs of whitespace for code; embeddings are resized")


@dataclass
class TrainableConfig(Options):
    """Which parameters of the model are trained (without LoRA)."""

    mode: Literal["all", "last_layers", "patterns", "lisa"] = opt(
        "all", "all; the last blocks + final norm; names that match patterns; or LISA (arXiv 2403.17919)"
    )
    last_layers: int = opt(1, "mode last_layers: how many of the last blocks", ge=0)
    patterns: list[str] = opt([], "mode patterns: regular expressions searched in parameter names")
    lisa_layers: int = opt(
        2, "mode lisa: blocks trained at a time; the embeddings and the head are always trained", ge=1
    )
    lisa_interval: int = opt(20, "mode lisa: steps after which the blocks are resampled", ge=1)

    def check(self) -> Iterator[Problem]:
        if self.mode == "patterns" and not self.patterns:
            yield Problem("patterns", "is empty; name at least one pattern such as 'layers\\.3\\.'")


@dataclass
class ModelPlaceConfig(Options):
    """A model that exists."""

    path: str | None = opt(None, "run directory, local model or adapter directory, or Hub id", names="model")
    revision: str | None = opt(None, "branch, tag or commit of a Hub id")

    def check(self) -> Iterator[Problem]:
        if not self.path:
            yield Problem("path", "is required: a run directory, a local model directory or a Hub id")


@dataclass
class ModelLoadingConfig(Options):
    dtype: Literal["auto", "bf16", "fp32", "fp16"] = opt("auto", "precision of weights and matrix products")
    attn_implementation: Literal["auto", "eager", "sdpa", "flash_attention_2", "flash_attention_3"] = opt(
        "auto", "attention kernel; auto = transformers' default, or one with linear memory for sinks and soft caps"
    )
    trust_remote_code: bool = opt(False, "run the model's own Python code; only for sources you trust")
    quantization: Literal["none", "nf4"] = opt(
        "none", "nf4 = frozen 4-bit weights (GPU only); training needs LoRA (QLoRA)"
    )
    processor_kwargs: dict[str, Any] = opt(
        {},
        "settings of the image processor that replace the model's, e.g. {do_image_splitting: false}; saved with the"
        " result",
        before={},
    )


@dataclass
class ReadModelConfig(ModelLoadingConfig, ModelPlaceConfig):
    """A model that exists, and how it is loaded."""


@dataclass
class LoadedModelConfig(ReadModelConfig):
    """A model that exists, and what of it is trained."""

    gradient_checkpointing: bool | float | Literal["auto"] | None = opt(
        None,
        "recompute activations in the backward pass: less memory, up to a third slower; true = all blocks; a number ="
        " that fraction of them; null = as few as fit the GPU in each pass, and none on a CPU; auto = the same, but all"
        " on a CPU",
        ge=0,
        le=1,
        affects_result=False,
    )
    tiled_mlp: bool | None = opt(
        None,
        "compute dense MLPs in tiles of tokens, and again in the backward pass: less memory for long rows; null ="
        " chosen to fit the GPU",
        before=False,
        affects_result=False,
    )
    compile: bool | None = opt(
        None,
        "fuse norms, gated activations, RoPE, the softmax and sampling with torch.compile, after checking them against"
        " the plain code; null = on with a GPU, off on a CPU",
        before=False,
        affects_result=False,
    )
    varlen_attention: bool = opt(
        True,
        "compute attention without a dense mask, on a GPU by torch's"
        " varlen kernel or cuDNN, and in fp32 on a CPU where bf16 is slower; false = transformers' own attention",
        before=False,
        affects_result=False,
    )
    trainable: TrainableConfig = section(TrainableConfig, "which parameters are trained")
    train_vision: Literal["none", "connector", "all"] = opt(
        "none", "with images, also train the connector, or it and the vision tower; with LoRA, adapters on them"
    )
    untrained_tokens: Literal["train", "warn"] = opt(
        "train",
        "special tokens that a policy's frozen head cannot tell from others: train their rows (sft, dpo; an RL stage"
        " fails if no end token is left), or only warn",
        before="warn",
    )
    router_aux_loss_coef: float | None = opt(
        None,
        "weight of the load-balancing loss of a mixture of experts; null = the model's own if its config sets"
        " output_router_logits, else 0",
        ge=0,
        before=0.0,
    )

    @property
    def recomputed_fraction(self) -> float:
        """The fraction of the blocks under gradient checkpointing; all, until a memory plan has replaced `auto`."""
        return 1.0 if self.gradient_checkpointing == "auto" else float(self.gradient_checkpointing or 0)


@dataclass
class ModelConfig(LoadedModelConfig):
    init: Literal["pretrained", "scratch"] = opt(
        "pretrained", "load pretrained weights, or initialize model.arch randomly"
    )
    arch: ArchConfig = section(ArchConfig, "architecture of a model trained from scratch")
    tokenizer: TokenizerConfig = section(TokenizerConfig, "tokenizer")

    MAY_BE_NEW = True

    def check(self) -> Iterator[Problem]:
        if self.init == "pretrained":
            if not self.path:
                or_new = " (or model.init=scratch for a new model)" if self.MAY_BE_NEW else ""
                yield Problem("path", f"is required: a run directory, a local model directory or a Hub id{or_new}")
            if self.tokenizer.train != "none":
                yield Problem(
                    "tokenizer.train",
                    f"{self.tokenizer.train} needs model.init=scratch: a pretrained model comes with its tokenizer",
                )
        else:
            if self.path:
                yield Problem("path", "contradicts model.init=scratch; remove one of the two")
            if self.tokenizer.train == "none" and not self.tokenizer.path:
                yield Problem(
                    "tokenizer",
                    "a model from scratch needs model.tokenizer.train=bpe|word|char or model.tokenizer.path",
                )
            if self.quantization != "none":
                yield Problem("quantization", "nf4 needs pretrained weights")
        if self.tokenizer.train != "none" and self.tokenizer.path:
            yield Problem("tokenizer.path", "contradicts model.tokenizer.train; remove one of the two")


@dataclass
class LoraConfig(Options):
    """Low-rank adapters (arXiv 2106.09685)."""

    enabled: bool = opt(
        False, "train an adapter instead of the model; if you do not set it, any other lora option turns it on"
    )
    r: int = opt(16, "rank of the adapter matrices", ge=1)
    alpha: float = opt(32.0, "scaling numerator: the adapter is scaled by alpha / r", gt=0)
    dropout: float = opt(0.0, "dropout on the adapter's input", ge=0, lt=1)
    target_modules: str | list[str] = opt(
        "all-linear",
        "names, name suffixes or regular expressions of layers; all-linear = the language model's linear layers and"
        " experts, without the head",
    )
    use_rslora: bool = opt(False, "rank-stabilized LoRA (arXiv 2312.03732): scale by alpha / sqrt(r)")
    use_dora: bool = opt(False, "DoRA (arXiv 2402.09353): also train the magnitude of each adapted weight's rows")
    factored_experts: bool = opt(
        True,
        "apply the adapters of a mixture's experts as small grouped products, after checking them against PEFT's"
        " formula; false = add them to a copy of the experts' weights in each pass",
        before=False,
        affects_result=False,
    )


@dataclass
class PolicyModelConfig(ModelConfig):
    """A policy to start from, which has to exist."""

    init: Literal["pretrained"] = opt("pretrained", "the policy must be pretrained")

    MAY_BE_NEW = False


@dataclass
class MergeConfig(Options):
    adapter: str | None = opt(None, "run directory of a LoRA run, or a directory in PEFT's layout", names="model")
    base: str | None = opt(
        None,
        "run directory, local model directory or Hub id; null = the base named in the manifest or adapter_config.json",
        names="model",
    )
    base_revision: str | None = opt(None, "branch, tag or commit of a Hub id")
    output_dtype: Literal["auto", "bf16", "fp32", "fp16"] = opt(
        "auto", "precision of the saved weights; auto = the base's, or fp16 or fp32 if that rounds away the adapter"
    )
    max_shard_size: str = opt("5GB", "maximum size of a weight file, e.g. 500MB or 2GiB")
    verify: Literal["auto", "always", "never"] = opt(
        "auto", "compare the result with base + adapter on one random input; auto = always"
    )
    allow_pickle: bool = opt(False, "read adapter_model.bin, a pickle (tensors only); for sources you trust")
    trust_remote_code: bool = opt(False, "run the base's own Python code; only for sources you trust")

    def check(self) -> Iterator[Problem]:
        if not self.adapter:
            yield Problem("adapter", "is required: a run directory of a LoRA run, or a directory in PEFT's layout")
        size = re.fullmatch(r"(\d+(\.\d+)?)\s*([KMGT]i?)?B", self.max_shard_size, re.IGNORECASE)
        if size is None or float(size[1]) == 0:
            yield Problem("max_shard_size", f"got {self.max_shard_size!r}; allowed: a size such as 500MB, 5GB or 2GiB")
