"""The `Template` type and the built-in chat templates."""

from __future__ import annotations

from typing import Any, NamedTuple

KEEPS_TRANSCRIPTS = "keeps_transcripts"  # among the template options in a manifest
# Kinds of conversations: one prompt with its response, more turns than that, and turns that have their own marks.
PROMPTS = "prompts"
TURNS = "turns"
TRANSCRIPTS = "transcripts"
# The first line of a saved template whose BOS token training added, by the text after that token. Many SentencePiece
# tokenizers put a space before a text, but not after a special token. Jinja trims the line break.
BOS_STATEMENTS = {
    "": "{# BOS as in training #}{% if bos_token %}{{ bos_token }}{% endif %}\n",
    " ": "{# BOS as in training #}{% if bos_token %}{{ bos_token + ' ' }}{% endif %}\n",
}


class Template(NamedTuple):
    """A Jinja chat template, as transformers uses it, with the settings of a run.

    Attributes:
        name: A built-in name, "tokenizer" or "file".
        jinja: The source, without the statements for BOS and the defaults, so that it is the same in every stage.
        stop: Strings other than EOS that end a response.
        arguments: Variables for the template, such as `enable_thinking`.
        add_special_tokens: Add the BOS and EOS tokens that the template does not render itself.
        tool_use_jinja: The tokenizer's separate template for conversations with tools, if it has one.
        drops_marks: `none` joins the turns of a transcript without their marks, for a model that was trained so.
        bos_text: The text of the BOS statement that the source had, if any.
        system_prompt: For conversations that do not start with a system message.
        shared_system: The system message of every training conversation. It is saved in place of `system_prompt`.
        strict_option: The option that rejects rows of which the template loses a part; "" if they are accepted.
        has_read: For `none`, the kinds of conversations that the model was trained on without a template.
    """

    name: str
    jinja: str
    stop: tuple[str, ...] = ()
    arguments: dict[str, Any] | None = None
    add_special_tokens: bool = True
    tool_use_jinja: str | None = None
    drops_marks: bool = False
    bos_text: str = ""
    system_prompt: str = ""
    shared_system: str = ""
    has_read: tuple[str, ...] = ()
    strict_option: str = ""

    def __hash__(self) -> int:
        return hash((self.name, self.jinja))

    @property
    def is_builtin(self) -> bool:
        return any(self.jinja == template.jinja for template in TEMPLATES.values())

    @property
    def is_plain_text(self) -> bool:
        """Whether it is a built-in template without special tokens."""
        return self.jinja in (NONE, HH, TRANSCRIPT, ALPACA)

    @property
    def keeps_transcripts(self) -> bool:
        """Whether a conversation from a transcript is rendered as it was written."""
        return self.jinja == NONE and not self.drops_marks

    def without_marks(self) -> Template:
        """The template for a model that was trained on transcripts without their marks."""
        return self._replace(drops_marks=self.jinja == NONE)

    def as_saved(self) -> Template:
        """The template with the system prompt that the trained model gets."""
        return self._replace(system_prompt=self.shared_system or self.system_prompt)

    @property
    def identity(self) -> tuple[Any, ...]:
        """Its part of the digest of tokenized data. `drops_marks` is a variant of the parser, and not in it."""
        parts = (self.name, self.jinja, self.stop, self.arguments, self.add_special_tokens, self.tool_use_jinja)
        return (*parts, *filter(None, (self.bos_text, self.system_prompt)))  # the digests of stored runs lack them

    @property
    def manifest_entries(self) -> dict[str, Any]:
        """What a run records so that later stages render conversations in the same way."""
        options = {"chat_template_kwargs": self.arguments or {}, "add_special_tokens": self.add_special_tokens}
        if self.keeps_transcripts:
            options[KEEPS_TRANSCRIPTS] = True
        if self.jinja == NONE:
            options["has_read"] = list(self.has_read)
        if system_prompt := self.as_saved().system_prompt:
            options["system_prompt"] = system_prompt
        return {"template": self.name, "template_options": options}


def without_bos(jinja: str) -> str:
    """A saved template as it was before it got a BOS statement."""
    for statement in BOS_STATEMENTS.values():
        jinja = jinja.removeprefix(statement)
    return jinja


