"""Choose the chat template of a run, and derive what generation and saved models need to know about it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from rlhf_cli.data.parse.messages import RESERVED_ARGUMENTS
from rlhf_cli.data.render.builtin_templates import (
    BOS_STATEMENTS,
    KEEPS_TRANSCRIPTS,
    NONE,
    PROMPTS,
    TEMPLATES,
    Template,
    without_bos,
)
from rlhf_cli.data.render.defaults import saved_arguments, saved_system_prompt, without_defaults
from rlhf_cli.data.render.renderer import (
    ANSWER,
    ASKED,
    CALL,
    CALLING,
    MARK,
    RESULT,
    TOOL,
    Renderer,
    TemplateRefusal,
    renderer_for,
)
from rlhf_cli.data.render.turns import join_prefills
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ConfigError, ModelError, Problem, within

__all__ = ["TEMPLATES", "Template"]  # callers import them together with `resolve_template`

SLOWEST_TEXT = 20.0  # seconds to compile a template and render a few short conversations, on a busy machine
DIALOGUE = "dialogue"  # a reward model's tokenizer keeps the template itself under this name, see scored_templates
UNUSED = "unused"  # a reward model that was trained without a template keeps its base's under this name
FILE = "file"  # the name of a template that was read from a file; the run saves it with its tokenizer
TEXT_FORMATS = ("text_only", "tokenized", "labelled")
OPTIONAL_VARIABLE = re.compile(r"(?<![.\w])(\w+)(?: is (?:not )?(?:un)?defined| ?\| ?default)")
ADVICE = f"set data.template to one of {', '.join(TEMPLATES)}, or to a .jinja file"


class TemplateOptions(Protocol):
    """A config section that chooses a template, such as `data`."""

    @property
    def template(self) -> str: ...

    @property
    def chat_template_kwargs(self) -> dict[str, Any]: ...

    @property
    def add_special_tokens(self) -> bool | None: ...


TemplateChoice = TemplateOptions | str


def resolve_template(options: TemplateChoice, manifest: Mapping[str, Any] | str | None, tokenizer: Any) -> Template:
    """The template that a run uses.

    Args:
        options: The config section, or only its `template`. With "auto" the template is that of the model's run, else
            the tokenizer's, else "none". Without a `system_prompt`, the model's is inherited.
        manifest: The manifest of the run that trained the model, or only its `template`; None without a run. If the
            template stays the same, its arguments are inherited.

    Raises:
        ModelError: The template does not exist or does not work.
        ConfigError: A template argument has a reserved or a misspelled name, or the template takes no system prompt.
    """
    choice = options if isinstance(options, str) else options.template
    stored: Mapping[str, Any] = {"template": manifest} if isinstance(manifest, str) else manifest or {}
    stored_name = stored.get("template")
    template = _split_off_defaults(_chosen_template(choice, stored_name, tokenizer), tokenizer)
    template = _split_off_bos(template, tokenizer)
    if (system_prompt := getattr(options, "system_prompt", None)) is not None:
        template = template._replace(system_prompt=system_prompt)

    if getattr(options, "strict_template", False):
        template = template._replace(strict_option="data.strict_template")

    arguments = template.arguments or {}
    add_special_tokens = template.is_builtin or bool(template.bos_text)
    if stored_name == template.name or (stored_name, template.name) == (FILE, "tokenizer"):
        inherited = stored.get("template_options") or {}
        arguments = arguments | inherited.get("chat_template_kwargs", {})
        add_special_tokens = inherited.get("add_special_tokens", True)  # always so before the option existed
    if not isinstance(options, str):
        merged = arguments | options.chat_template_kwargs
        arguments = {name: value for name, value in merged.items() if value is not None}  # null removes one
        if options.add_special_tokens is not None:
            add_special_tokens = options.add_special_tokens
            template = template if add_special_tokens else template._replace(bos_text="")
    if reserved := sorted(arguments.keys() & RESERVED_ARGUMENTS):
        raise ConfigError(Problem("data.chat_template_kwargs", f"{reserved[0]!r} is set by rlhf; remove it"))
    template = template._replace(arguments=arguments or None, add_special_tokens=add_special_tokens)
    template = _with_stop(as_trained(template, stored), tokenizer)
    if template.system_prompt:
        _check_system_prompt(template, tokenizer)
    if template.strict_option:
        _check_spelling(template, tokenizer)
    return template


def _chosen_template(choice: str, stored_name: str | None, tokenizer: Any) -> Template:
    if choice == "tokenizer":
        return _tokenizer_template(tokenizer, is_chosen=True)
    if choice != "auto":
        return named_template(choice)
    name = stored_name or ("tokenizer" if tokenizer.chat_template else "none")
    if name not in (*TEMPLATES, "tokenizer", FILE):
        raise ModelError(
            f"the model was trained with the template {name!r}, which this version does not know; {ADVICE}"
        )
    return TEMPLATES.get(name) or _tokenizer_template(tokenizer)._replace(name=name)


def as_trained(template: Template, manifest: Mapping[str, Any]) -> Template:
    """Add what the manifest of the model's run tells about the conversations that it was trained on."""
    options = manifest.get("template_options") or {}
    if manifest.get("template") != "none":
        return template
    template = template._replace(has_read=tuple(options.get("has_read", [PROMPTS])))
    return template if options.get(KEEPS_TRANSCRIPTS) or not template.has_read else template.without_marks()


