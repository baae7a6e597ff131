"""Which responses raft learns from, and as which tokens; on disk what a kill, other data or hands may have done."""

from __future__ import annotations

import errno
import hashlib
import math
import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Response, Sample, TextEnding
from rlhf_cli.errors import CheckpointError
from rlhf_cli.ops.diversity import self_bleu
from rlhf_cli.options.schema import RaftConfig, RewardSourceConfig
from rlhf_cli.reward.source import response_format
from rlhf_cli.rollout.storage import open_to_append, read_responses, response_line
from rlhf_cli.stages.raft.algorithm import training_rows
from rlhf_cli.stages.raft.metrics import report_iteration, sample_metrics
from rlhf_cli.stages.raft.selection import Selection, row_builder, select
from rlhf_cli.stages.raft.store import ResponseStore
from rlhf_cli.store.layout import has_iterations
from rlhf_cli.training.rl.metrics import Work, iteration_flops
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like
from tests.support.image_data import image_model
from tests.support.raft_config import config
from tests.support.tiny_models import tiny_model, tiny_tokenizer

LETTERS = tiny_tokenizer()
TEXTS, REWARDS = ["as", "cd", "ef", "ho", "in", "kl"], [1.0, 3.0, 2.0, 6.0, 5.0, 4.0]
HASH = {"pattern": "#", "name": "hash"}
NAN = math.nan


def response(text: str, ending: TextEnding = "length", tokenizer: Any = LETTERS, stop: str = "") -> Response:
    """A text as tokens; with the tokens of `stop` behind it, which never share one with it."""
    encode = lambda text: tokenizer(text, add_special_tokens=False).input_ids
    end = {"eos": [tokenizer.eos_token_id], "stop": encode(stop), "length": []}[ending]
    return Response(np.array(encode(text) + end, np.int32), text, len(encode(text)), ending)


def prompt(text: str = "to", dialogue: bool = False, tokenizer: Any = LETTERS) -> Prompt:
    ids = np.array(tokenizer(text, add_special_tokens=False).input_ids, np.int32)
    return Prompt(ids, (Message("user", text),) if dialogue else None, text, {}, "p:1")


def sample_of(prompt: Prompt, response: Response, group: int) -> Sample:
    return replace(Sample.from_response(prompt, response), group=group)


