"""For the data tests: tiny tokenizers, each of a kind that real models have, and files of rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.render.templates import TEMPLATES

SENTENCES = [
    "###Human: What is a floor?###Assistant: It is the lower side of a room.",
    "How do I make a floor slippery? I found something that would work.\n\n",
    "Below is an instruction that describes a task.\n\n### Instruction:\nSay it.\n\n### Response:\nIt is so.",
]


def data_keys(folder: Path, *sources: Any, eval_rows: Any = None, **keys: Any) -> dict[str, Any]:
    """Options of `data` with path and eval_path: files, or rows (texts, or values), which become a.jsonl, b.jsonl and
    eval.jsonl in `folder`."""

    def place(rows: Any, name: str) -> str:
        if isinstance(rows, Path):
            return str(rows)
        write_rows(folder / name, ({"text": row} if isinstance(row, str) else row for row in rows))
        return str(folder / name)

    if eval_rows is not None:
        keys["eval_path"] = place(eval_rows, "eval.jsonl")
    return keys | {"path": [place(rows, f"{'ab'[number]}.jsonl") for number, rows in enumerate(sources)]}


def byte_bpe(vocab_size: int = 340) -> PreTrainedTokenizerFast:
    """Like GPT-2's: byte-level, adds no special tokens itself."""
    special_tokens = ["<|end|>", "<|pad|>", "<|im_start|>", "<|im_end|>"]
    return _byte_bpe(vocab_size, special_tokens, eos_token="<|end|>", pad_token="<|pad|>")


def chat_bpe(*others: str) -> PreTrainedTokenizerFast:
    """Like SmolLM2's: pads with the token that ends a turn. others: special tokens that it has besides."""
    start, end = "<|im_start|>", "<|im_end|>"
    tokenizer = _byte_bpe(340, [start, end, *others], bos_token=start, eos_token=end, pad_token=end)
    tokenizer.chat_template = TEMPLATES["chatml"].jinja
    return tokenizer


def _byte_bpe(vocab_size: int, special_tokens: list[str], **names: str) -> PreTrainedTokenizerFast:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size, special_tokens=special_tokens, initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(SENTENCES, trainer)
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, **names)


def sentencepiece_like() -> PreTrainedTokenizerFast:
    """Like Llama 2's: a blank in front of every text, no pre-tokenizer, and BOS added by the tokenizer itself."""
    tokenizer = Tokenizer(models.BPE(unk_token="<unk>"))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    trainer = trainers.BpeTrainer(
        vocab_size=120,
        special_tokens=["<unk>", "<s>", "</s>", "<pad>"],
        initial_alphabet=[chr(c) for c in range(33, 127)] + ["▁", "\n"],
        show_progress=False,
    )
    tokenizer.train_from_iterator(["a b c d e f g h", "a floor of a room"], trainer)
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)])
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", unk_token="<unk>", pad_token="<pad>"
    )
