"""The random models, the data and the Python files that the runs read."""

from __future__ import annotations

import json
import random
from pathlib import Path

import torch
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import Idefics3Config, PretrainedConfig, PreTrainedTokenizerFast, Qwen3Config, Qwen3MoeConfig
from transformers.utils.logging import disable_progress_bar

from rlhf_cli.commands.gpu_check.sizes import SIZES, Size
from rlhf_cli.common.files import write_rows, write_text
from rlhf_cli.models.architecture import hidden_size
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.save import save_model

FIRST_TOKENS = ["<pad>", "<eos>", "<unk>"]
WORDS = [f"w{number}" for number in range(1000)]
# Results are checked on small models whatever the size, so that these runs and their checkpoints take seconds.
SMALL = SIZES["tiny"].shape | {"num_attention_heads": 4, "vocab_size": 1024}
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
# A random model calls tools if a whole call is one token of a small vocabulary.
CALLS = [f"<tool_call>{json.dumps({'name': 'square', 'arguments': {'x': x}})}</tool_call>" for x in range(2, 8)]
TURN_MARKS = ["<|im_start|>", "<|im_end|>"]
AGENT_WORDS = [*TURN_MARKS, *CALLS, *WORDS[:5]]
LONG_PROMPT = 96  # tokens; with SHORT_RESPONSE, sharing a prompt saves most of a pass
SHORT_RESPONSE = 16
LONG_ROW = 20000  # tokens, enough for cuDNN's attention
PACKED_DOCUMENTS = 24  # per rank and step
CHAIN_PAIRS = 130
WINDOWS = {"use_sliding_window": True, "sliding_window": 8, "max_window_layers": 1}
IMAGE_MARKS = ["<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>"]
IMAGE_PIXELS = 32
TOWER = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 8}
IMAGE_TEMPLATE = """\
{%- for message in messages %}{{ 'w1 ' if message.role == 'user' else 'w2 ' }}
{%- if message.content is string %}{{ message.content }}
{%- else %}{% for part in message.content %}{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}
{%- endif %}{{ eos_token }}
{%- endfor %}{{ 'w2 ' if add_generation_prompt else '' }}"""

FUNCTIONS = '''\
import zlib


def score(prompts, responses):
    return [zlib.crc32(response.encode()) / 2**32 for response in responses]


def square(x: int) -> int:
    """Square an integer.

    Args:
        x: The integer.
    """
    return x * x
'''


