"""Tiny bases whose files are written by hand in the layout of published checkpoints, which is that of transformers 4.

A base that the installed transformers wrote would hide every difference between the two layouts.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from tests.support.families import family_model

MARKS = ["<s>", "</s>", "<|im_start|>", "<|im_end|>"]
BOS, EOS, START, END = range(4)
TOKENS = [*MARKS, *sorted(pre_tokenizers.ByteLevel.alphabet())]
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
FLAGS = {"lstrip": False, "normalized": False, "rstrip": False, "single_word": False}
SCALING = {"rope_type": "linear", "factor": 4.0}
STALE = ["README.md", "pytorch_model.bin", "training_args.bin", "consolidated.safetensors", "params.json", "train.py"]


def read(path: Path) -> dict:
    return json.loads(path.read_text())


def write(path: Path, settings: dict) -> None:
    path.write_text(json.dumps(settings, indent=1))


def edit(path: Path, **changes) -> None:
    write(path, read(path) | changes)


def write_tokenizer(folder: Path, tokens: list[str] = TOKENS, pad: str | None = "</s>") -> Path:
    """tokenizer.model is only a stand-in: transformers reads tokenizer.json."""
    folder.mkdir(parents=True, exist_ok=True)
    backend = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(MARKS)
    backend.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer.model").write_bytes(b"pieces")
    roles = {"bos_token": "<s>", "eos_token": "</s>"} | ({"pad_token": pad} if pad else {})
    write(folder / "special_tokens_map.json", {role: {"content": token, **FLAGS} for role, token in roles.items()})
    settings = {
        "added_tokens_decoder": {tokens.index(mark): {"content": mark, **FLAGS, "special": True} for mark in MARKS},
        "additional_special_tokens": MARKS[2:],
        "chat_template": TEMPLATE,
        "tokenizer_class": "PreTrainedTokenizerFast",
    }
    write(folder / "tokenizer_config.json", settings | roles)
    return folder


def write_published(folder: Path, family: str = "llama", pad: str | None = "</s>", **changes) -> Path:
    ids = {"vocab_size": len(TOKENS), "bos_token_id": BOS, "eos_token_id": EOS, "pad_token_id": None}
    family_model(family, **ids, max_position_embeddings=512, **changes).save_pretrained(folder)
    config = read(folder / "config.json")
    config |= {"torch_dtype": config.pop("dtype"), "transformers_version": "4.45.0"}
    if family in ("llama", "mixtral"):
        del config["rope_parameters"]
        config |= {"rope_theta": 500000.0, "rope_scaling": SCALING}
    elif rope := config.pop("rope_parameters", None):
        config |= {key: value for key, value in rope.items() if key != "rope_type"}
    if family == "gemma3":
        del config["text_config"]["rope_parameters"]
        config["text_config"] |= {"rope_theta": 1000000.0, "rope_local_base_freq": 10000.0}
    write(folder / "config.json", config)
    write(folder / "generation_config.json", {"bos_token_id": BOS, "eos_token_id": [END, EOS], "temperature": 0.9})
    tensors = {_published_name(name): t.clone() for name, t in load_file(folder / "model.safetensors").items()}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    if "text_config" in config:
        write(folder / "preprocessor_config.json", {"do_resize": False})
        write(folder / "chat_template.json", {"chat_template": TEMPLATE})
    (folder / "LICENSE").write_text("Terms.")
    return write_tokenizer(folder, pad=pad)


def _published_name(name: str) -> str:
    """Gemma 3's tower has one more level, and GPT-2 is stored as a bare backbone."""
    return re.sub(r"^vision_tower\.(?!vision_model)", "vision_tower.vision_model.", name).removeprefix("transformer.")
