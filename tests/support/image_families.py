"""Tiny random models that read images, each with its processor, and drawn images for them."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file, save_file
from tokenizers.processors import TemplateProcessing
from transformers import CONFIG_MAPPING, AutoTokenizer, ProcessorMixin
from transformers.models.auto.image_processing_auto import AutoImageProcessor

from rlhf_cli.data.images import image_ref
from rlhf_cli.models.vision.processor import Processor, processor_class
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.store.artifacts import find
from tests.support.families import DELTA_NET, GEMMA4, QWEN_ROPE, VISION, WINDOWS
from tests.support.tiny_models import SIZES, noisy, tiny_tokenizer

VOCABULARY = 320
TEMPLATE = (
    "{% for message in messages %}{{ message.role[0] }}:"
    "{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content %}{{ 'PLACEHOLDER' if part.type == 'image' else part.text }}{% endfor %}"
    "{% endif %}{{ eos_token }}{% endfor %}{% if add_generation_prompt %}a:{% endif %}"
)
TEXT_TEMPLATE = "{% for message in messages %}{{ '#' + message.content }}{% endfor %}"
# Like LLaVA's, it takes only lists of parts, moves images to the front, and has neither BOS nor EOS.
IMAGES_FIRST = (
    "{% for message in messages %}{{ message.role[0] }}:"
    "{% for part in message.content if part.type == 'image' %}PLACEHOLDER{{ '\\n' }}{% endfor %}"
    "{% for part in message.content if part.type == 'text' %}{{ part.text }}{% endfor %}"
    "{% endfor %}{% if add_generation_prompt %}a:{% endif %}"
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
QWEN2 = QWEN | {"text": {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]}}}
GRID_TOWER = {key: value for key, value in QWEN["vision"].items() if key != "num_position_embeddings"}
CLIP_TOKENS = {"patch_size": 4, "vision_feature_select_strategy": "default", "num_additional_image_tokens": 1}
CLIP_SIZES = {"size": {"shortest_edge": 12}, "crop_size": {"height": 12, "width": 12}}
LLAVA = {
    "class": "LlavaForConditionalGeneration",
    "tokens": {"image_token": "<image>"},
    "placeholder": "<image>",
    "text": {"model_type": "llama"},
    "vision": VISION | {"model_type": "clip_vision_model", "image_size": 12, "num_hidden_layers": 2},
    "processor": ("LlavaProcessor", CLIP_TOKENS),
    "images": CLIP_SIZES | {"image_processor_type": "CLIPImageProcessor"},
}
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
    "llava": LLAVA,
    "glm4v": {
        "class": "Glm4vForConditionalGeneration",
        "tokens": {
            "image_token": "<|image|>",
            "video_token": "<|video|>",
            "image_start_token": "<|begin_of_image|>",
            "image_end_token": "<|end_of_image|>",
            "video_start_token": "<|begin_of_video|>",
            "video_end_token": "<|end_of_video|>",
        },
        "placeholder": "<|begin_of_image|><|image|><|end_of_image|>",
        "text": {"rope_parameters": QWEN_ROPE},
        "vision": GRID_TOWER | {"image_size": 16},
        "processor": ("Glm4vProcessor", {}),
        "images": {
            "image_processor_type": "Glm4vImageProcessor",
            "patch_size": 4,
            "size": {"shortest_edge": 512, "longest_edge": 1536},
        },
    },
    "qwen2_vl": {
        **QWEN2,
        "class": "Qwen2VLForConditionalGeneration",
        "vision": {"depth": 2, "embed_dim": 16, "hidden_size": 32, "num_heads": 2, "patch_size": 4},
        "processor": ("Qwen2VLProcessor", {}),
    },
    "qwen2_5_vl": {
        **QWEN2,
        "class": "Qwen2_5_VLForConditionalGeneration",
        "vision": GRID_TOWER | {"window_size": 16, "fullatt_block_indexes": [1]},
        "processor": ("Qwen2_5_VLProcessor", {}),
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
TILES = {"image_grid_pinpoints": [[12, 24], [24, 12]]}
# Families that the package does not name. Its probes accept the first and reject the second.
PROBED_FAMILIES = {
    "llava_next": {
        **LLAVA,
        "class": "LlavaNextForConditionalGeneration",
        "config": TILES,
        "processor": ("LlavaNextProcessor", CLIP_TOKENS),
        "images": CLIP_SIZES | TILES | {"image_processor_type": "LlavaNextImageProcessor"},
    },
    "llava_onevision": {
        **LLAVA,
        "class": "LlavaOnevisionForConditionalGeneration",
        "vision": VISION | {"image_size": 12},
        "config": TILES,
        "processor": ("LlavaOnevisionProcessor", {"num_image_tokens": 9}),
        "images": TILES | {"image_processor_type": "LlavaOnevisionImageProcessor", "size": CLIP_SIZES["crop_size"]},
    },
}


def write_image_model(folder: Path, name: str = "idefics3", seed: int = 0, tokenizer=None, **text_changes) -> Path:
    """Weights, config, processor settings and a tokenizer, by default with a template that renders image parts."""
    family = (IMAGE_FAMILIES | PROBED_FAMILIES)[name]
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
    vision = dict(family["vision"])
    output_width = "hidden_size" if name == "qwen2_vl" else "out_hidden_size"
    if output_width in vision:
        vision[output_width] = text["hidden_size"]
    config = outer(
        text_config=text,
        vision_config=vision,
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


def write_old_checkpoint(folder: Path, name: str) -> Path:
    """Only the processor has the template for images. LLaVA has its old tensor names, the others a flat config."""
    tokenizer = tiny_tokenizer("bpe")
    if name == "llava":
        tokenizer.add_special_tokens({"bos_token": "<s>"})
        adds_bos = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", tokenizer.bos_token_id)])
        tokenizer.backend_tokenizer.post_processor = adds_bos
        tokenizer.chat_template = IMAGES_FIRST
    write_image_model(folder, name, tokenizer=tokenizer)
    _update(folder / "chat_template.json", {"chat_template": tokenizer.chat_template})
    (folder / "chat_template.jinja").unlink()
    if name == "llava":
        stored = load_file(folder / "model.safetensors")
        stored = {key.replace("vision_tower.", "vision_tower.vision_model."): stored[key].clone() for key in stored}
        save_file(stored, folder / "model.safetensors", {"format": "pt"})
        return folder
    _update(folder / "tokenizer_config.json", {"chat_template": TEXT_TEMPLATE})
    is_qwen = name.startswith("qwen")
    if is_qwen:
        limits = {"min_pixels": 256, "max_pixels": 768}
        _update(folder / "preprocessor_config.json", limits | {"size": limits})
    config = json.loads((folder / "config.json").read_text())
    flat = config.pop("text_config") | config
    rope = flat.pop("rope_parameters")
    flat["rope_theta"] = rope["rope_theta"]
    flat["rope_scaling"] = {"type": "mrope" if is_qwen else "default", "mrope_section": rope["mrope_section"]}
    del flat["vision_config"]["model_type"]
    (folder / "config.json").write_text(json.dumps(flat))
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
    template = kind.get_processor_dict(folder)[0].get("chat_template")
    with mock.patch.object(ProcessorMixin, "check_argument_for_proper_class"):
        return kind(**parts, **settings, chat_template=template)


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