def named_template(name: str) -> Template:
    """The template of a new tokenizer, which has none of its own."""
    if name in ("auto", "tokenizer"):
        return TEMPLATES["none"]
    return TEMPLATES.get(name) or _file_template(Path(name).expanduser())


def describe(template: Template) -> str:
    """The template's name with its arguments, for the log."""
    details = ["the model's own chat template"] if template.name == "tokenizer" else []
    details += [f"system prompt {template.system_prompt!r:.40}"] if template.system_prompt else []
    details += [f"{name}={value!r:.40}" for name, value in (template.arguments or {}).items()]
    return f"{template.name} ({', '.join(details)})" if details else template.name


def _tokenizer_template(tokenizer: Any, is_chosen: bool = False) -> Template:
    named = tokenizer.chat_template
    if not isinstance(named, dict):
        named = {"default": named}
    jinja = (is_chosen and named.get(UNUSED)) or named.get(DIALOGUE) or named.get("default")
    if not jinja:
        raise ModelError(f"data.template=tokenizer: the model's tokenizer has no chat template; {ADVICE}")
    return Template("tokenizer", jinja, tool_use_jinja=named.get("tool_use"))


def _split_off_defaults(template: Template, tokenizer: Any) -> Template:
    """Unlike its arguments, the model's system prompt also applies to another template, but not to raw text."""
    system_prompt = saved_system_prompt(template.jinja)
    if tokenizer.chat_template and not system_prompt:
        named = tokenizer.chat_template
        saved = named if isinstance(named, str) else named.get(DIALOGUE) or named.get("default", "")
        system_prompt = saved_system_prompt(saved) if template.jinja != NONE or saved.endswith(NONE) else ""
    return template._replace(
        jinja=without_defaults(template.jinja),
        tool_use_jinja=template.tool_use_jinja and without_defaults(template.tool_use_jinja),
        arguments=saved_arguments(template.jinja),
        system_prompt=system_prompt,
    )


def _check_spelling(template: Template, tokenizer: Any) -> None:
    """An unread argument may be meant for another model's template, unless this one takes one of a similar name."""
    unset = set(OPTIONAL_VARIABLE.findall(template.jinja)) - {*(template.arguments or {}), *RESERVED_ARGUMENTS}
    for name in renderer_for(template, tokenizer.special_tokens_map).unread_arguments:
        if meant := get_close_matches(name, sorted(unset), n=1):
            problem = f"the chat template ({template.name}) does not read {name!r}; rename it to {meant[0]!r}"
            raise ConfigError(Problem("data.chat_template_kwargs", problem))


def _check_system_prompt(template: Template, tokenizer: Any) -> None:
    renderer = renderer_for(template, tokenizer.special_tokens_map)
    advice = "put the text into the user's message, or choose another template, and set this option to ''"
    try:
        text = renderer.prompt([Message("system", ANSWER), ASKED])
    except TemplateRefusal as error:
        raise ConfigError(Problem("data.system_prompt", f"with a system message, {error}; {advice}")) from error
    if ANSWER not in text:
        problem = f"the chat template ({template.name}) drops system messages; {advice}"
        raise ConfigError(Problem("data.system_prompt", problem))


def _split_off_bos(template: Template, tokenizer: Any) -> Template:
    """Turn a saved template back into that of its run, which may be a built-in one."""
    for space, statement in BOS_STATEMENTS.items():
        if template.jinja.startswith(statement):
            return template._replace(
                jinja=without_bos(template.jinja),
                tool_use_jinja=template.tool_use_jinja and without_bos(template.tool_use_jinja),
                bos_text=tokenizer.bos_token + space if tokenizer.bos_token else "",
            )
    return template


def _file_template(path: Path) -> Template:
    try:
        jinja = path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ModelError(f"data.template: cannot read the template file {path}: {error}") from error
    if "messages" not in jinja:
        raise ModelError(f"data.template: {path} is not a Jinja chat template: it never reads `messages`")
    return Template(FILE, jinja)


