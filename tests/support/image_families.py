"""Tiny random models that read images, each with its processor, and drawn images for them."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import transformers
from PIL import Image
from transformers import CONFIG_MAPPING, AutoTokenizer, ProcessorMixin
from transformers.models.auto.image_processing_auto import AutoImageProcessor

from rlhf_cli.artifacts import find
from rlhf_cli.data.images import image_ref
from rlhf_cli.models.vision.processor import Processor, processor_class
from rlhf_cli.schema import ReadModelConfig
from tests.support.families import DELTA_NET, GEMMA4, QWEN_ROPE, VISION, WINDOWS
from tests.support.tiny_models import SIZES, noisy, tiny_tokenizer

VOCABULARY = 320
TEMPLATE = (
    "{% for message in messages %}{{ message.role[0] }}:"
    "{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content %}{{ 'PLACEHOLDER' if part.type == 'image' else part.text }}{% endfor %}"
    "{% endif %}{{ eos_token }}{% endfor %}{% if add_generation_prompt %}a:{% endif %}"
)
QWEN = {
    "tokens": {
        "image_token": "<|image_pad|>",
        "video_token": "<|video_pad|>",
        "vision_start_token": "<|vision_start|>",
        "vision_end_token": "<|vision_end|>",
    },
    "placeholder": "<|vision_start|><|image_pad|><|vision_end|>",
    "vision": {
        "depth": 2,
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_heads": 2,
        "out_hidden_size": 32,
        "patch_size": 4,
        "num_position_embeddings": 16,
    },
    "processor": ("Qwen3VLProcessor", {}),
    "images": {
        "image_processor_type": "Qwen2VLImageProcessor",
        "patch_size": 4,
        "size": {"shortest_edge": 256, "longest_edge": 768},
    },
}
QWEN_VL = QWEN | {
    "text": {"rope_parameters": QWEN_ROPE},
    "vision": QWEN["vision"] | {"deepstack_visual_indexes": [0]},
}
QWEN_HYBRID = QWEN | {"text": DELTA_NET | {"rope_parameters": QWEN_ROPE}}
GEMMA_TOKENS = {"image_token": "<soft>", "boi_token": "<boi>", "eoi_token": "<eoi>"}
IMAGE_FAMILIES = {
    "idefics3": {
        "class": "Idefics3ForConditionalGeneration",
        "tokens": {"image_token": "<image>", "fake_image_token": "<fake_token_around_image>"},
        "more_tokens": ["<global-img>", "<end_of_utterance>"],
        "placeholder": "<image>",
        "text": {"model_type": "llama"},
        "vision": VISION | {"image_size": 16},
        "config": {"scale_factor": 2, "pad_token_id": 0},
        "processor": ("Idefics3Processor", {"image_seq_len": 4}),
        "images": {
            "image_processor_type": "Idefics3ImageProcessor",
            "do_image_splitting": False,
            "size": {"longest_edge": 32},
            "max_image_size": {"longest_edge": 16},
        },
    },
    "qwen3_vl": QWEN_VL | {"class": "Qwen3VLForConditionalGeneration"},
    "qwen3_vl_moe": QWEN_VL | {"class": "Qwen3VLMoeForConditionalGeneration"},
    "qwen3_5": QWEN_HYBRID | {"class": "Qwen3_5ForConditionalGeneration"},
    "qwen3_5_moe": QWEN_HYBRID | {"class": "Qwen3_5MoeForConditionalGeneration"},
    "gemma3": {
        "class": "Gemma3ForConditionalGeneration",
        "tokens": GEMMA_TOKENS,
        "placeholder": "<boi>",
        "text": WINDOWS,
        "vision": VISION | {"image_size": 16, "vision_use_head": False},
        "config": {"mm_tokens_per_image": 4},
        "processor": ("Gemma3Processor", {"image_seq_length": 4}),
        "images": {"image_processor_type": "Gemma3ImageProcessor", "size": {"height": 16, "width": 16}},
    },
    "gemma4": {
        "class": "Gemma4ForConditionalGeneration",
        "tokens": GEMMA_TOKENS
        | {"video_token": "<|video|>", "audio_token": "<audio>", "boa_token": "<boa>", "eoa_token": "<eoa>"},
        "placeholder": "<soft>",
        "text": GEMMA4 | {"vocab_size_per_layer_input": VOCABULARY, "use_bidirectional_attention": "vision"},
        "vision": VISION
        | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 160, "pooling_kernel_size": 2},
        "processor": ("Gemma4Processor", {}),
        "images": {
            "image_processor_type": "Gemma4ImageProcessor",
            "patch_size": 4,
            "pooling_kernel_size": 2,
            "max_soft_tokens": 70,
        },
    },
    "mistral3": {
        "class": "Mistral3ForConditionalGeneration",
        "tokens": {"image_token": "[IMG]"},
        "more_tokens": ["[IMG_BREAK]", "[IMG_END]"],
        "placeholder": "[IMG]",
        "text": {"model_type": "ministral3", "tie_word_embeddings": True},
        "vision": VISION | {"model_type": "pixtral", "head_dim": 8, "image_size": 32},
        "processor": ("PixtralProcessor", {"patch_size": 4, "spatial_merge_size": 2}),
        "images": {"image_processor_type": "PixtralImageProcessor", "patch_size": 4, "size": {"longest_edge": 24}},
    },
}


def write_image_model(folder: Path, name: str = "idefics3", seed: int = 0, tokenizer=None, **text_changes) -> Path:
    """Weights, config, processor settings and a tokenizer, by default with a template that renders image parts."""
    family = IMAGE_FAMILIES[name]
    tokenizer = tokenizer or tiny_tokenizer("bpe")
    tokenizer.add_tokens([*family["tokens"].values(), *family.get("more_tokens", [])], special_tokens=True)
    tokenizer.chat_template = (tokenizer.chat_template or TEMPLATE).replace("PLACEHOLDER", family["placeholder"])
    tokenizer.save_pretrained(folder)
    _update(folder / "tokenizer_config.json", family["tokens"])
    class_name, settings = family["processor"]
    _update(folder / "processor_config.json", settings | {"processor_class": class_name})
    _update(folder / "preprocessor_config.json", family["images"])

    outer = CONFIG_MAPPING[name]
    inner = type(outer().get_text_config())
    known = vars(inner()).keys() | inner.attribute_map.keys()
    text = {key: value for key, value in SIZES.items() if key in known}
    text |= {"vocab_size": max(VOCABULARY, len(tokenizer)), "max_position_embeddings": 512, "bos_token_id": None}
    text |= {"pad_token_id": tokenizer.pad_token_id, "eos_token_id": tokenizer.eos_token_id}
    text |= family["text"] | text_changes
    config = outer(
        text_config=text,
        vision_config=dict(family["vision"]),
        tie_word_embeddings=text.get("tie_word_embeddings", getattr(inner(), "tie_word_embeddings", False)),
        **family.get("config", {}),
    )
    for role, token in family["tokens"].items():
        if hasattr(config, f"{role}_id"):
            setattr(config, f"{role}_id", tokenizer.convert_tokens_to_ids(token))
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        noisy(getattr(transformers, family["class"])(config), seed, scale=0.1).save_pretrained(folder)
    return folder


def our_processor(folder: Path, **kwargs) -> Processor:
    return Processor(find(str(folder)), None, ReadModelConfig(path=str(folder), processor_kwargs=kwargs))


def plain_processor(folder: Path, name: str):
    """The processor of transformers. It gets no video or audio part, since those need torchvision."""
    kind = processor_class(name)
    settings = json.loads((folder / "processor_config.json").read_text())
    tokenizer = AutoTokenizer.from_pretrained(folder)
    parts = dict.fromkeys(kind.get_attributes())
    parts |= {"tokenizer": tokenizer, "image_processor": AutoImageProcessor.from_pretrained(folder)}
    settings = {key: value for key, value in settings.items() if key not in (*parts, "processor_class")}
    with mock.patch.object(ProcessorMixin, "check_argument_for_proper_class"):
        return kind(**parts, **settings, chat_template=tokenizer.chat_template)


def drawn_image(seed: int) -> Image.Image:
    """Blocks of random colors. The size depends on the seed."""
    rng = np.random.default_rng(seed)
    blocks = Image.fromarray(rng.integers(0, 256, (3, 3, 3), np.uint8))
    return blocks.resize([(16, 16), (32, 16), (16, 24)][seed % 3], Image.Resampling.NEAREST)


def write_image(folder: Path, seed: int):
    """The reference to `drawn_image(seed)`, saved as SEED.png."""
    drawn_image(seed).save(folder / f"{seed}.png")
    return image_ref(folder / f"{seed}.png")


def _update(path: Path, settings: dict) -> None:
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | settings))
