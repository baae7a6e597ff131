"""The result of every stage behaves in transformers and PEFT as it did in its run.

The cases cover every pair of FACTORS; RLHF_TEST_SEED selects other combinations. A run's tokens and scores come from
the weights in its memory, and the reference reads only a copy of its model/ folder.
"""

import os
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
import transformers
from peft import AutoPeftModelForCausalLM
from tokenizers import processors

from rlhf_cli.rollout.jobs import Responses
from rlhf_cli.training.supervised import samples
from tests.support import ROOT
from tests.support.conversations import say
from tests.support.covering_array import covering_array
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like
from tests.support.family_runs import run_words
from tests.support.handoff_runs import Project, rows_in
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

SEED = int(os.environ.get("RLHF_TEST_SEED", "0"))
FACTORS = {
    "stage": ["sft", "rm", "ppo", "raft"],
    "tokenizer": ["no_bos", "bos", "sentencepiece"],
    "template": ["own", "hh", "chatml", "absent"],
    "data": ["messages", "strings", "transcripts", "text"],
    "weights": ["full", "adapter", "merge"],
}
CASES = covering_array(FACTORS, lambda pair: True, SEED)
ROWS = [("1 a room?", "a b", "c"), ("2 of a?", "floor", "d e"), ("3 h g?", "of", "f g"), ("4 a floor?", "g h", "a")]
OWN_TEMPLATE = (
    "{{ bos_token or '' }}{% for m in messages %}{{ '<|im_start|>' + m.role + ':\n' + m.content + '<|im_end|>\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant:\n' }}{% endif %}"
)
MAX_NEW_TOKENS = 24
RECORDED = f"{__name__}:run_recorded"


def write_base(folder, case):
    tokenizer = sentencepiece_like() if case["tokenizer"] == "sentencepiece" else byte_bpe()
    if case["tokenizer"] == "bos":  # like Llama 3, which has no pad token
        tokenizer.add_special_tokens({"bos_token": "<s>"})
        tokenizer.pad_token = None
        start = [("<s>", tokenizer.bos_token_id)]
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=start)
    if case["template"] == "own":
        tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
        tokenizer.chat_template = OWN_TEMPLATE
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.2,
        **{name: getattr(tokenizer, name) for name in ("bos_token_id", "eos_token_id", "pad_token_id")},
    )
    torch.manual_seed(SEED)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def as_chat(prompt, response=None):
    return [say("user", prompt)] + ([say("assistant", response)] if response else [])


def as_text(data, prompt, response=None):
    start = f"\n\nHuman: {prompt}\n\nAssistant:" if data == "transcripts" else prompt
    return start + ("" if response is None else response if data == "strings" else f" {response}")


def data_row(stage, data, prompt, chosen, rejected):
    sides = {"sft": {"response": chosen}, "rm": {"chosen": chosen, "rejected": rejected}}.get(stage, {})
    if data == "strings":
        return {"prompt": prompt, **sides}
    whole = as_chat if data == "messages" else lambda *parts: as_text(data, *parts)
    if stage == "rm":
        return {side: whole(prompt, response) for side, response in sides.items()}
    return {"messages" if data == "messages" else "text": whole(prompt, *sides.values())}


def run_recorded(ranks, **arguments):
    """Also store the ids of each prompt with those of its last response, which is that of the final weights."""
    seen = {}

    def generate(model, tokenizer, requests, *others, real=samples.generate):
        responses = real(model, tokenizer, requests, *others)
        seen.update({tuple(request.prompt.tolist()): found for request, found in zip(requests, responses, strict=True)})
        return responses

    def sample(self, key, response, real=Responses._sample):
        found = real(self, key, response)
        seen[tuple(found.prompt_ids.tolist())] = response
        return found

    with mock.patch.object(samples, "generate", generate), mock.patch.object(Responses, "_sample", sample):
        run_words(ranks, **arguments)
    rows = [{"prompt": p, "ids": r.token_ids.tolist(), "text": r.text, "ending": r.ending} for p, r in seen.items()]
    write_rows(Path(arguments["run_dir"], "seen.jsonl"), rows)


def train(project, stage, case):
    """PPO and RAFT start from an SFT model, whose responses stop, and inherit its template."""
    data = write_rows(project.folder / f"{stage}.jsonl", [data_row(stage, case["data"], *r) for r in ROWS])
    words = [f"data.path={data}", f"data.eval_path={data}", f"lora.enabled={case['weights'] != 'full'}"]
    if stage in ("sft", "rm"):
        template = case["template"] if case["template"] in ("hh", "chatml") else "auto"
        words += [f"model.path={project.folder}/models/base", f"data.template={template}", "data.max_length=128"]
    if stage == "rm":
        return project.run(stage, *words, "optim.lr=3e-3", "train.max_steps=2", "rm.result=last")
    words.append(f"generation.max_new_tokens={MAX_NEW_TOKENS}")
    if stage == "sft":
        words += ["optim.lr=2e-2", "train.max_steps=30", "generation.num_prompts=4", "generation.temperature=0"]
    else:
        reward = project.folder / "reward.py"
        reward.write_text("def f(prompts, responses): return [len(text) for text in responses]")
        words += [
            f"model.path={train(project, 'sft', case)}",
            f"reward.sources=[{{type: function, path: {reward}, function: f}}]",
        ]
        words += ["optim.lr=1e-3", "eval.temperature=0", "data.max_prompt_length=96", f"{stage}.result=last"]
    return project.run(stage, *words, function=RECORDED)