def _with_stop(template: Template, tokenizer: Any) -> Template:
    """The template with the strings that end its responses. This is also the first test of a template."""
    for builtin in TEMPLATES.values():
        if builtin.jinja == template.jinja:
            return template._replace(stop=builtin.stop)
    renderer = renderer_for(template, tokenizer.special_tokens_map)
    try:
        stop = within(SLOWEST_TEXT, lambda: _end_marks(renderer, list(tokenizer.get_added_vocab())))
    except TimeoutError as error:
        raise ModelError(f"the chat template does not finish rendering one question: {error}; {ADVICE}") from None
    return template._replace(stop=stop)


def _end_marks(renderer: Renderer, added_tokens: Sequence[str]) -> tuple[str, ...]:
    """The marks other than EOS with which a template ends a response or a tool call."""
    tokens = sorted((token for token in added_tokens if token.strip()), key=len, reverse=True)
    mark = re.compile("|".join([*map(re.escape, tokens), MARK]))
    closing = renderer.frame.closing.strip()
    marks = []
    if mark.match(closing):
        found = mark.findall(closing)
        marks += [found[0], found[-1]]
    elif not closing:  # only the start of the next turn ends a response
        following = [renderer.probe(Message("assistant", ANSWER), ASKED).partition(ANSWER)[2]]
        if renderer.call_style is not None:
            following.append(renderer.probe(CALLING, RESULT).partition(renderer.probe(CALLING) or ANSWER)[2])
        for text in following:
            marks += [token for token in tokens if text.lstrip().startswith(token)][:1]
    if renderer.call_style is not None:
        one = renderer.probe(CALLING, tools=[TOOL]).rstrip()
        two = renderer.probe(CALLING._replace(tool_calls=(CALL, CALL)), tools=[TOOL]) or one
        last = next((token for token in tokens if one.endswith(token)), None)
        if last is not None and two.count(last) == one.count(last):  # else it closes each call, not the turn
            marks.append(last)
    inside = renderer.reasoning_block.closing.strip()  # a template may end every part of a response with one mark
    return tuple(mark for mark in dict.fromkeys(marks) if mark not in (renderer.eos, inside))


def render(
    template: Template, special_tokens: Mapping[str, str], messages: Sequence[Message], add_generation_prompt: bool
) -> str:
    """What `tokenizer.apply_chat_template(..., tokenize=False)` returns. Raises TemplateRefusal."""
    renderer = renderer_for(template, special_tokens)
    messages = join_prefills(messages)
    return renderer.prompt(messages) if add_generation_prompt else renderer.text(messages)


class ReplyFrame(NamedTuple):
    """The text around the content of a last response.

    Attributes:
        lead: Whitespace between the generation prompt and the content, which the model generates (the space of `hh`).
        closing: What follows the content in training (the end mark of `chatml`).
    """

    lead: str
    closing: str


def reply_frame(template: Template, special_tokens: Mapping[str, str]) -> ReplyFrame:
    """Both parts are empty for a template that does not render a plain question and response."""
    renderer = renderer_for(template, special_tokens)
    frame = renderer.frame
    has_marks = template.is_builtin or not template.add_special_tokens
    marks = tuple(mark for mark in (renderer.eos, *(template.stop if has_marks else ())) if mark)
    closing = frame.closing.rstrip() if frame.closing.rstrip().endswith(marks) else frame.closing
    return ReplyFrame("" if frame.lead.strip() else frame.lead, closing)


def scored_templates(template: Template, special_tokens: Mapping[str, str]) -> dict[str, str]:
    """The chat templates to save with a reward model.

    `default` renders a conversation as the model reads it: up to the EOS at which the score is read, without the line
    break that a template may have after it. So `apply_chat_template` gives the tokens of training. `dialogue` is the
    template itself.
    """
    frame = renderer_for(template, special_tokens).frame
    closing = reply_frame(template._replace(add_special_tokens=True), special_tokens).closing
    blanks = len(frame.closing) - len(closing)
    # + keeps the whitespace next to a tag; Jinja ignores a line break at the very end of a template.
    parts = [
        "{% set written +%}" + template.jinja.removesuffix("\n") + "{%+ endset %}",
        "{% if not add_generation_prompt %}",
        f"{{% set written = written[:-{blanks}] %}}" if blanks else "",
        "{% if not written.endswith(eos_token) %}{% set written = written + eos_token %}{% endif %}",
        "{% endif %}{{ written }}",
    ]
    return {"default": "".join(parts), DIALOGUE: template.jinja}
