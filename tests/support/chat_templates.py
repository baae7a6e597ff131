"""Chat templates for the tests. Each is written for them and shows one behavior that real templates have."""

from __future__ import annotations

from typing import Any

from tests.support.data_tokenizers import byte_bpe, sentencepiece_like

TOOLS = "{% if tools %}<|im_start|>tools\n{{ tools | tojson }}<|im_end|>\n{% endif %}"
CALLS = "{% for call in m.tool_calls or [] %}<call>{{ call.function | tojson }}</call>{% endfor %}"
HEADER = "{{ '<|im_start|>' + m.role + '\n' }}"
END = "{{ '<|im_end|>\n' }}"
ASK = "{{ '<|im_start|>assistant\n' }}"
# Sets `thought` and `words` from the field or from the text, and `is_current` for turns after the last question.
SPLIT = (
    "{% set inline = m.role == 'assistant' and '</think>' in m.content %}"
    "{% set words = m.content.split('</think>')[-1].lstrip() if inline else m.content %}"
    "{% set thought = m.content.split('</think>')[0].split('<think>')[-1].strip() if inline"
    " else m.reasoning_content or '' %}"
    "{% set is_current = m.role == 'assistant' and 'user' not in messages[loop.index0:] | map(attribute='role') %}"
)
BLOCK = "{{ '<think>\n' + thought + '\n</think>\n\n' }}"
SWITCH = "{% if enable_thinking is defined and not enable_thinking %}{{ '<think>\n\n</think>\n\n' }}"


def _template(body: str, generation_prompt: str = ASK, start: str = "", end: str = END) -> str:
    loop = f"{{% for m in messages %}}{SPLIT}{HEADER}{body}{CALLS}{end}{{% endfor %}}"
    return f"{start}{TOOLS}{loop}{{% if add_generation_prompt %}}{generation_prompt}{{% endif %}}"


TEMPLATES = {
    # Knows nothing about reasoning.
    "plain": _template("{{ m.content }}", start="{{ bos_token }}"),
    # Keeps all reasoning.
    "keeps": _template("{% if thought %}" + BLOCK + "{% endif %}{{ words }}"),
    # Keeps reasoning since the last question only; the last turn always has a block.
    "forgets": _template(
        "{% if is_current and (thought or loop.last) %}" + BLOCK + "{% endif %}{{ words }}",
        ASK + SWITCH + "{% endif %}",
    ),
    # The same, and the generation prompt opens the block.
    "opens": _template(
        "{% if is_current %}" + BLOCK + "{% endif %}{{ words }}",
        ASK + SWITCH + "{% else %}{{ '<think>\n' }}{% endif %}",
    ),
    # Drops reasoning from every turn, although the generation prompt opens a block.
    "strips": _template("{{ words }}", ASK + "{{ '<think>\n' }}"),
    # Numbers its turns, so no turn can be rendered without those before it.
    "numbers": _template("{{ m.content }}{% if m.role != 'assistant' %} ({{ loop.index }}){% endif %}"),
    # Ends the last response with another mark than earlier ones.
    "returns": _template(
        "{{ m.content }}",
        end="{% if loop.last and m.role == 'assistant' %}{{ eos_token }}{% else %}" + END + "{% endif %}",
    ),
}


def with_template(jinja: str, sentencepiece: bool = False) -> Any:
    """A tokenizer like that of a base model: its EOS is not the mark that ends a turn."""
    tokenizer = sentencepiece_like() if sentencepiece else byte_bpe()
    tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
    tokenizer.chat_template = jinja
    return tokenizer
