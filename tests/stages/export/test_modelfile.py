"""The Ollama Modelfile of an export gives the prompts that transformers renders."""

from __future__ import annotations

import ast
import re

import pytest

from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema import ExportConfig, ExportedModelConfig
from rlhf_cli.stages.export.modelfile import derive_chat, modelfile_text
from rlhf_cli.stages.export.source import open_source
from tests.support.export_cases import DEFAULT_SYSTEM, TURNS, write_policy

LITERAL = r'("(?:[^"\\]|\\.)*")'
BRANCH = re.compile(rf'\(eq \$previous "(\w+)"\) \(eq \.Role "(\w+)"\) }}}}\n{{{{- {LITERAL} }}}}{{{{ \.Content }}}}')
ENDING = re.compile(rf'{{{{- if eq \$previous "user" }}}}{{{{ {LITERAL} }}}}')
ROLES = ["user", "system user", "user assistant user assistant user assistant user", "system user assistant user"]
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system prompt') }}{% endif %}"


def source_of(folder, *args, **options):
    return open_source(ExportConfig(model=ExportedModelConfig(path=str(write_policy(folder, *args, **options)))))


def ollama_prompt(modelfile, chat):
    """Follow the branches of the Go template. Its string literals are also Python's."""
    template = modelfile.split('"""')[1]
    branches = {(previous, role): ast.literal_eval(text) for previous, role, text in BRANCH.findall(template)}
    previous = "start"
    prompt = ""
    for message in chat:
        prompt += branches[previous, message["role"]] + message["content"]
        previous = message["role"]
    return prompt + ast.literal_eval(ENDING.search(template)[1])


@pytest.mark.parametrize(
    "policy",
    [
        {"jinja": DEFAULT_SYSTEM + TURNS},
        {"jinja": "{{ bos_token }}" + TURNS, "adds_bos": True},
        {"jinja": "{{ bos_token }}" + TURNS},
        {"jinja": DEFAULT_SYSTEM.replace("Be kind.", '"""{{ "{{ .X }}" }}\\n\u00a0\t"""\n') + TURNS},
        {"jinja": TURNS + "{{ mood }}", "chat_template_kwargs": {"mood": "<calm>"}},
        {"template": "hh"},
        {"template": "alpaca"},
        {"template": "none"},
    ],
)
def test_prompts_are_those_of_transformers(tmp_path, policy):
    source = source_of(tmp_path, **policy)
    text = modelfile_text(derive_chat(source), "a.gguf", {})
    assert text.replace("\n", "").isprintable()  # Ollama's parser drops other characters
    options = {"chat_template": source.template.jinja, **policy.get("chat_template_kwargs", {})}
    for roles in ROLES:
        chat = [{"role": role, "content": f"Text {number}."} for number, role in enumerate(roles.split())]
        expected = source.tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False, **options)
        assert "<s>" * policy.get("adds_bos", False) + ollama_prompt(text, chat) == expected


def test_system_prompt_stops_and_sampling_are_explicit(tmp_path):
    chat = derive_chat(source_of(tmp_path))
    sampled = modelfile_text(chat, "a.gguf", {"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": None})
    assert sampled.split('"""')[2].strip().splitlines() == [
        'SYSTEM "Be kind."',
        'PARAMETER stop "<|stop|>"',
        'PARAMETER stop "<|endoftext|>"',
        "PARAMETER temperature 0.6",
        "PARAMETER top_k 20",
        "PARAMETER top_p 1.0",
        "PARAMETER min_p 0.0",
        "PARAMETER repeat_penalty 1.0",
    ]
    assert "PARAMETER temperature 0.0\n" in modelfile_text(chat, "a.gguf", {"temperature": 0.6})
    assert chat.warnings == []


@pytest.mark.parametrize(
    "jinja",
    [
        TURNS.replace("{{ m.content }}", "{{ loop.index }}. {{ m.content }}"),
        TURNS.replace("{{ m.content }}", "{{ m.content | upper }}"),
        TURNS.replace("in messages", "in messages[-4:]"),
        "{{ messages | length }}" + TURNS,
    ],
)
def test_a_template_that_depends_on_more_than_roles_is_rejected(tmp_path, jinja):
    with pytest.raises(ModelError, match=r"export\.modelfile=false"):
        derive_chat(source_of(tmp_path, jinja))


def test_an_architecture_whose_template_ollama_ignores_is_rejected(tmp_path):
    source = source_of(tmp_path)
    source.config.model_type = "gemma4_text"
    with pytest.raises(ModelError, match="gemma4_text"):
        derive_chat(source)


@pytest.mark.parametrize(
    ("jinja", "subject"),
    [
        ("{{ strftime_now('%Y') }}" + TURNS, "date"),
        (NO_SYSTEM + TURNS, "system prompt"),
        (TURNS.replace("m.content", "m.content | trim"), "whitespace"),
        (TURNS.replace("m.content", "m.content.split('</think>')[-1]"), "reasoning"),
        ("{{ tools | tojson if tools }}" + TURNS, "tools"),
    ],
)
@pytest.mark.parametrize("start", ["", "{{ bos_token if messages[0]['role'] }}"])
def test_what_a_modelfile_only_approximates_is_reported(tmp_path, start, jinja, subject):
    (warning,) = derive_chat(source_of(tmp_path, start + jinja, adds_bos=bool(start))).warnings
    assert subject in warning