# LMFlow's layout of HH dialogues: no line break between turns. A prompt ends with "###Assistant:", so that the blank
# belongs to the reply's first token, as tokenizers like it.
HH = """\
{% for message in messages %}\
{% if message['role'] == 'user' %}{{ '###Human: ' + message['content'] }}\
{% elif message['role'] == 'assistant' %}{{ '###Assistant: ' + message['content'] }}\
{% else %}{{ message['content'] }}{% endif %}\
{% endfor %}\
{% if add_generation_prompt %}{{ '###Assistant:' }}{% endif %}"""

# Anthropic's layout of HH dialogues (arXiv 2204.05862). A space follows a mark, unless the content brings its own
# whitespace, so a transcript can be rendered as it was written.
TRANSCRIPT = """\
{% for message in messages %}\
{% set body = (' ' if message['content'][:1] | trim else '') + message['content'] %}\
{% if message['role'] == 'user' %}{{ '\\n\\nHuman:' + body }}\
{% elif message['role'] == 'assistant' %}{{ '\\n\\nAssistant:' + body }}\
{% else %}{{ ('' if loop.first else '\\n\\n') + message['content'] }}{% endif %}\
{% endfor %}\
{% if add_generation_prompt %}{{ '\\n\\nAssistant:' }}{% endif %}"""

CHATML = """\
{% for message in messages %}\
{{ '<|im_start|>' + message['role'] + '\\n' + message['content'] + '<|im_end|>' + '\\n' }}\
{% endfor %}\
{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"""

# github.com/tatsu-lab/stanford_alpaca, the prompt without input; a system message takes the place of its first line.
ALPACA = """\
{% if not messages or messages[0]['role'] != 'system' %}\
{{ 'Below is an instruction that describes a task. Write a response that appropriately completes the request.\\n\\n' }}\
{% endif %}\
{% for message in messages %}\
{% if loop.previtem is defined and loop.previtem['role'] == 'assistant' %}{{ '\\n\\n' }}{% endif %}\
{% if message['role'] == 'user' %}{{ '### Instruction:\\n' + message['content'] + '\\n\\n' }}\
{% elif message['role'] == 'assistant' %}{{ '### Response:\\n' + message['content'] }}\
{% else %}{{ message['content'] + '\\n\\n' }}{% endif %}\
{% endfor %}\
{% if add_generation_prompt %}\
{% if messages and messages[-1]['role'] == 'assistant' %}{{ '\\n\\n' }}{% endif %}{{ '### Response:\\n' }}\
{% endif %}"""

NONE = "{% for message in messages %}{{ message['content'] }}{% endfor %}"

# ChatML with tool calls in the Hermes format, which inference servers can parse.
CHATML_TOOLS = """\
{% set has_system = messages and messages[0]['role'] == 'system' %}\
{% if tools %}\
{{ '<|im_start|>system\\n' + (messages[0]['content'] + '\\n\\n' if has_system else '') }}\
{{ 'You can call these tools:\\n<tools>\\n' }}\
{% for tool in tools %}{{ tool | tojson + '\\n' }}{% endfor %}\
{{ '</tools>\\nTo call one, write <tool_call>{"name": ..., "arguments": {...}}</tool_call>.<|im_end|>\\n' }}\
{% endif %}\
{% for message in (messages[1:] if tools and has_system else messages) %}\
{{ '<|im_start|>' + message['role'] + '\\n' + (message['content'] or '') }}\
{% for call in message['tool_calls'] or [] %}\
{% if message['content'] or not loop.first %}{{ '\\n' }}{% endif %}\
{% set function = call['function'] %}\
{{ '<tool_call>\\n' + {'name': function['name'], 'arguments': function['arguments']} | tojson + '\\n</tool_call>' }}\
{% endfor %}\
{{ '<|im_end|>\\n' }}\
{% endfor %}\
{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"""

TEMPLATES = {
    "hh": Template("hh", HH, ("###Human",)),
    "transcript": Template("transcript", TRANSCRIPT, ("\n\nHuman:",)),
    "chatml": Template("chatml", CHATML, ("<|im_end|>",)),
    "chatml_tools": Template("chatml_tools", CHATML_TOOLS, ("<|im_end|>",)),
    "alpaca": Template("alpaca", ALPACA, ("### Instruction",)),
    "none": Template("none", NONE),
}
