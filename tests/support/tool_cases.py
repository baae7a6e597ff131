"""Tools, environments and policies for the tests of episodes."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import torch

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.builtin_templates import CHATML_TOOLS
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Response
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.runner import open_episodes
from rlhf_cli.models.load import make_config, new_model
from rlhf_cli.options.schema import ArchConfig, EnvironmentConfig, RolloutConfig, build
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.request import Request
from tests.support.data_tokenizers import byte_bpe

TOOLS = '''
import asyncio, os, random, signal, subprocess, time
import numpy as np


def add(a: int, b: int) -> int:
    """Add.

    Args:
        a: A.
        b: B.
    """
    return a + b


async def act(how: str) -> str:
    """Act.

    Args:
        how: How.
    """
    await asyncio.sleep(0)
    return misbehave(how)


def misbehave(how):
    if how == "raise":
        raise ValueError("no such thing")
    if how == "exit":
        os._exit(3)
    if how == "huge":
        return "x" * 100_000_000
    if how == "block":  # like a call into C that never checks for signals
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if how in ("hang", "block"):
        time.sleep(600)
    if how == "daemon":
        return subprocess.check_output(["sh", "-c", "setsid sleep 600 >/dev/null 2>&1 & echo $!"], text=True).strip()
    if how == "random":
        return str(random.random())
    if how.startswith("await "):
        while not os.path.exists(how.removeprefix("await ")):
            time.sleep(0.01)
        return "there"
    return how


class Lottery:
    def reset(self, seed=None, **row):
        return f" {random.random()} {np.random.random()} {random.Random(seed).random()}"

    def act(self, how: str) -> str:
        """Act.

        Args:
            how: How.
        """
        return misbehave(how)


class Exam:
    def reset(self, wrong=0, **row):
        self.reward = wrong
        self.last = "idle"

    def act(self, how: str) -> str:
        """Act.

        Args:
            how: How.
        """
        if how.startswith("later "):
            self.last = how.removeprefix("later ")
        elif misbehave(how) == "solve":
            self.reward += 2
        return "ok"

    def get_reward(self):
        misbehave(self.last)
        return self.reward


class Stuck(Exam):
    def get_reward(self):
        misbehave("exit")


class Unseeded(Lottery):
    def reset(self, **row):
        return os.urandom(8).hex()


class Counter:
    def reset(self, start=0, **row):
        self.value = int(start)
        return f" From {start}."

    def add(self, a: int, b: int) -> int:
        """Add.

        Args:
            a: A.
            b: B.
        """
        self.value += a + b
        return self.value

    def act(self, how: str) -> str:
        """Act.

        Args:
            how: How.
        """
        return misbehave(how)

    def get_reward(self):
        return self.value / 3


class Silent:
    async def reset(self, **row):
        self.columns = sorted(row)


class Broken:
    def reset(self, **row):
        return row["level"]


BOTH = {"counter": Counter, "silent": Silent}


def undocumented(a: int) -> int:
    return a


def value(environments, completions, **kwargs):
    assert all(completion[-1]["role"] == "assistant" for completion in completions)
    return [environment.value for environment in environments]


def count(completions, **kwargs):
    return [sum(message["role"] == "tool" for message in completion) for completion in completions]


def results(prompts, responses, messages):
    return [sum(message["role"] == "tool" for message in conversation) for conversation in messages]
'''


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def write_tools(folder: Path) -> Path:
    (folder / "tools.py").write_text(TOOLS)
    return folder / "tools.py"


def functions(path, *names):
    return {"tools": [{"path": str(path), "function": name} for name in names]}


class ScriptedEngine:
    """Plays back the turns of each episode, one token per character, which is not how the text would be tokenized."""

    def __init__(self, tokenizer, scripts, end):
        self.tokenizer = tokenizer
        self.end = end
        self.scripts = [list(script) for script in scripts]
        self.rounds = []  # of (episode, context, sampled tokens)
        self.requests = {}
        self.is_repeatable = True
        self.num_rounds = 0
        self.counts = Counts()
        self.context_length = 100_000

    def open(self, sampling, stop, demand):
        return nullcontext(self)

    @property
    def is_busy(self):
        return bool(self.requests)

    @property
    def is_idle(self):
        return not self.requests

    def submit(self, requests):
        self.requests |= requests

    def collect(self):
        self.rounds.append([])
        self.num_rounds += 1
        return [(key, self.respond(self.requests.pop(key))) for key in list(self.requests)]

    def forget(self, key):
        assert key not in self.requests

    def pause(self):
        return {key: request.begun for key, request in self.requests.items()}

    def respond(self, request):
        context = self.tokenizer.decode(request.prompt.tolist())
        number = int(context.partition("Task ")[2].partition(".")[0])
        text = self.scripts[number].pop(0)
        ids = [token for character in text for token in self.tokenizer.encode(character, add_special_tokens=False)]
        ids = np.array([*ids, self.tokenizer.convert_tokens_to_ids(self.end)], np.int32)
        response = Response(ids, text, len(ids) - 1, "eos" if self.end == self.tokenizer.eos_token else "stop")
        if len(ids) > request.max_new_tokens:
            limit = request.max_new_tokens
            response = Response(ids[:limit], text[:limit], limit, "length")
        self.rounds[-1].append((number, request.prompt, response.token_ids))
        return response


def play(
    environment,
    scripts,
    tokenizer=None,
    columns=None,
    limit=2000,
    end="<|im_end|>",
    on_sample=None,
    seed=0,
    problems=None,
    terms=None,
    engine_class=ScriptedEngine,
):
    """The responses to one prompt per script, and the engine."""
    template = resolve_template("tokenizer" if tokenizer else "chatml_tools", None, tokenizer or byte_bpe())
    tokenizer = tokenizer or byte_bpe()
    terms = terms or Terms({"temperature": 1.0})
    runner = open_episodes(build(EnvironmentConfig, environment), tokenizer, template, seed, terms)
    prompts = []
    for number in range(len(scripts)):
        row = dict(columns[number]) if columns else {}
        if runner.agent is not None:
            row["prompt"] = f"Task {number}."
        row["tools"] = runner.toolbox.tools_of(row, f"row {number}")
        messages = (Message("user", f"Task {number}."),)
        ids = encode_prompt(make_encoder(tokenizer), template, messages, row)
        prompts.append(
            Prompt(ids, messages, messages[0].content, row, f"row {number}", problems[number] if problems else number)
        )
    engine = engine_class(tokenizer, scripts, end)
    requests = [Request(prompt.token_ids, number, limit) for number, prompt in enumerate(prompts)]
    responses = runner.generate(
        engine, prompts, requests, RolloutConfig(), on_sample=on_sample or (lambda *_: None), should_stop=bool
    )
    return responses, engine


def write_calling_policy(folder: Path, hidden_size: int = 64, num_layers: int = 2) -> Path:
    """A random Llama that often calls tools: whole calls are single tokens, and likely ones."""
    tokenizer = byte_bpe()
    calls = [call("add", a=1, b=2), call("add", a=4, b=5), call("other"), "<tool_call>{"]
    tokenizer.add_tokens(calls)
    # Only the names of the tools, to keep the prompts short.
    start = CHATML_TOOLS.index("{% for message")
    tokenizer.chat_template = (
        "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}" + CHATML_TOOLS[start:]
    )
    shape = ArchConfig(
        hidden_size=hidden_size, num_layers=num_layers, num_heads=2, num_kv_heads=1, tie_embeddings=False
    )
    model = new_model(make_config(shape, tokenizer, 1024), torch.float32, seed=0)
    likely = dict(zip([*calls, "<|im_end|>"], [6.0, 6.0, 4.5, 4.5, 7.0], strict=True))
    normalized = round(0.3 / (0.3**2 / hidden_size + 0.02**2) ** 0.5)  # feature 0 after the final RMS norm
    with torch.no_grad():
        model.model.embed_tokens.weight[:, 0] = 0.3  # a nearly constant feature, so that its weights act as a bias
        for token, logit in likely.items():
            model.lm_head.weight[tokenizer.convert_tokens_to_ids(token), 0] = logit / normalized
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder
