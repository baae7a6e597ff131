"""Models, templates, data and rewards for tests/end_to_end/test_pairwise_resume.py."""

from __future__ import annotations

import random
import zlib
from pathlib import Path

import torch
from transformers import AutoModelForImageTextToText

from rlhf_cli.data.render.builtin_templates import CHATML
from tests.support.agent_cases import write_agents
from tests.support.chat_templates import ASK, BLOCK, END, HEADER, SPLIT
from tests.support.data_tokenizers import byte_bpe
from tests.support.families import family_model
from tests.support.http_server import verdict
from tests.support.image_families import write_image, write_image_model
from tests.support.reward_models import write_decoder, write_run
from tests.support.stage_cases import sentence, write_rows
from tests.support.tool_cases import TOOLS, call

NUM_ROWS = 20
# Without numpy, which only other tools use: importing it takes as long as the rest of a tool process's start.
CODE = f"""{TOOLS.replace("import numpy as np", "")}

class Unscored:
    reset = Counter.reset
    add = Counter.add


class Scored(Unscored):
    def get_reward(self):
        return self.value + random.random()  # seeded for each episode


def checksum(completions, log_metric, **kwargs):
    log_metric("characters", len(str(completions[0])))
    return [sum(str(completion).encode()) % 11 / 10 for completion in completions]


def peak(completions, trainer_state, **kwargs):
    return [float(trainer_state.global_step == 1)] * len(completions)
"""

TOOL_NAMES = "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"  # short prompts
CALLS = (
    "{% for call in m.tool_calls or [] %}"
    "{{ '<tool_call>\n' + {'name': call.function.name, 'arguments': call.function.arguments} | tojson }}"
    "{{ '\n</tool_call>' }}{% endfor %}"
)


def chat_template(body: str, generation_prompt: str) -> str:
    turns = f"{{% for m in messages %}}{SPLIT}{HEADER}{body}{CALLS}{END}{{% endfor %}}"
    return f"{TOOL_NAMES}{turns}{{% if add_generation_prompt %}}{generation_prompt}{{% endif %}}"


PLAIN = chat_template("{{ m.content }}", ASK)
# Opens the reasoning block in the prompt, and drops the reasoning of earlier exchanges.
REASONING = chat_template("{% if is_current %}" + BLOCK + "{% endif %}{{ words }}", ASK + "{{ '<think>\n' }}")
DATED = "{{ strftime_now('%B %Y') }} " + PLAIN
# Makes the content of each message a string, with the family's placeholder for an image.
JOIN_PARTS = (
    "{% set joined = namespace(messages=[]) %}{% for m in messages %}{% set content %}"
    "{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content or [] %}{{ 'PLACEHOLDER' if part.type == 'image' else part.text }}{% endfor %}{% endif %}"
    "{% endset %}{% set joined.messages = joined.messages + [dict(m, content=content)] %}{% endfor %}"
    "{% set messages = joined.messages %}"
)

# Single tokens, with the logits that make a random policy close its reasoning, call a tool, answer and end.
LIKELY = {
    "</think>": 7.5,
    call("add", a=1, b=2): 7.0,
    call("add", a=4, b=5): 6.5,
    "\\boxed{3}": 6.5,
    "<|im_end|>": 7.0,
}
PROGRAM = "\n```python\ndef is_low(x): return x < 0.5\n```\n"
TESTS = ["assert is_low(random.random())"] * 8  # the fraction that passes depends on the sandbox's seed


