"""docs/guides/reasoning.md as it is written, offline, with a tiny model under the name of the real one."""

import json
import os
import random
import re
import shlex
import subprocess
from collections import defaultdict
from math import sqrt
from statistics import fmean, multimode, stdev

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Qwen3Config

from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.chat_templates import TEMPLATES
from tests.support.command_line import RLHF
from tests.support.data_tokenizers import chat_bpe
from tests.support.rl_cases import rows

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

GUIDE = (ROOT / "docs/guides/reasoning.md").read_text("utf-8")
REVISION = "0" * 40
PROBLEMS = {"problems.jsonl": 16, "validation.jsonl": 8, "easy.jsonl": 9, "hard.jsonl": 7}
T_95 = {7: 2.447, 9: 2.306, 16: 2.131}  # Student's t, by the number of problems
# A model with random weights needs many steps at a high rate.
SMALL = {
    "sft": ["optim.lr=0.01", "train.max_steps=100", "train.global_batch_size=16"],
    "chain": ["stages.grpo.grpo.rollout_batch_size=32"],
}


def block(language):
    return re.search(rf"(?ms)^```{language}\n(.*?)^```$", GUIDE)[1]


def write_model(hub):
    repository = hub / "models--Qwen--Qwen3-8B"
    tokenizer = chat_bpe("<think>", "</think>")
    tokenizer.add_tokens(["What is ", "\\boxed{"])
    tokenizer.chat_template = TEMPLATES["forgets"]
    shape = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "head_dim": 16}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2}
    config = Qwen3Config(vocab_size=len(tokenizer), max_position_embeddings=512, **shape, **heads)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(repository / "snapshots" / REVISION)
    tokenizer.save_pretrained(repository / "snapshots" / REVISION)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(REVISION)


def write_data(folder):
    """The traces guess, so that a policy solves most problems only sometimes, and writes 2 in two ways."""

    def write(name, lines):
        (folder / name).write_text("".join(json.dumps(line) + "\n" for line in lines))

    draw = random.Random(0)
    numbers = iter(draw.sample(range(100, 1000), 400))

    def question(result):
        number = next(numbers)
        return f"What is {number} - {number - result}?"

    guesses = draw.choices(["\\boxed{2}", "\\boxed{2.0}", "\\boxed{3}", "\\boxed{4}"], [3, 2, 4, 1], k=200)
    write("traces.jsonl", [{"question": question(2), "reasoning": "Hm.", "answer": guess} for guess in guesses])
    for name, count in PROBLEMS.items():
        results = draw.choices([2, 3, 4, 5], [3, 3, 1, 1], k=count)
        write(name, [{"prompt": question(result), "answer": str(result)} for result in results])


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reasoning")
    write_model(folder / "hub")
    write_data(folder)
    (folder / "layout.py").write_text(block("python"))
    (folder / "reasoning.yaml").write_text(block("yaml"))
    env = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(folder / "hub"), "COLUMNS": "200"}
    commands = re.findall(r"(?m)^rlhf (.*)$", GUIDE)
    for command in sorted(commands, key=lambda command: "--download" not in command):
        words = shlex.split(command)
        done = subprocess.run([*RLHF, *words, *SMALL[words[0]]], cwd=folder, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        (folder / f"{words[0]}.txt").write_text(done.stdout)
    return folder


def answer_of(row):
    """The number in the box after the reasoning, or None."""
    found = re.search(r"(?s)</think>.*\\boxed\{([\d.]+)\}", row["response"])
    return float(found[1]) if found else None


def is_right(row):
    return answer_of(row) == float(row["reference"])


def by_prompt(responses):
    problems = defaultdict(list)
    for row in responses:
        problems[row["prompt"]].append(row)
    return problems


def majority(responses):
    """The chance that the most frequent answer is right, if a tie is drawn by lot."""
    winners = multimode(answer for answer in map(answer_of, responses) if answer is not None)
    return winners.count(float(responses[0]["reference"])) / max(1, len(winners))


def wilson(values):
    """The two rates q for which (mean - q)² = t² q (1 - q) / N."""
    mean = fmean(values)
    spread = T_95[len(values)] ** 2 / len(values)
    return sorted(np.roots([1 + spread, -2 * mean - spread, mean**2]))


def test_rejection_sampling_trains_on_all_right_samples_and_no_others(project):
    samples = rows(project / "runs/samples/responses.jsonl")
    right = [row for row in samples if is_right(row) and row["ending"] != "length"]
    assert 0 < len(right) < len(samples)
    assert sum(entry["kept"] for entry in read_manifest(project / "runs/rejection")["data"]) == len(right)


def test_grpo_takes_each_problem_that_is_sometimes_solved(project):
    problems = by_prompt(rows(project / "runs/samples/responses.jsonl"))
    mixed = {prompt for prompt, own in problems.items() if len(set(map(is_right, own))) == 2}
    assert 0 < len(mixed) < len(problems)
    assert {row["prompt"] for path in (project / "runs/grpo/rollouts").iterdir() for row in rows(path)} == mixed


def test_every_number_of_the_table_is_recounted(project):
    responses = rows(project / "runs/table/responses.jsonl")
    assert any(row["by_source"]["layout"] and not is_right(row) for row in responses)
    entries = json.loads((project / "runs/table/evaluation.json").read_text())["accuracy_table"]
    printed = [line for line in (project / "chain.txt").read_text().splitlines() if " × 8 " in line][-len(entries) :]
    assert len(entries) == len(printed) == 3 * 3
    for entry, line in zip(entries, printed, strict=True):
        files = [entry["benchmark"]] if entry["benchmark"] else ["easy.jsonl", "hard.jsonl"]
        own = by_prompt(row for row in responses if row["policy"] == entry["policy"])
        problems = [own[row["prompt"]] for name in files for row in rows(project / name)]
        recounted = {
            "accuracy": [fmean(map(is_right, problem)) for problem in problems],
            "pass@8": [float(any(map(is_right, problem))) for problem in problems],
            "maj@8": list(map(majority, problems)),
        }
        assert entry["metrics"].keys() == recounted.keys()
        assert f" {len(problems)} × 8 " in line
        for name, values in recounted.items():
            found = entry["metrics"][name]
            assert found["mean"] == pytest.approx(fmean(values))
            assert found["stderr"] == pytest.approx(stdev(values) / sqrt(len(values)))
            assert (found["low"], found["high"]) == pytest.approx(wilson(values), abs=1e-3)
            assert "{:.1f} ({:.0f}-{:.0f})".format(*(100 * found[key] for key in ("mean", "low", "high"))) in line


def test_the_export_thinks_and_stops_in_plain_transformers(project):
    tokenizer = AutoTokenizer.from_pretrained(project / "runs/export/model")
    model = AutoModelForCausalLM.from_pretrained(project / "runs/export/model")
    question = [{"role": "user", "content": "What is 500 - 498?"}]
    inputs = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
    response = tokenizer.decode(model.generate(**inputs, max_new_tokens=40)[0, inputs["input_ids"].shape[1] :])
    assert re.fullmatch(r"<think>\nHm.\n</think>\n\n\\boxed\{[\d.]+\}<\|im_end\|>", response)
