"""Compare a GGUF file, as llama-server runs it, with its source model.

Generated text cannot tell a correct file from a wrong one: quantization changes greedy text, and a wrong weight layout
still gives fluent text. So we compare prompt tokens, the stop token and next-token probabilities.
"""

from __future__ import annotations

import math
from datetime import datetime
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rlhf_cli.data.render.clock import set_template_time
from rlhf_cli.data.render.tokenize import encode_pieces
from rlhf_cli.models.architecture import context_length
from rlhf_cli.stages.export.probes import CONVERSATIONS
from rlhf_cli.stages.export.server import Server, serve
from rlhf_cli.stages.export.source import Source, load_reference
from rlhf_cli.stages.export.tokenizer_files import difference

# Mean KL divergence in nats per token. scripts/benchmarks/README.md has measurements of correct and of broken files.
MAX_KL = {"f32": 1e-4, "f16": 1e-3, "bf16": 5e-3, "q8_0": 0.03, "q4_k_m": 0.3}
NUM_CANDIDATES = 40  # tokens whose probabilities are compared one by one; all others count as one outcome
NUM_POSITIONS = 12  # per conversation
NUM_ADDED_TOKENS = 64  # the newest ones, which include those of training
SMALLEST_REST = 1e-5  # below this, the probability of all other tokens is lost in the rounding of their sum
SERVER_CONTEXT_LENGTH = 2048


class Check(NamedTuple):
    """One comparison. result: what was found, for the user."""

    name: str
    passed: bool
    result: str


class Verification(NamedTuple):
    checks: list[Check]
    metrics: dict[str, float]


class Continuation(NamedTuple):
    """A prompt with the start of its response, and the source model's log-probabilities (P, V) at its last P tokens."""

    ids: list[int]
    log_probs: Tensor


def verify(source: Source, program: str, model: Path, max_kl: float, scratch: Path, log: Path) -> Verification:
    """Run all comparisons. Raises RunFailed if the server fails."""
    continuations = _continuations(source, scratch)  # first, so that only one model is in memory at a time
    with serve(program, model, SERVER_CONTEXT_LENGTH, log) as server:
        checks = [_check_prompts(source, server), _check_added_tokens(source, server), _check_stop(source, server)]
        compared = [position for found in continuations for position in _compare(source, server, found)]
    probabilities = summarize("probabilities", compared, max_kl)
    return Verification(checks + probabilities.checks, probabilities.metrics)


def summarize(name: str, compared: list[tuple[float, bool]], max_kl: float, metric_prefix: str = "") -> Verification:
    """One check from the results of `compare_position`."""
    mean_kl = fmean(kl for kl, _ in compared)
    num_same = sum(is_same for _, is_same in compared)
    result = f"mean KL {mean_kl:.2g} (limit {max_kl:g}); same top token at {num_same} of {len(compared)} positions"
    metrics = {f"{metric_prefix}mean_kl": mean_kl, f"{metric_prefix}top_token_agreement": num_same / len(compared)}
    return Verification([Check(name, mean_kl <= max_kl, result)], metrics)


def bucketed_kl(source: list[float], exported: list[float]) -> float:
    """KL(source || exported) from the log-probabilities of some tokens, with all other tokens as one outcome."""
    source_rest, exported_rest = (max(1 - sum(map(math.exp, side)), SMALLEST_REST) for side in (source, exported))
    listed = sum(math.exp(ours) * (ours - theirs) for ours, theirs in zip(source, exported, strict=True))
    return max(listed + source_rest * math.log(source_rest / exported_rest), 0.0)  # NaN stays NaN


@torch.no_grad()
def _continuations(source: Source, scratch: Path) -> list[Continuation]:
    model = load_reference(source, scratch)
    longest = min(context_length(source.config), SERVER_CONTEXT_LENGTH) - 2  # the server needs room to generate
    found = []
    for name, prompt in source.prompts().items():
        (response,) = encode_pieces(
            source.encoder, [source.renderer.frame.lead + CONVERSATIONS[name][-1].content], False
        )
        ids = [*prompt, *response[: NUM_POSITIONS - 1].tolist()][:longest]
        logits = model(input_ids=torch.tensor([ids]), use_cache=False).logits[0, -NUM_POSITIONS:]
        found.append(Continuation(ids, logits.double().log_softmax(-1)))
    return found


def _check_prompts(source: Source, server: Server) -> Check:
    set_template_time(datetime.now())  # the conversion may have run past midnight
    prompts = source.prompts()
    served = source.served_prompts()
    num_same = 0
    wrong = []
    for name, expected in prompts.items():
        messages = [message.as_dict() for message in CONVERSATIONS[name][:-1]]
        text = server.post("/apply-template", messages=messages)["prompt"]
        found = server.post("/tokenize", content=text, add_special=True, parse_special=True)["tokens"]
        num_same += found == expected
        if found not in (expected, served[name]):
            wrong.append(f"; in '{name}', {difference(source, expected, found)}")
    result = f"as in training in {num_same} of {len(prompts)} conversations"
    if not wrong and num_same < len(prompts):
        result += ", and as in transformers in the others"
    return Check("prompt tokens", not wrong, result + "".join(wrong[:1]))


def _check_added_tokens(source: Source, server: Server) -> Check:
    newest = sorted(source.tokenizer.get_added_vocab().items(), key=lambda item: item[1])[-NUM_ADDED_TOKENS:]
    # llama.cpp stores SentencePiece's "▁" as the space that it stands for.
    tokens = {text: number for text, number in newest if "▁" not in text}
    wrong = [
        text
        for text, number in tokens.items()
        if server.post("/tokenize", content=text, add_special=False, parse_special=True)["tokens"] != [number]
    ]
    result = f"{len(tokens) - len(wrong)} of {len(tokens)} have their id"
    return Check("added tokens", not wrong, f"{result}, but not {wrong[0]!r}" if wrong else result)


def _check_stop(source: Source, server: Server) -> Check:
    """Force the stop token, and see whether the server ends the response there."""
    stop_id = source.stop_id
    prompt = next(iter(source.prompts().values()))[:4]
    response = server.post("/completion", prompt=prompt, n_predict=2, **_forcing(stop_id))
    stops = response["stop_type"] == "eos"
    token = source.tokenizer.convert_ids_to_tokens(stop_id)
    return Check("stop token", stops, f"{token} {'ends' if stops else 'does not end'} a response")


def _compare(source: Source, server: Server, continuation: Continuation) -> list[tuple[float, bool]]:
    ids, log_probs = continuation
    return [
        compare_position(expected, next_tokens(source, server, ids[:length]))
        for length, expected in enumerate(log_probs, start=len(ids) - len(log_probs) + 1)
    ]


def compare_position(expected: Tensor, candidates: dict[int, float]) -> tuple[float, bool]:
    """The KL divergence from the source's log-probabilities (V,), and whether the most likely token is the same."""
    if not candidates or max(candidates) >= len(expected):
        return math.inf, False
    kl = bucketed_kl(expected[list(candidates)].tolist(), list(candidates.values()))
    return kl, next(iter(candidates)) == int(expected.argmax())


def next_tokens(source: Source, server: Server, prompt: list[int] | dict[str, Any]) -> dict[int, float]:
    """The server's most likely next tokens in order, with their log-probabilities before any sampler.

    The server fails if it generates only a part of a UTF-8 character, so it is made to generate a letter.
    """
    letter = source.tokenizer("a", add_special_tokens=False).input_ids[-1]
    response = server.post("/completion", prompt=prompt, n_predict=1, n_probs=NUM_CANDIDATES, **_forcing(letter))
    listed = response["completion_probabilities"][0]["top_logprobs"]
    return {entry["id"]: math.nan if entry["logprob"] is None else entry["logprob"] for entry in listed}


def _forcing(token: int) -> dict[str, Any]:
    """The sampling options with which the server generates this token."""
    return {"temperature": 0, "logit_bias": [[token, 1000.0]]}