def write_policy(
    folder: Path,
    family: str,
    template: str,
    untrained: str | None = None,
    has_code: bool = False,
    sees: bool = False,
    is_shallow: bool = False,
    **changes,
) -> Path:
    """A random model of a family in tests/support/families.py that often samples the tokens of LIKELY.

    The head's row of the token `untrained` has a duplicate. With `has_code`, it also samples PROGRAM. With `sees`,
    it is of a family in tests/support/image_families.py. With `is_shallow`, it has one block, unless the family
    needs more: for blocks of different kinds, or to add image features to a later one.
    """
    tokenizer = byte_bpe()
    likely = {PROGRAM: 7.7} | LIKELY if has_code else LIKELY
    tokenizer.add_tokens(list(likely)[:-1])
    tokenizer.chat_template = template
    tokens = {"pad_token_id": tokenizer.pad_token_id, "eos_token_id": tokenizer.eos_token_id}
    depth = {"num_hidden_layers": 1} if is_shallow and family not in ("gemma3", "gpt_oss", "lfm2", "qwen3_vl") else {}
    if sees:
        tokenizer.chat_template = JOIN_PARTS + template
        write_image_model(folder, family, tokenizer=tokenizer, **depth)
        model = AutoModelForImageTextToText.from_pretrained(folder)
    else:
        model = family_model(
            family, vocab_size=len(tokenizer), max_position_embeddings=512, **tokens, **depth, **changes
        )
    with torch.no_grad():
        # One feature dominates every hidden state, so its output weights act as a bias. The final norm makes it 5.
        model.get_input_embeddings().weight[:, 0] = 4.0
        head = model.get_output_embeddings().weight
        head[:, 0] = head[0, 0].item()
        for token, logit in likely.items():
            head[tokenizer.convert_tokens_to_ids(token), 0] += logit / 5
        if untrained is not None:
            head[tokenizer.convert_tokens_to_ids("~")] = head[tokenizer.convert_tokens_to_ids(untrained)]
    model.save_pretrained(folder)
    if not sees:
        tokenizer.save_pretrained(folder)
    return folder


def write_shared_inputs(root: Path) -> None:
    (root / "code.py").write_text(CODE)
    write_agents(root)
    write_tokenized(root / "tokenized.jsonl")
    write_rows(root / "tax.jsonl", [{"text": "The king sees the rose. " * count} for count in (1, 2, 3)])
    write_decoder(root / "reward_model/model", jinja=CHATML)
    write_run(root / "reward_model", template="chatml_tools")


def write_data(path: Path, stage: str, has_calls: bool, has_images: bool = False) -> Path:
    """Rows for a stage. With `has_calls`, the responses of supervised data call a tool and read its result.

    With `has_images`, rows have none, one or two.
    """
    draw = random.Random(0)

    def response() -> list[dict]:
        final = {"role": "assistant", "content": f"<think>\n{draw.randrange(99)}\n</think>\n\n{sentence(draw)}"}
        function = {"name": "add", "arguments": {"a": draw.randrange(9), "b": 1}}
        calling = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": function}]}
        return [calling, {"role": "tool", "content": "3"}, final] if has_calls else [final]

    rows = []
    for number in range(NUM_ROWS):
        prompt = [{"role": "user", "content": f"Task {number}."}]
        tools = {"tools": [{"type": "function", "function": {"name": "add"}}]} if has_calls else {}
        if stage == "sft":
            rows.append({"messages": prompt + response(), **tools})
        elif stage in ("rm", "dpo"):
            rows.append({"prompt": prompt, "chosen": response(), "rejected": response(), **tools})
        elif stage == "kto":
            rows.append({"prompt": prompt, "completion": response(), "label": number % 2 == 0, **tools})
        else:
            rows.append({"prompt": prompt, "reference": "3", "start": number % 3, "tests": TESTS})
            rows[-1]["task"] = "chat" if number % 4 else "sum"
        if stage in ("sft", "rm", "dpo", "kto"):
            rows[-1]["ratio"] = 0.5 + number % 3
        if has_images:
            rows[-1]["images"] = [write_image(path.parent, number + 30 * i).path for i in range(number % 3)]
    return write_rows(path, rows)


def write_tokenized(path: Path) -> Path:
    """Write rows of token ids with a loss mask, which every policy here can read. 56 to 60 are image tokens."""
    draw = random.Random(0)
    sequences = [draw.choices(range(61, 200), k=draw.randint(6, 30)) for _ in range(8)]
    return write_rows(path, ({"input_ids": ids, "labels": [-100] * 3 + ids[3:], "ratio": 1} for ids in sequences))


def grade(request: dict) -> dict:
    """The mock judge's reply, which depends only on the request."""
    return verdict(zlib.crc32(str(request["messages"][0]["content"]).encode()) % 11)