def selected(
    settings: RaftConfig, texts: list[str], rewards: list[float], kl: list[float] | None = None
) -> tuple[Selection, dict[str, float], list[dict[str, Any]]]:
    """(samples, their metrics, rows on disk)."""
    answers = [
        sample_of(prompt(), response(text), i // settings.raft.samples_per_prompt) for i, text in enumerate(texts)
    ]
    reward, measured = (torch.tensor(values, dtype=torch.float64) for values in (rewards, kl or [0.0] * len(texts)))
    samples = select(settings, answers, {"own": reward}, measured, -10 - measured)
    return (
        samples,
        sample_metrics(samples, settings),
        list(map(row_builder(samples, settings, response_format(LETTERS, TEMPLATES["none"])), range(len(texts)))),
    )


@pytest.mark.parametrize(("controller", "kl_coef", "best"), [("fixed", 0.1, [1, 4]), ("proportional", 0.2, [0, 3])])
def test_the_controller_raises_the_coefficient_with_the_iterations_kl(controller, kl_coef, best):
    settings = config(kl_coef=0.1, kl_controller=controller)
    selection, metrics, _ = selected(settings, TEXTS, [1.0, 2.0, 0.0] * 2, [8.0, 16.0, 12.0] * 2)
    assert (metrics["raft/kl_coef"], selection.chosen.tolist()) == (kl_coef, best)


def test_the_score_of_a_rule_stands_for_the_reward() -> None:
    settings = config({**HASH, "action": "score", "score": 1.5}, kl_coef=1.0)
    texts, kl = ["a#", "c#", "ef", "gh", "ij", "kl"], [0.0, 0.25, 0.75, 0.0, 0.0, 0.0]
    found, metrics, *_ = selected(settings, texts, REWARDS, kl)
    assert found.scores.score.tolist() == [1.5, 1.25, 1.25, 6.0, 5.0, 4.0], "and pays for its KL like a reward"
    assert found.chosen.tolist() == [0, 3]
    assert metrics["raft/discarded"] == 0.0
    # The first to each prompt as the policy writes them, 1.5 and 6; the same are selected here.
    assert metrics["raft/reward_policy"] == metrics["raft/reward_selected"] == 3.75
    assert metrics["reward/own"] == 3.5, "what the source itself says of them, 1 and 6"


@pytest.mark.parametrize(
    ("rewards", "options", "chosen"),
    [
        ([0, 1, 0, 0, 0, 0], {}, [1]),
        ([-1, -1, -1, -1, 1, 1], {}, [4]),
        ([0, 1, 0, 0, 0, 0], {"min_reward": None}, [1, 3]),
        ([0, 1, 0, 0, 0, 0], {"soft_temperature": 1.0}, [1]),
        ([0, 0.5, 0, 0, 0, 0], {}, [1, 3]),
        (REWARDS, {"min_reward": 3.0}, [1, 3]),
        (REWARDS, {"min_reward": 3.5}, [3]),
        (REWARDS, {"keep": 2, "top_fraction": 2 / 3, "batch_size": 4}, [1, 2, 3, 4]),
        ([1, 0, 1, 1, 1, 1], {"keep": 3, "top_fraction": 1.0, "batch_size": 6}, [0, 2, 3, 4, 5]),
    ],
)
def test_k_of_k_responses_are_kept_unless_they_fail(rewards, options, chosen):
    settings = config(**options)
    assert (settings.raft.num_prompts, settings.raft.num_samples) == (2, 6)
    assert selected(settings, TEXTS, rewards)[0].chosen.tolist() == chosen


@pytest.mark.parametrize("strategy", ["local", "top"])
@pytest.mark.parametrize("seed", range(8))
def test_ranks_and_selection_follow_a_plain_sort(strategy, seed):
    rng = np.random.default_rng(seed)
    keep = int(rng.integers(1, 4)) if strategy == "local" else 1
    settings = config(HASH, strategy=strategy, keep=keep, top_fraction=keep / 4, batch_size=3 * keep, min_reward=3.0)
    rewards = rng.choice([2.0, 3.0, 4.0, NAN], 12).tolist()  # with ties
    texts = rng.choice(["as", "as", "i#"], 12).tolist()
    found, *_ = selected(settings, texts, rewards)
    size, quota = (4, keep) if strategy == "local" else (12, 3)
    ranks = [0] * 12
    chosen = []
    for start in range(0, 12, size):
        ranked = [i for i in range(start, start + size) if "#" not in texts[i] and not math.isnan(rewards[i])]
        for rank, i in enumerate(sorted(ranked, key=lambda i: -rewards[i]), start=1):
            ranks[i] = rank
            chosen += [i] if rank <= quota and rewards[i] >= 3 else []
    assert found.ranks.tolist() == ranks
    assert found.chosen.tolist() == sorted(chosen)


def test_soft_weights_survive_large_rewards_and_a_prompt_without_candidates():
    texts = ["as", "i#", "cd", "i#", "i#", "i#"]
    found, *_ = selected(config(HASH, soft_temperature=2.0), texts, [3001.0, 0, 3003.0, 0, 0, 0])
    assert found.chosen.tolist() == [0, 2]
    assert found.weights.tolist() == pytest.approx([1 / (1 + math.e), math.e / (1 + math.e)])


def test_a_response_without_a_kl_is_not_ranked_first():
    with pytest.raises(AssertionError, match="cannot be ranked"):
        selected(config(kl_coef=1.0), TEXTS, REWARDS, [NAN, 0, 0, 0, 0, 0])


def test_a_failure_is_counted_and_explained_unless_it_has_a_bonus():
    _, metrics, rows = selected(config(), TEXTS, [0, 1, 1, 0, 0, 0])
    assert (metrics["raft/skipped_prompts"], metrics["raft/below_min_reward"]) == (1, 4 / 6)
    assert [row["why_not"] for row in rows[:3]] == ["below raft.min_reward", None, "others rank higher"]
    bonus = {"pattern": "in", "action": "score", "score": 5.0}
    assert selected(config(bonus), TEXTS, [0] * 6)[0].chosen.tolist() == [4]


def test_a_wrong_answer_that_a_second_source_prefers_gives_way_to_a_correct_one():
    settings = config()
    settings.reward.sources = [RewardSourceConfig(type="math"), RewardSourceConfig(type="http", url="http://localhost")]
    samples = [sample_of(prompt(), response(text), i // 3) for i, text in enumerate(TEXTS)]
    by_source = {"math": torch.tensor([0, 1, 1, 0, 0, NAN]), "http": torch.tensor([9.0, 0, 1, 5, 4, 3])}
    assert select(settings, samples, by_source, torch.zeros(6), torch.zeros(6)).chosen.tolist() == [2, 5]


def test_alarms_monitor_the_reward_without_the_kl_penalty():
    settings = config(kl_coef=1.0)
    loop = mock.Mock(state=RlState(""), config=settings)
    loop.models = SimpleNamespace(
        bundle=SimpleNamespace(tokenizer=LETTERS, template=mock.Mock()), vocab_size=len(LETTERS)
    )
    report_iteration(loop, selected(settings, TEXTS, REWARDS, [26.0] * 6)[0], {"perf/rollout_tokens_per_s": 1})
    assert loop.monitor.watch.call_args.args[0]["reward"] == 3.5


def test_soft_weights_within_a_prompt_and_among_all() -> None:
    texts, rewards = ["as", "cd", "ef", "gh", "i#", "kl"], [0.0, math.log(3), -100.0, 1.0, 1.0, 1.0]
    found, metrics, rows = selected(config(HASH, soft_temperature=1.0), texts, rewards)
    # 1 : 3 : e^-100, which is not worth its pass; 1 : discarded : 1
    assert found.chosen.tolist() == [0, 1, 3, 5]
    assert found.weights.tolist() == pytest.approx([0.25, 0.75, 0.5, 0.5])
    assert [row["weight"] for row in rows if "weight" in row] == found.weights.tolist()
    # (0.25 x 0 + 0.75 x ln 3 + 0.5 x 1 + 0.5 x 1) / 2
    assert metrics["raft/reward_selected"] == pytest.approx((0.75 * math.log(3) + 1) / 2)
    found, *_ = selected(config(HASH, soft_temperature=2.0, strategy="top"), texts, rewards)
    raw = [1.0, math.sqrt(3), math.exp(0.5), math.exp(0.5)]  # exp(reward / 2) of those that are left
    assert found.weights.tolist() == pytest.approx([w / sum(raw) for w in raw])


def test_metrics_of_what_the_policy_writes() -> None:
    """The first to each prompt, whatever its rank: `as` of 1 and `ho` of 6."""
    _, metrics, _ = selected(config(), TEXTS, REWARDS, [0.5, NAN, NAN, 1.5, NAN, NAN])
    expected = {
        "raft/reward_policy": 3.5, "raft/reward_policy_std": 5 / math.sqrt(2), "raft/reward_selected": 4.5,
        "raft/selected": 2, "raft/kl": 1.0, "raft/kl_stderr": math.sqrt(0.5) / math.sqrt(2),
        "raft/perplexity": math.exp(22 / 4),  # log reference: -10.5 - 11.5 over 2 + 2 tokens
    }  # fmt: skip
    assert {name: metrics[name] for name in expected} == pytest.approx(expected)
    assert (metrics["raft/unique_1"], metrics["raft/entropy_1"], metrics["raft/distinct_2_selected"]) == (4, 2, 1)
    assert metrics["raft/self_bleu"] == pytest.approx(self_bleu([TEXTS[:3], TEXTS[3:]])), "of all responses to a prompt"


def test_the_work_of_an_iteration_by_hand() -> None:
    """Each weight is 2 FLOPs for a token that is read or written, and 6 for one that is trained; embeddings are looked
    up. The prompt is computed once for generation, and twice by the reward model."""
    model = tiny_model()
    weights = sum(p.numel() for name, p in model.named_parameters() if "embed" not in name)
    models: Any = SimpleNamespace(policy=SimpleNamespace(module=model), critic=None, num_read=weights + 1000)
    samples = [Sample.from_tokens(np.arange(3), np.arange(2))] * 2
    flops = iteration_flops(models, samples, Work(read=4, reference=1, trained=5))
    per_pair = 4 * model.config.num_hidden_layers * model.config.num_attention_heads * model.config.head_dim
    attention = per_pair * 15 / 5 * (7 + 4 + 1 + 3 * 5)  # a sequence of 5 tokens has 15 pairs
    assert flops == 2 * weights * (7 + 4 + 1) + 6 * weights * 5 + 2 * 1000 * 10 + attention


# --- tokens


def trained(
    answers: list[Sample], tokenizer: Any = LETTERS, template: str = "none", always: bool = True, longest: int = 99
) -> list[str]:
    """prompt|trained tokens of each row; nothing is trained before something that is not."""
    bundle = TokenizerBundle(tokenizer, TEMPLATES[template], 0)
    made = training_rows(answers, bundle, always, longest)
    found = []
    for ids, is_trained in (made.row(i) for i in range(len(made))):
        first = len(ids) - int(is_trained.sum())
        assert is_trained.tolist() == [False] * first + [True] * (len(ids) - first)
        found.append("|".join(tokenizer.decode(part) for part in (ids[:first], ids[first:])))
    return found


def test_an_image_token_that_a_response_spells_is_not_trained(tmp_path_factory):
    """The text is tokenized again if a stop string begins inside a token, and the row has no image for such a token."""
    model = image_model(tmp_path_factory.getbasetemp(), "idefics3")
    bundle = TokenizerBundle(model.tokenizer, TEMPLATES["none"], 0, model.processor, has_images=True)
    text = f"a{model.tokenizer.decode([model.processor.token_id])}b"
    spelled = np.array([model.tokenizer.encode(letter, add_special_tokens=False)[0] for letter in text])
    sample = Sample.from_response(Prompt(spelled[:1], None, "a", {}, ""), Response(spelled, text, None, "stop"))
    ids, is_trained = training_rows([sample], bundle, False, 99).row(0)
    assert ids[is_trained].tolist() == [spelled[0], spelled[-1], model.tokenizer.eos_token_id]


@pytest.mark.parametrize("always", [True, False])
def test_the_response_is_trained_and_its_end(always: bool) -> None:
    answers = [sample_of(prompt("speak"), response("we all", end, stop="!?"), 0) for end in ("eos", "stop", "length")]
    eos = LETTERS.eos_token
    assert trained(answers, always=always) == [f"speak|we all{end}" for end in (eos, eos, eos if always else "")]
    assert trained(answers, longest=8) == ["speak|we "] * 3, "rows end where the model's positions do"


def test_no_letter_of_a_stop_string_that_begins_inside_a_token() -> None:
    """` floor` is one token, the stop string is `or`: the text is tokenised again, without a blank in front."""
    for tokenizer, text, left in ((byte_bpe(), " floor", " flo"), (byte_bpe(), " floor", ""),
                                  (sentencepiece_like(), "a floor", "flo")):  # fmt: skip
        token = tokenizer(text, add_special_tokens=False).input_ids[-1]
        cut = Response(np.array([token], np.int32), left, None, "stop")
        (row,) = trained([sample_of(prompt("a", tokenizer=tokenizer), cut, 0)], tokenizer)
        assert row == f"a|{left}{tokenizer.eos_token}"


def test_a_dialogue_is_closed_as_its_template_does() -> None:
    """A response that stops before <|im_end|> gets it, and one that was cut off; one with an EOS of its own does not;
    nor does a plain text."""
    tokenizer = byte_bpe()
    ask = lambda dialogue: prompt("<|im_start|>user\nWhy?<|im_end|>\n<|im_start|>assistant\n", dialogue, tokenizer)
    answer = lambda ending, dialogue: sample_of(
        ask(dialogue), response("It is so.", ending, tokenizer, "<|im_end|>"), 0
    )  # fmt: skip
    answers = [answer("stop", True), answer("length", True), answer("eos", True), answer("stop", False)]
    for always, of_length in ((True, "It is so.<|im_end|><|end|>"), (False, "It is so.")):
        found = [row.split("\n|")[1] for row in trained(answers, tokenizer, "chatml", always)]
        assert found == ["It is so.<|im_end|><|end|>", of_length, "It is so.<|end|>", "It is so.<|end|>"]


# --- on disk

REQUEST = {"num_samples": 2, "cursor": 4, "data": "abc"}
ROWS: list[dict[str, Any]] = [
    {"sample": 0, "response": "a\u2028b\x85c\nd", "kept": False}, {"sample": 1, "response": "é", "kept": True}
]  # fmt: skip
WRITTEN = Response(np.array([5, 6, 1], np.int32), "é\u2028\n", 2, "eos")
PART = {"first": 0, "reward": [0.1, float("inf")], "by_source": {"own": [1 / 3, 2.0]}}


def add(store: ResponseStore, sample: int, found: Response) -> None:
    with open_to_append(store.partial / "written_0.jsonl") as file:
        file.write(response_line(sample, Sample.from_response(prompt(), found)))


@pytest.fixture
def store(tmp_path: Path) -> ResponseStore:
    """One response is there and one part is scored."""
    store = ResponseStore(tmp_path, 3, REQUEST)
    store.begin()
    add(store, 0, WRITTEN)
    store.add_scores(PART)
    return store


def test_a_last_line_that_a_kill_cut_off_counts_as_never_written(store: ResponseStore) -> None:
    path, torn = store.partial / "written_0.jsonl", response_line(1, Sample.from_response(prompt(), WRITTEN)).encode()
    whole = path.read_bytes()
    path.write_bytes(whole + torn[: torn.index("é".encode()) + 1])  # within a character
    assert list(read_responses(store.partial)) == [0]
    add(store, 1, WRITTEN._replace(text="new"))
    assert {i: r["response"] for i, r in read_responses(store.partial).items()} == {0: "é\u2028\n", 1: "new"}
    for damaged in (b"\0\0\0\n" + whole, whole.replace("é".encode(), b"\xe9")):  # the second would still be JSON
        path.write_bytes(damaged)
        with pytest.raises(CheckpointError, match=r"\.iteration_03/written_0\.jsonl:1 is corrupt"):
            read_responses(store.partial)


def test_a_stale_handle_does_not_delete_the_responses(store: ResponseStore) -> None:
    stale = OSError(errno.ESTALE, "Stale file handle")
    with mock.patch.object(os, "stat", side_effect=stale), pytest.raises(OSError, match="Stale"):
        store.begin()
    assert list(read_responses(store.partial)) == [0]


def test_killed_while_the_final_files_are_written(store: ResponseStore, tmp_path: Path) -> None:
    """The parts are still there, or the final files are; the next start ends with nothing but these."""
    with mock.patch.object(Path, "rename", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        store.finish([store.serialize(ROWS)])
    assert not store.begin()
    assert (list(read_responses(store.partial)), list(store.scores())) == ([0], [0])
    parts = shutil.copytree(store.partial, tmp_path / "parts")
    store.finish([store.serialize(ROWS)])
    shutil.move(parts, store.partial)  # as before they were removed
    assert store.begin()
    assert store.generated() == ROWS
    assert [path.name for path in store.finished.parent.iterdir()] == ["iteration_03"]


def test_responses_to_something_else_are_not_mixed_in(store: ResponseStore, tmp_path: Path) -> None:
    for name, other in (("num_samples", 8), ("cursor", 5), ("data", "xyz")):
        with pytest.raises(CheckpointError, match=rf"\.iteration_03 holds responses of another run \({name} differ\)"):
            ResponseStore(tmp_path, 3, REQUEST | {name: other}).begin()
    store.finish([store.serialize(ROWS)])
    with pytest.raises(CheckpointError, match=r"iteration_03 holds responses of another run \(data differ\)"):
        ResponseStore(tmp_path, 3, REQUEST | {"data": "xyz"}).generated()


def test_the_digest_of_the_prompts_is_the_released_one(tmp_path: Path) -> None:
    first = Prompt(np.array([5, 6]), None, "", {}, "", 7)
    store = ResponseStore(tmp_path, 1, REQUEST, [first, first, first._replace(token_ids=np.array([8]))])
    store.begin()
    store.finish([])
    digest = hashlib.blake2b(b"[[7, [5, 6]], [7, [5, 6]], [7, [8]]]", digest_size=16).hexdigest()
    assert digest in (store.finished / "request.json").read_text()


def test_a_start_that_wrote_nothing_binds_nobody(tmp_path: Path) -> None:
    store = ResponseStore(tmp_path, 1, REQUEST)
    store.begin()
    open_to_append(store.partial / "written_0.jsonl").close()
    assert not has_iterations(tmp_path)
    ResponseStore(tmp_path, 1, REQUEST | {"num_samples": 64}).begin()
    add(store, 0, WRITTEN)
    assert has_iterations(tmp_path)


def test_damaged_final_files(store: ResponseStore) -> None:
    store.finish([store.serialize(ROWS)])
    path = store.finished / "generated.jsonl"
    for text, told in (
        ('{"sample": 0}\n{"samp', "(Unterminated string"), ('{"sample": 1}\n', "(some responses are missing)"),
        ('{"response": "a"}\n' * 2, "('sample')"),
    ):  # fmt: skip
        path.write_text(text)
        with pytest.raises(CheckpointError) as error:
            store.generated()
        assert f"generated.jsonl is corrupt {told}" in str(error.value)
        assert f"remove {store.finished}" in str(error.value)