def write_inputs(folder: Path, size: Size, num_ranks: int) -> None:
    """Write the models into `folder`/models, and the other files into `folder`."""
    dense = {"architectures": ["Qwen3ForCausalLM"]}
    write_timed_model(folder / "models/timed", size)
    _write_model(folder / "models/small", Qwen3Config(**dense, **SMALL), WORDS)
    _write_model(folder / "models/agent", Qwen3Config(**dense, **SMALL | {"vocab_size": 16}), AGENT_WORDS)
    _write_model(folder / "models/windows", Qwen3Config(**dense, **SMALL, **WINDOWS), WORDS)
    _write_vision_model(folder / "models/vision")
    _write_model(
        folder / "models/moe", Qwen3MoeConfig(architectures=["Qwen3MoeForCausalLM"], **SMALL, **EXPERTS), WORDS
    )
    generator = random.Random(0)

    def text(length: int) -> str:
        return " ".join(generator.choices(WORDS, k=length))

    rows = range(80 * num_ranks)
    write_rows(folder / "text.jsonl", [{"text": text(size.prompt_length + size.response_length)} for _ in rows])
    write_rows(folder / "prompts.jsonl", [{"prompt": text(size.prompt_length)} for _ in rows])
    write_rows(folder / "uneven_text.jsonl", [{"text": text(generator.randint(5, 40))} for _ in rows])
    write_rows(folder / "long_prompts.jsonl", [{"prompt": text(LONG_PROMPT)} for _ in rows])
    pairs = [{"prompt": text(32), "chosen": f" {text(9)}", "rejected": f" {text(12)}"} for _ in range(4 * num_ranks)]
    write_rows(folder / "pairs.jsonl", pairs)
    longest = size.prompt_length + size.response_length
    lengths = [generator.randint(longest // 4, 2 * longest) for _ in range(PACKED_DOCUMENTS * num_ranks)]
    write_rows(folder / "documents.jsonl", [{"text": text(length)} for length in lengths])
    write_rows(folder / "long_text.jsonl", [{"text": text(LONG_ROW)} for _ in range(num_ranks)])
    with_images = []
    for number in range(16 * num_ranks):
        path = folder / f"images/{number}.png"
        path.parent.mkdir(exist_ok=True)
        Image.frombytes("RGB", (IMAGE_PIXELS, IMAGE_PIXELS), generator.randbytes(3 * IMAGE_PIXELS**2)).save(path)
        images = [str(path.absolute())] if number % 4 else []
        with_images.append({"prompt": text(6), "images": images, "response": text(8)})
    write_rows(folder / "image_text.jsonl", with_images)
    write_text(folder / "functions.py", FUNCTIONS)
    _write_chain_data(folder, size, num_ranks)


def write_timed_model(directory: Path, size: Size) -> None:
    """Write a Qwen3 of this size. Every id is a word, so that the text of a response has all its tokens."""
    config = Qwen3Config(architectures=["Qwen3ForCausalLM"], **size.shape)
    _write_model(directory, config, [f"w{number}" for number in range(config.vocab_size - len(FIRST_TOKENS))])


def _write_chain_data(folder: Path, size: Size, num_ranks: int) -> None:
    """Demonstrations mix good and bad words, and pairs prefer the good ones."""
    generator = random.Random(0)
    good = WORDS[:2]
    bad = WORDS[2:4]

    def prompt() -> str:
        return " ".join(generator.choices(WORDS, k=generator.randint(3, 12)))

    def response(words: list[str], longest: int = SHORT_RESPONSE) -> str:
        return " " + " ".join(generator.choices(words, k=generator.randint(longest // 2, longest)))

    # A tenth is held out: one prompt more than there are ranks.
    rows = range(10 * (num_ranks + 1))
    write_rows(folder / "chain_prompts.jsonl", [{"prompt": prompt()} for _ in rows])
    demonstrations = [{"prompt": prompt(), "response": response(good + bad, size.response_length)} for _ in rows]
    write_rows(folder / "chain_demonstrations.jsonl", demonstrations)
    pairs = [{"prompt": prompt(), "chosen": response(good), "rejected": response(bad)} for _ in range(CHAIN_PAIRS)]
    write_rows(folder / "chain_pairs.jsonl", pairs)


def _write_vision_model(directory: Path) -> None:
    """A small model of SmolVLM's architecture, for which an image is 4 tokens."""
    config = Idefics3Config(
        architectures=["Idefics3ForConditionalGeneration"],
        text_config=SMALL | {"model_type": "llama", "pad_token_id": 0},
        vision_config=TOWER | {"image_size": IMAGE_PIXELS},
        scale_factor=2,
        pad_token_id=0,
        image_token_id=len(FIRST_TOKENS),
    )
    _write_model(directory, config, [*IMAGE_MARKS, *WORDS])
    edge = {"longest_edge": IMAGE_PIXELS}
    settings = {"image_processor_type": "Idefics3ImageProcessor", "do_image_splitting": False, "size": edge}
    write_text(directory / "preprocessor_config.json", json.dumps(settings | {"max_image_size": edge}))
    write_text(directory / "processor_config.json", json.dumps({"image_seq_len": 4}))
    write_text(directory / "chat_template.jinja", IMAGE_TEMPLATE)


def _write_model(directory: Path, config: PretrainedConfig, words: list[str]) -> None:
    """Write a model with random weights, and a tokenizer in which each of `words` is a token."""
    vocabulary = {token: number for number, token in enumerate([*FIRST_TOKENS, *words])}
    backend = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.add_special_tokens([mark for mark in (*TURN_MARKS, *IMAGE_MARKS) if mark in vocabulary])
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="<pad>", eos_token="<eos>", unk_token="<unk>"
    )
    parameters = dict(meta_model(config).named_parameters())
    # Windows into one pool of numbers: sampling billions would take minutes. This scale gives logits of variance 1.
    step = 10007
    size = max(parameter.numel() for parameter in parameters.values()) + step * len(parameters)
    pool = (torch.randn(size, generator=torch.Generator().manual_seed(0)) * hidden_size(config) ** -0.5).bfloat16()
    weights = {}
    for number, (name, parameter) in enumerate(parameters.items()):
        window = pool[number * step :][: parameter.numel()].view(parameter.shape)
        weights[name] = window.clone() if parameter.dim() > 1 else torch.ones_like(window)
    disable_progress_bar()
    save_model(config, weights, directory, tokenizer)
