"""The cases of scaling.py. Each writes inputs of a given size, and returns the command to measure."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import ProxyHandler, build_opener

from tokenizers import Tokenizer

from harness.scaling.inputs import MERGED_LAYERS, Inputs, rlhf
from harness.scaling.usage import Command, measure

REWARDS = Path(__file__).with_name("rewards.py")
FUNCTION = {"type": "function", "path": str(REWARDS), "function": "spaces"}
RESPONSE_CHARACTERS = 4000  # about 1,300 tokens
SAMPLING = {"generation.max_new_tokens": 256}
STORED_TOKENS = 1000
GROUP_SIZE = 8
Row = dict[str, Any]


class Case(NamedTuple):
    """A command on inputs of any size.

    Attributes:
        size: The usual number of `unit`.
        is_quadratic: So is the work that was asked for: attention, or the longest common subsequence.
    """

    size: int
    unit: str
    prepare: Callable[[Inputs, int], Command]
    is_quadratic: bool = False


# --- training


def supervised(stage: str, inputs: Inputs, num_rows: int) -> Command:
    def row(number: int) -> Row:
        names = ("chosen", "rejected") if stage in ("rm", "dpo") else ("completion",)
        texts = {"prompt": inputs.passage()} | {name: inputs.passage(RESPONSE_CHARACTERS) for name in names}
        return texts | {"label": number % 2 == 0} if stage == "kto" else texts

    settings = {
        "model.path": inputs.model("policy"),
        "data.path": inputs.write(map(row, range(num_rows))),
        "data.max_length": 4096,
        "data.validation_split_percentage": 0,
        "train.epochs": 1,
        "train.global_batch_size": 4,
    }
    return inputs.stage(stage, settings)


def reinforcement(stage: str, inputs: Inputs, num_iterations: int, **more: Any) -> Command:
    section = "ppo" if stage == "grpo" else stage
    settings = SAMPLING | {
        "model.path": inputs.model("policy"),
        "data.path": inputs.prompts(100),
        "data.validation_split_percentage": 0,
        f"{section}.num_iterations": num_iterations,
        "ppo.rollout_batch_size" if section == "ppo" else f"{section}.batch_size": GROUP_SIZE,
    }
    settings |= {"distill.teacher": inputs.model("teacher")} if stage == "distill" else {"reward.sources": [FUNCTION]}
    return inputs.stage(stage, settings | more)


def merge_lora(inputs: Inputs, num_layers: int) -> Command:
    return inputs.stage("merge-lora", {"merge.adapter": inputs.model(f"{num_layers}_layers/adapter")})


def export(inputs: Inputs, num_layers: int) -> Command:
    return inputs.stage("export", {"model.path": inputs.model(f"{num_layers}_layers/base"), "export.format": "hf"})


# --- generation


def generate(inputs: Inputs, num_prompts: int, **more: Any) -> Command:
    settings = SAMPLING | {"model.path": inputs.model("policy"), "data.path": inputs.prompts(num_prompts)}
    return inputs.stage("generate", settings | {"generation.batch_size": 32} | more)


def generate_resume(inputs: Inputs, num_responses: int) -> Command:
    """Interrupt a run after its first response, and store others like it for all prompts but the last."""
    settings = {"generate.samples_per_prompt": GROUP_SIZE, "generation.max_new_tokens": STORED_TOKENS}
    command = generate(inputs, num_responses // GROUP_SIZE, **settings)

    def written() -> list[Path]:
        return [file for file in inputs.folder.rglob("written_0.jsonl") if file.stat().st_size]

    measure(command._replace(until=lambda _: bool(written())), inputs.env, inputs.folder)
    (file,) = written()
    first = json.loads(file.read_bytes().splitlines()[0])
    tokenizer = Tokenizer.from_file(inputs.model("tokenizer.json"))
    passages = [tokenizer.encode(inputs.passage(10 * STORED_TOKENS)).ids[:STORED_TOKENS] for _ in range(100)]
    responses = [
        {"response": tokenizer.decode(ids), "token_ids": ids, "tokens": len(ids), "num_text_tokens": len(ids)}
        for ids in passages
    ]
    numbers = range(num_responses - GROUP_SIZE)
    inputs.write((first | responses[n % len(responses)] | {"sample": n, "ending": "length"} for n in numbers), file)
    return command


def evaluate(inputs: Inputs, num_prompts: int, **more: Any) -> Command:
    settings = SAMPLING | {
        "evaluate.policies": [inputs.model("policy"), inputs.model("teacher")],
        "data.path": inputs.prompts(num_prompts),
        "generation.batch_size": 16,
    }
    return inputs.stage("evaluate", settings | (more or {"reward.sources": [FUNCTION]}))


def evaluate_environment(inputs: Inputs, num_prompts: int) -> Command:
    settings = {"environment.path": str(REWARDS), "environment.factory": "Game", "data.template": "chatml_tools"}
    return evaluate(inputs, num_prompts, **settings)


def chat(inputs: Inputs, num_messages: int) -> Command:
    lines = inputs.folder / "messages.txt"
    lines.write_text("".join(f"Continue: {' '.join(inputs.passage().split())}\n" for _ in range(num_messages)), "utf-8")
    return rlhf("chat", inputs.model("policy"), "max_new_tokens=256")._replace(stdin=lines)


# --- rewards


def source(kind: str, inputs: Inputs) -> Row:
    match kind:
        case "function":
            return FUNCTION
        case "model":
            return {"path": inputs.model("rm")}
        case "classifier":
            return {"type": kind, "path": inputs.model("classifier"), "label": "good"}
        case "http":
            return {"type": kind, "url": inputs.url}
        case "judge":
            return {"type": kind, "url": inputs.url, "model": "judge"}
        case "code":
            return {"type": kind, "sandbox": "none"}  # the only program is that of `responses`
    return {"type": kind}


def responses(kind: str, inputs: Inputs, count: int, num_characters: int) -> Iterator[Row]:
    for number in range(count):
        row = {"prompt": inputs.passage(), "response": inputs.passage(num_characters)}
        if kind == "rouge":
            row["answer"] = inputs.passage(num_characters // 4)
        elif kind == "math":
            row["response"] += f"\nSo {number} are left."
            row["answer"] = str(number)
        elif kind == "code":
            row["response"] = row["response"].replace("```", "").replace("~~~", "")
            row["response"] += f"\n```python\ndef f():\n    return {number}\n```"
            row["tests"] = f"assert f() == {number}"
        yield row


def score(kind: str, inputs: Inputs, num_rows: int) -> Command:
    rows = inputs.write(responses(kind, inputs, num_rows, RESPONSE_CHARACTERS))
    return inputs.stage("score", {"data.path": rows, "reward.sources": [source(kind, inputs)]})


def reward(kind: str, count: int, inputs: Inputs, num_characters: int) -> Command:
    job = {"rows": inputs.write(responses(kind, inputs, 1 + count, num_characters)), "source": source(kind, inputs)}
    return Command([sys.executable, "-m", "harness.scaling.rewards", json.dumps(job)], times_itself=True)


# --- stored runs and pages


def finished_run(inputs: Inputs) -> Path:
    """Return a GRPO run with a checkpoint, which the cases share."""
    run = inputs.work / "finished"
    if not (run / "model").is_dir():
        measure(
            reinforcement("grpo", inputs, 2, **{"run_dir": str(run), "train.save_every": 1}), inputs.env, inputs.folder
        )
    return run


def on_runs(name: str, inputs: Inputs, num_runs: int) -> Command:
    for number in range(num_runs):
        shutil.copytree(finished_run(inputs), inputs.folder / "runs" / f"run{number}", copy_function=os.link)
    return rlhf(name, "runs")


def on_responses(name: str, inputs: Inputs, num_responses: int) -> Command:
    """Fill a run's files of rollouts with long responses."""
    run = shutil.copytree(finished_run(inputs), inputs.folder / "run")
    files = list(run.glob("rollouts/iteration_*.jsonl"))
    for file in files:
        first = json.loads(file.read_bytes().splitlines()[0])
        groups = (number // GROUP_SIZE for number in range(num_responses // len(files)))
        inputs.write((first | {"group": n, "response": inputs.passage(RESPONSE_CHARACTERS)} for n in groups), file)
    return rlhf(name, "run", "port=0")._replace(until=has_served_page) if name == "browse" else rlhf(name, "run")


def annotate(inputs: Inputs, num_prompts: int) -> Command:
    prompts = (f"{number}. {inputs.passage()}" for number in range(num_prompts))
    rows = ({"prompt": prompt, "response": inputs.passage(RESPONSE_CHARACTERS)} for prompt in prompts for _ in range(2))
    command = inputs.stage("annotate", {"data.path": inputs.write(rows), "annotate.port": 0})
    return command._replace(until=has_served_page)


def has_served_page(output: str) -> bool:
    """Load the first page, if the server has printed its address."""
    if address := re.search(r"http://127\.0\.0\.1:\d+/\S+/", output):
        with build_opener(ProxyHandler({})).open(address[0]) as page:
            page.read()
    return bool(address)


# For each type: the rows of `rlhf score`, and the responses that are scored from Python.
REWARD_COUNTS = {
    "function": (2000, 1000),
    "rouge": (200, 100),
    "math": (20, 20),
    "code": (5, 10),
    "model": (20, 4),
    "classifier": (20, 4),
    "http": (200, 200),
    "judge": (40, 50),
}
QUADRATIC_IN_LENGTH = ("rouge", "model", "classifier")
CASES = {
    **{name: Case(8, "rows", partial(supervised, name)) for name in ("sft", "rm", "dpo", "kto")},
    **{name: Case(1, "iteration", partial(reinforcement, name)) for name in ("ppo", "grpo", "raft", "distill")},
    "merge-lora": Case(MERGED_LAYERS, "layers", merge_lora),
    "export": Case(MERGED_LAYERS, "layers", export),
    "generate": Case(32, "prompts", generate),
    "generate-resume": Case(10_000, "responses", generate_resume),
    "evaluate": Case(16, "prompts", evaluate),
    "evaluate-environment": Case(16, "prompts", evaluate_environment),
    "chat": Case(1, "message", chat),
    **{f"score-{kind}": Case(size, "rows", partial(score, kind)) for kind, (size, _) in REWARD_COUNTS.items()},
    **{
        f"reward-{kind}": Case(
            RESPONSE_CHARACTERS, "characters", partial(reward, kind, count), kind in QUADRATIC_IN_LENGTH
        )
        for kind, (_, count) in REWARD_COUNTS.items()
    },
    "status": Case(20, "runs", partial(on_runs, "status")),
    "clean": Case(20, "runs", partial(on_runs, "clean")),
    "report": Case(3, "runs", partial(on_runs, "report")),
    "report-responses": Case(2000, "responses", partial(on_responses, "report")),
    "browse": Case(2000, "responses", partial(on_responses, "browse")),
    "annotate": Case(500, "prompts", annotate),
}
