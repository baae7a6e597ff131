"""After any history of stages, a conversation has one form in every layout and in transformers, or a run stops."""

import random

import pytest
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.options.schema.data import PromptSourceConfig
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.responses import read_questions
from tests.support.data_tokenizers import byte_bpe
from tests.support.family_runs import run_words
from tests.support.handoff_models import load_classifier
from tests.support.handoff_runs import Project, rows_in
from tests.support.stage_cases import write_rows

VENDOR = (
    "{% if messages[0].role != 'system' %}{{ '[system] VENDOR\n' }}{% endif %}"
    "{% for m in messages %}{{ '[' + m.role + '] ' + m.content + '\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '[assistant] ' }}{% endif %}"
)
HISTORY = ["Who?", "Me."]
CHAT = [
    {"role": "user", "content": "Who?"},
    {"role": "assistant", "content": "Me."},
    {"role": "user", "content": "Why?"},
]
PROMPTS = {
    "messages": CHAT,
    "sharegpt": [{"from": {"user": "human"}.get(m["role"], "gpt"), "value": m["content"]} for m in CHAT],
    "anthropic": "\n\nHuman: Who?\n\nAssistant: Me.\n\nHuman: Why?\n\nAssistant:",
    "lmflow": "###Human: Who?###Assistant: Me.###Human: Why?###Assistant:",
}
SPELLINGS = {name: {"prompt": prompt} for name, prompt in PROMPTS.items()}
SPELLINGS["history"] = {"prompt": "Why?", "history": [HISTORY]}
RUN_OR_REJECT = "tests.end_to_end.test_format_histories:run_or_reject"
SYSTEM_PROMPTS = [None, None, "", "FIRST", "SECOND"]


def row(stage, layout):
    if layout == "text":
        return {"chosen": "So it is.", "rejected": "No."} if stage == "rm" else {"text": "So it is."}
    prompt = SPELLINGS.get(layout, {"prompt": "Why?"})
    if layout in ("anthropic", "lmflow"):
        return {"chosen": prompt["prompt"] + " So.", "rejected": prompt["prompt"] + " No."}
    return prompt | {"chosen": "So.", "rejected": "No."}


def draw_history(draw):
    stages = [draw.choice(["sft", "sft", "dpo", "ppo"]) for _ in range(draw.randint(1, 3))]
    stages[-1] = draw.choice([stages[-1], stages[-1], "rm"])
    history = []
    for stage in stages:
        layout = draw.choice([*SPELLINGS, "strings", *["text"] * 2 * (stage == "sft")])
        template = draw.choice(["auto"] * 7 + ["chatml", "hh", "none"])
        history.append((stage, layout, template, draw.choice(SYSTEM_PROMPTS)))
    return history


def write_base(folder, template):
    tokenizer = byte_bpe()
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), initializer_range=0.5, **sizes)).save_pretrained(folder)
    return folder


def run_or_reject(ranks, stage, run_dir, words):
    try:
        run_words(ranks, stage, run_dir, words)
    except DataError as error:
        if "strict_template=false" not in str(error):
            raise


def is_rejected(run):
    return read_manifest(run).get("status") != "complete"


def run_history(project, model, history):
    """Return the last run, or None if a stage rejects turns without marks."""
    (project.folder / "reward.py").write_text("def score(prompts, responses):\n    return list(map(len, responses))\n")
    for number, (stage, layout, template, system_prompt) in enumerate(history):
        data = write_rows(project.folder / f"{number}.jsonl", [row(stage, layout)] * 4)
        words = [f"model.path={model}", f"data.path={data}", f"data.template={template}"]
        words += [] if system_prompt is None else [f"data.system_prompt='{system_prompt}'"]
        words += [f"data.eval_path={data}"] * (stage == "rm")
        if stage == "ppo":
            source = f"{{type: function, path: {project.folder}/reward.py, function: score}}"
            words += [f"reward.sources=[{source}]", "data.max_prompt_length=200"]
        else:
            words.append("data.max_length=256")
        model = project.run(stage, *words, name=f"run{number}", function=RUN_OR_REJECT)
        if is_rejected(model):
            return None
    return model


def policy_tokens(run, folder, layout):
    data = PromptSourceConfig(path=str(write_rows(folder / f"{layout}.jsonl", [SPELLINGS[layout]])))
    return read_questions(ReadModelConfig(path=str(run)), data, lambda line: None).prompts[0].token_ids.tolist()


def score_in_transformers(run, tokenizer):
    chat = [*CHAT, {"role": "assistant", "content": "So."}]
    inputs = tokenizer.apply_chat_template(chat, return_dict=True, return_tensors="pt")
    return load_classifier(run / "model")(**inputs).logits.item()


def expected_system_prompt(history):
    """The last one that was set. Raw text has none, unless it is set for that."""
    expected = ""
    is_raw = False
    for _, _, template, system_prompt in history:
        expected = "" if template == "none" and not is_raw else expected
        expected = expected if system_prompt is None else system_prompt
        is_raw = template == "none" or (is_raw and template == "auto")
    return expected


@pytest.mark.slow
@pytest.mark.exhaustive_cases("[5-9]", "??")
@pytest.mark.parametrize("seed", range(40))
def test_a_conversation_has_one_form_after_any_history(seed, run_on_ranks, tmp_path):
    draw = random.Random(seed)
    base = write_base(tmp_path / "base", draw.choice([None, None, VENDOR]))
    history = draw_history(draw)
    project = Project(tmp_path, run_on_ranks)
    run = run_history(project, base, history)
    if run is None:
        assert not AutoTokenizer.from_pretrained(base).chat_template or "none" in [stage[2] for stage in history]
        return
    has_chosen_none = any(template == "none" for _, _, template, _ in history)
    has_turns = any(layout in SPELLINGS for _, layout, _, _ in history)
    tokenizer = AutoTokenizer.from_pretrained(run / "model")
    text = tokenizer.apply_chat_template(CHAT, tokenize=False) if tokenizer.chat_template else "Who?Me.Why?"
    is_marked = "Who?Me." not in text
    assert is_marked or not has_turns or has_chosen_none, history

    system_prompt = expected_system_prompt(history)
    for name in ("FIRST", "SECOND"):
        assert text.count(name) == (name == system_prompt), history
    assert not (system_prompt and "VENDOR" in text)

    if history[-1][0] == "rm":
        rows = [spelling | {"response": "So."} for spelling in SPELLINGS.values()]
        write_rows(tmp_path / "score.jsonl", rows)
        scored = project.run("score", f"reward.sources=[{{path: {run}}}]", function=RUN_OR_REJECT)
        if is_marked:
            scores = [row["score"] for row in rows_in(scored, "scores.jsonl")]
            assert scores == pytest.approx([score_in_transformers(run, tokenizer)] * len(rows), abs=1e-5), history
        else:
            assert has_chosen_none or is_rejected(scored), history
        return
    for layout in SPELLINGS:
        if is_marked:
            expected = tokenizer.apply_chat_template(CHAT, add_generation_prompt=True, return_dict=False)
            assert policy_tokens(run, tmp_path, layout) == expected, (history, layout)
        elif not has_chosen_none:
            try:
                text = tokenizer.decode(policy_tokens(run, tmp_path, layout))
            except DataError as error:
                text = "rejected" if "strict_template=false" in str(error) else pytest.fail(str(error))
            assert "Who?Me." not in text, (history, layout)
