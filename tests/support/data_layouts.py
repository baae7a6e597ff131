"""Rows in the layouts of other tools, and what each stage takes from a file."""

import json

from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.builtin_templates import TEMPLATES
from rlhf_cli.options.schema import (
    ComparisonDataConfig,
    DataConfig,
    PreferenceDataConfig,
    PromptDataConfig,
    SourceConfig,
)
from rlhf_cli.stages.score.rows import scorable_rows
from tests.support.conversations import ASKED, CHAT, FUNCTION, SCHEMA, TOOLS, say
from tests.support.data_tokenizers import byte_bpe

TOKENIZER = byte_bpe()
TEMPLATE = TEMPLATES["chatml_tools"]
STAGES = ("sft", "dpo", "rm", "prompts", "score")


def blocks(role, *content):
    return say(role, [{"text": block} if isinstance(block, str) else block for block in content])


def parts(role, *content):
    return {"role": role, "parts": blocks(role, *content)["content"]}


CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Brest"}}}
PAIR = {"system": "Be brief.", "prompt": "Tree?", "chosen": "Oak", "rejected": "Fern"}
OPENAI = {
    "input": {"messages": ASKED, "tools": TOOLS, "parallel_tool_calls": True},
    "preferred_output": [say("assistant", "Oak")],
    "non_preferred_output": [say("assistant", "Fern")],
}
EPISODE = {
    "tools": TOOLS,
    "messages": [
        *ASKED,
        say("assistant", "", tool_calls=[CALL]),
        say("tool", '{"at": "14:05"}'),
        say("assistant", "Oak", reasoning_content="Hm."),
    ],
}
GEMINI = {
    "systemInstruction": parts("system", "Be brief."),
    "tools": [{"functionDeclarations": [FUNCTION]}],
    "contents": [
        parts("user", "Tree", "?"),
        parts("model", {"functionCall": {"name": "tide", "args": {"port": "Brest"}}}),
        parts("user", {"functionResponse": {"name": "tide", "response": {"at": "14:05"}}}),
        parts("model", {"text": "Hm.", "thought": True}, "Oak"),
    ],
}
GEMINI_PREFERENCE = {
    "system_instruction": {"parts": [{"text": "Be brief."}]},
    "contents": [parts("user", "Tree?")],
    "completions": [
        {"score": 0, "completion": parts("model", "Fern")},
        {"score": 1, "completion": parts("model", "Oak")},
    ],
}
BEDROCK = {
    "schemaVersion": "bedrock-conversation-2024",
    "system": [{"text": "Be brief."}],
    "toolConfig": {
        "tools": [{"toolSpec": {"name": "tide", "description": "High tide", "inputSchema": {"json": SCHEMA}}}]
    },
    "messages": [
        blocks("user", "Tree?"),
        blocks("assistant", {"toolUse": {"toolUseId": "1", "name": "tide", "input": {"port": "Brest"}}}),
        blocks("user", {"toolResult": {"toolUseId": "1", "content": [{"json": {"at": "14:05"}}]}}),
        blocks("assistant", {"reasoningContent": {"reasoningText": {"text": "Hm."}}}, "Oak"),
    ],
}
CANDIDATES = [
    {"content": [{"text": "Fern"}], "preferenceLabel": "non-preferred"},
    {"content": [{"text": "Oak"}], "preferenceLabel": "preferred"},
]
BEDROCK_PREFERENCE = {
    "schemaVersion": "bedrock-conversation-2024",
    "system": [{"text": "Be brief."}],
    "messages": [blocks("user", "Tree?"), {"role": "assistant", "candidates": CANDIDATES}],
}
RANKING = {"system": "Be brief.", "prompt": "Tree?", "responses": ["Fern", "Oak"], "ranks": [2, 1]}
NO_COMPARISONS = ("sft", "prompts", "score")
# name: (their row, our row, the stages that read it)
SERVICES = {
    "openai": (OPENAI, PAIR | {"tools": TOOLS}, STAGES),
    "gemini": (GEMINI, EPISODE, NO_COMPARISONS),
    "gemini preference": (GEMINI_PREFERENCE, RANKING, STAGES),
    "bedrock": (BEDROCK, EPISODE, NO_COMPARISONS),
    "bedrock preference": (BEDROCK_PREFERENCE, PAIR, STAGES),
}
TRAINERS = {
    "axolotl": (
        {"system": "Be brief.", "instruction": "Tree?", "chosen_response": "Oak", "rejected_response": "Fern"},
        PAIR,
        STAGES,
    ),
    "swift": ({"messages": CHAT, "rejected_response": "Fern"}, PAIR, ("dpo", "rm")),
    "swift for sft": ({"messages": CHAT, "rejected_response": "Fern"}, {"messages": CHAT}, ("sft",)),
    "swift with a call": (
        {"messages": [*CHAT, say("tool_call", json.dumps(CALL))], "rejected_response": "Fern"},
        PAIR | {"chosen": [say("assistant", "Oak", tool_calls=[CALL])]},
        ("dpo", "rm"),
    ),
    "swift with two conversations": (
        {"messages": CHAT, "rejected_messages": [*ASKED, say("assistant", "Fern")]},
        PAIR,
        ("dpo", "rm"),
    ),
    "pair with a response": (PAIR | {"response": "Oak"}, PAIR, ("dpo", "rm")),
    "bare list": (CHAT, {"messages": CHAT}, NO_COMPARISONS),
    "other name": ({"id": "a-1", "dialog": CHAT}, {"messages": CHAT}, NO_COMPARISONS),
    "response apart": ({"messages": ASKED, "completion": "Oak"}, {"messages": CHAT}, NO_COMPARISONS),
    "response after several turns": (
        {"messages": [*CHAT, say("user", "More?")], "response": "Ash", "reasoning_content": "Hm."},
        {"prompt": [*CHAT, say("user", "More?")], "response": [say("assistant", "Ash", reasoning_content="Hm.")]},
        ("sft", "score"),
    ),
    "system blocks": (
        {"systemInstruction": parts("system", "Be brief.", "Be kind."), "contents": CHAT[1:]},
        {"system": "Be brief.\n\nBe kind.", "messages": CHAT[1:]},
        ("sft",),
    ),
    "parts of a speaker": (
        {"messages": [*CHAT, {"from": "human", "parts": ["More?"]}, {"from": "gpt", "parts": ["Ash"]}]},
        {"messages": [*CHAT, say("user", "More?"), say("assistant", "Ash")]},
        ("sft",),
    ),
    "blocks with several keys": (
        {
            "messages": [
                *ASKED,
                blocks("assistant", {"text": "Wait.", "toolUse": {"name": "tide", "input": {"port": "Brest"}}}),
                blocks("user", {"toolResult": {"content": [{"text": "14:05", "json": None}]}, "text": None}),
                blocks("assistant", {"text": "Oak", "reasoningContent": {"reasoningText": {"text": "Hm."}}}),
            ]
        },
        {
            "messages": [
                *ASKED,
                say("assistant", "Wait.", tool_calls=[CALL]),
                say("tool", "14:05"),
                say("assistant", "Oak", reasoning_content="Hm."),
            ]
        },
        ("sft",),
    ),
    "xtuner": (
        {"conversation": [{"system": "Be brief.", "input": "Tree?", "output": "Oak"}]},
        {"messages": CHAT},
        NO_COMPARISONS,
    ),
    "palm": ({"input_text": "Tree?", "output_text": "Oak"}, {"prompt": "Tree?", "response": "Oak"}, NO_COMPARISONS),
}


def tokens(stage, path):
    """What a stage takes from a file."""
    keys = {"path": str(path), "cache_dir": str(path.parent / "cache")}
    if stage == "score":
        data = SourceConfig(path=str(path))
        rows = scorable_rows(data)
        return [(text.plain_prompt, text.transcript) for _, texts in rows for text in texts]
    if stage == "prompts":
        prompts = prepare_prompts(PromptDataConfig(**keys), TOKENIZER, TEMPLATE, str).train
        return [prompt.token_ids.tolist() for prompt in prompts]
    if stage == "sft":
        rows = prepare_text(DataConfig(**keys), TOKENIZER, "t", TEMPLATE, str).train
        return rows.input_ids.tolist(), rows.trained.tolist()
    data = (PreferenceDataConfig if stage == "dpo" else ComparisonDataConfig)(**keys)
    rows = prepare_comparisons(data, TOKENIZER, "t", TEMPLATE, str).train
    return rows.input_ids.tolist(), rows.trained.tolist(), rows.ranks.tolist()