def run_example(page, mark, folder):
    """Run the first Python block that contains `mark` on this model, and return its variables."""
    code = next(code for code in re.findall(r"```python\n(.*?)```", page.read_text(), re.S) if mark in code)
    names = {}
    exec(re.sub(r'"(MODEL|runs/\w+/model)"', repr(str(folder)), code), names)
    return names


def is_chat(case):
    return case["data"] == "messages" or (case["data"] != "text" and case["template"] != "absent")


def check_policy(folder, run_dir, case):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    card = run_example(folder / "README.md", "from_pretrained", folder)
    if case["weights"] == "adapter":
        model = AutoPeftModelForCausalLM.from_pretrained(folder)
        model.base_model.model.generation_config = transformers.GenerationConfig.from_pretrained(folder)
        pipelines = [card["generate"]]
        if is_chat(case):
            pipelines.append(run_example(ROOT / "docs/guides/sft.md", "pipeline", folder)["generate"])
    else:
        model = card["model"]
        pipelines = [transformers.pipeline("text-generation", str(folder))]
    seen = sorted(rows_in(run_dir, "seen.jsonl"), key=lambda row: tokenizer.decode(row["prompt"]))
    assert any(row["ending"] != "length" for row in seen), "or stopping is not tested"
    for (prompt, chosen, _), row in zip(ROWS, seen, strict=True):
        given = as_chat(prompt) if is_chat(case) else as_text(case["data"], prompt)
        if (case["stage"], case["data"]) == ("sft", "text"):  # its samples continue the start of a text
            given = tokenizer.decode(row["prompt"], skip_special_tokens=True)
            assert as_text("text", prompt, chosen).startswith(given)
        inputs = tokenizer.apply_chat_template(given, add_generation_prompt=True) if is_chat(case) else tokenizer(given)
        assert inputs["input_ids"] == row["prompt"]
        greedy = {"max_new_tokens": MAX_NEW_TOKENS, "do_sample": False}
        ids = model.generate(input_ids=torch.tensor([row["prompt"]]), **greedy)[0, len(row["prompt"]) :].tolist()
        # A run stops at an end mark of several tokens, and transformers at the EOS that was trained after it.
        assert ids in (row["ids"], row["ids"] + [tokenizer.eos_token_id] * (row["ending"] == "stop"))
        for generate in pipelines:
            result = generate(given, **greedy)[0]["generated_text"]
            response = result[-1]["content"] if is_chat(case) else result.removeprefix(given)
            assert response.strip() == row["text"].strip()
    if case["weights"] != "adapter" and is_chat(case):
        expected = tokenizer.apply_chat_template(card["chat"], add_generation_prompt=True)
        assert card["inputs"]["input_ids"].tolist() == [expected["input_ids"]]


def check_reward_model(folder, run_dir, case):
    page = ROOT / "docs/reference/reward-models.md"
    if case["weights"] == "adapter":
        examples = [run_example(page, "PeftModel", folder)]
    else:
        examples = [run_example(folder / "README.md", "from_pretrained", folder)]
        assert ("chat" in examples[0]) is is_chat(case)
        examples += [run_example(page, "apply_chat_template", folder)] if is_chat(case) else []
    rows = rows_in(run_dir, "evaluation/scores_00000002.jsonl")
    expected = [row[side] for row in rows for side in ("chosen_score", "rejected_score")]
    assert max(expected) - min(expected) > 0.01
    exchanges = [(prompt, response) for prompt, *responses in ROWS for response in responses]
    for example in examples:
        tokenizer = example["tokenizer"]
        batch = {"padding": True, "return_tensors": "pt"}
        if is_chat(case):
            batches = [tokenizer.apply_chat_template([as_chat(*each) for each in exchanges], **batch)]
        else:
            batches = [tokenizer([as_text(case["data"], *each) + tokenizer.eos_token for each in exchanges], **batch)]
        if (case["data"], case["template"]) == ("text", "own"):  # the saved template must not add what it never read
            batches.append(tokenizer.apply_chat_template([as_chat(p, f" {r}") for p, r in exchanges], **batch))
        for inputs in batches:
            assert example["model"](**inputs).logits[:, 0].tolist() == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(case.values()))
@pytest.mark.exhaustive_cases("raft-no_bos-*", "ppo-bos-*", "sft-no_bos-hh-*", "rm-no_bos-chatml-*")
def test_a_saved_model_behaves_as_in_its_run(case, tmp_path, run_on_ranks, monkeypatch):
    write_base(tmp_path / "models/base", case)
    project = Project(tmp_path, run_on_ranks)
    run_dir = train(project, case["stage"], case)
    result = run_dir
    if case["weights"] == "merge":
        result = project.convert("merge-lora", "merged", f"merge.adapter={run_dir}")
    folder = shutil.copytree(result / "model", tmp_path / "copy")
    monkeypatch.chdir(tmp_path)
    (check_reward_model if case["stage"] == "rm" else check_policy)(folder, run_dir, case)
