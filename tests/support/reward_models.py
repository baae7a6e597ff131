"""Tiny reward models, classifiers and run directories that hold them, and rows for them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from torch import Tensor
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    PreTrainedModel,
    PreTrainedTokenizerFast,
    RobertaConfig,
    RobertaForSequenceClassification,
)

from rlhf_cli.models.heads.reward_head import load_reward_model, new_reward_model
from rlhf_cli.models.lora.adapter import add_lora, save_adapter
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import LoraConfig, ModelConfig
from tests.support.data_tokenizers import byte_bpe
from tests.support.run_files import write_manifest
from tests.support.tiny_models import noisy, tiny_config, tiny_model

WORDS = ["the", "a", "of", "what", "is", "floor", "room", "good", "bad", "yes", "no", "why", "low", "side"]


def tiny_reward(
    arch: str = "llama", labels: list[str] | None = None, tie: bool = False, layers: int = 2
) -> PreTrainedModel:
    """Random weights, biases and norms included."""
    model = noisy(new_reward_model(tiny_config(arch, tie, layers), labels, torch.float32, 0))
    # The tokens of a random model matter little; larger ones make a wrong position show.
    model.get_input_embeddings().weight.data.mul_(10)
    return model


def ragged(rows: list[list[int]], pad: int, left: bool = False) -> dict[str, Tensor]:
    """input_ids, position_ids (N, T) and last (N,) of padded rows; attention_mask for transformers' own forward."""
    width = max(map(len, rows))
    padded = lambda row, fill: [fill] * (width - len(row)) + row if left else row + [fill] * (width - len(row))
    mask = torch.tensor([padded([1] * len(row), 0) for row in rows])
    return {
        "input_ids": torch.tensor([padded(row, pad) for row in rows]),
        "position_ids": (mask.cumsum(1) - 1).clamp(min=0) if left else torch.arange(width).expand(len(rows), -1),
        "last": torch.tensor([width - 1 if left else len(row) - 1 for row in rows]),
        "attention_mask": mask,
    }


def random_rows(seed: int, count: int = 5, vocab: int = 20) -> list[list[int]]:
    draw = torch.Generator().manual_seed(seed)
    lengths = torch.randint(1, 12, (count,), generator=draw).tolist()
    return [torch.randint(3, vocab, (n,), generator=draw).tolist() for n in lengths]


def scores_of(model: Any, rows: list[list[int]]) -> Tensor:
    """(N, C) by the call that enable_scores teaches."""
    batch = ragged(rows, 0)
    del batch["attention_mask"]
    out: Tensor = model(**batch)
    return out


def write_decoder(
    directory: Path, arch: str = "llama", labels: list[str] | None = None, tokenizer: Any = None, **more: Any
) -> PreTrainedModel:
    """A sequence classifier of a decoder, as `rlhf rm` writes it. more: config.reward, jinja, is_published."""
    tokenizer = tokenizer or byte_bpe()
    config = tiny_config(arch)
    config.vocab_size = len(tokenizer)
    model = noisy(new_reward_model(config, labels, torch.float32, 0))
    weights = dict(model.state_dict())
    tokenizer.chat_template = more.get("jinja", tokenizer.chat_template)
    if not (tokenizer.chat_template or more.get("is_published")):
        model.config.score_token = "rlhf"
    save_model(model.config, weights, directory, tokenizer, reward=more.get("reward"))
    return model


def write_policy(directory: Path, seed: int = 0, tokenizer: Any = None) -> Path:
    """A causal LM."""
    model, tokenizer = tiny_model(seed=seed), tokenizer or byte_bpe()
    model.resize_token_embeddings(len(tokenizer))
    save_model(model.config, dict(model.state_dict()), directory, tokenizer)
    return directory


def write_adapter(
    directory: Path, base: Path, labels: list[str] | None = None, tokenizer: Any = None
) -> torch.nn.Module:
    """A LoRA reward model on the policy in `base`; returns it with the adapter in place."""
    model = load_reward_model(ModelConfig(path=str(base)), base, torch.float32, labels, seed=0)
    wrapped = noisy(add_lora(model, LoraConfig(enabled=True, r=2), "SEQ_CLS"))  # type: ignore[arg-type]
    # The base's weights are those of the file again, only what is trained has moved.
    trained = {n: p.detach().clone() for n, p in wrapped.named_parameters() if p.requires_grad}
    tokenizer = tokenizer or byte_bpe()
    head = None if tokenizer.chat_template else {"score_token": "rlhf"}
    save_adapter(wrapped, trained, directory, tokenizer, str(base), head_settings=head)
    return wrapped


def write_run(run_dir: Path, kind: str = "reward", task: str | None = "sequence_classification", **more: Any) -> Path:
    """manifest.json of a finished run whose model is in run_dir/model."""
    run_dir.mkdir(parents=True, exist_ok=True)
    output = {"kind": kind, "task": task, "path": "model", "format": "hf"}
    manifest = {"stage": "rm", "status": "complete", "output": output, "template": None, "reward": None, **more}
    write_manifest(run_dir, manifest)
    return run_dir


def word_tokenizer() -> PreTrainedTokenizerFast:
    """Like BERT's: [CLS] text [SEP], pairs with segment numbers; no EOS, no template. The padding is RoBERTa's, 1."""
    vocabulary = {token: i for i, token in enumerate(["[CLS]", "[PAD]", "[SEP]", "[UNK]", *WORDS, "?", "."])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing(
        single="[CLS] $A [SEP]", pair="[CLS] $A [SEP] $B:1 [SEP]:1", special_tokens=[("[CLS]", 0), ("[SEP]", 2)]
    )
    special = {f"{name}_token": f"[{name.upper()}]" for name in ("cls", "sep", "pad", "unk")}
    inputs = ["input_ids", "token_type_ids", "attention_mask"]
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, model_input_names=inputs, **special)


def write_encoder(directory: Path, labels: list[str], roberta: bool = False, positions: int = 32) -> PreTrainedModel:
    """A BERT or RoBERTa classifier as transformers writes it."""
    tokenizer = word_tokenizer()
    shape: dict[str, Any] = {
        "vocab_size": len(tokenizer), "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4,
        "intermediate_size": 48, "max_position_embeddings": positions, "pad_token_id": tokenizer.pad_token_id,
        "id2label": dict(enumerate(labels)), "label2id": {label: i for i, label in enumerate(labels)},
    }  # fmt: skip
    torch.manual_seed(0)
    if roberta:
        model: PreTrainedModel = RobertaForSequenceClassification(RobertaConfig(**shape, type_vocab_size=2))
    else:
        model = BertForSequenceClassification(BertConfig(**shape))
    noisy(model)
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return model
