"""`rm.pooled_head`: training, merging and every reader compute the score that its definition gives."""

import json

import numpy as np
import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModel, AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.cli import main
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages import rm
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.rl.sources import find_critic
from tests.support.rank_draws import SHARDED
from tests.support.stage_cases import compose, rm_words, words_from, write_rows
from tests.support.tiny_models import comparison_rows

RUN = "tests.support.stage_cases:run_rm"
LONG_PROMPT = "the cat sees the dog, the dog sees the cat, the cat sees the dog?"
# The sides of the first pair begin alike, which a plain head computes once.
HELD_OUT = [
    {"prompt": LONG_PROMPT, "chosen": "the cat sees the dog please", "rejected": "the cat sees"},
    {"prompt": "the dog?", "chosen": "please", "rejected": "the dog sees the cat again"},
]
SIDES = [(row["prompt"], row[side]) for row in HELD_OUT for side in ("chosen", "rejected")]


@torch.no_grad()
def by_definition(folder, ids, start):
    """The score of a model with two blocks, whose response begins at the token `start`."""
    states = AutoModel.from_pretrained(folder)(torch.tensor([ids]), output_hidden_states=True)
    middle = states.hidden_states[1][0, start:]
    mean = (middle / middle.square().mean(1, keepdim=True).sqrt()).mean(0)
    weight = load_file(folder / "model.safetensors")["score.weight"][0]
    return float(weight @ torch.cat([states.last_hidden_state[0, -1], mean]))


def expected_scores(folder):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    scores = []
    for prompt, response in SIDES:
        chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]
        ids = tokenizer.apply_chat_template(chat, return_dict=False)
        length = len(tokenizer.encode(f" {response}", add_special_tokens=False)) + 1
        scores.append(by_definition(folder, ids, len(ids) - length))
    return pytest.approx(scores, abs=1e-3)


def source_scores(path, texts=None, **options):
    texts = texts or [ScoredText((Message("user", prompt),), response) for prompt, response in SIDES]
    config = RewardConfig(sources=[RewardSourceConfig(path=str(path), **options)])
    return open_rewards(config, torch.device("cpu")).score(texts).total.tolist()


def evaluated_scores(run_dir):
    rows = map(json.loads, (run_dir / "evaluation/scores_00000002.jsonl").read_text().splitlines())
    return [row[f"{side}_score"] for row in rows for side in ("chosen", "rejected")]


@pytest.fixture
def words(policy, pairs, tmp_path):
    held_out = write_rows(tmp_path / "held_out.jsonl", HELD_OUT)
    options = {"data__eval_path": held_out, "data__validation_split_percentage": 0, "train__max_steps": 2}
    # With the usual epsilon, Adam turns the rounding error of a gradient near zero into a whole step.
    options |= {"optim__eps": 1e-4, "data__limit": 32}
    return words_from(policy, rm_words(pairs, rm__pooled_head="true", rm__result="last", **options))


def test_ranks_that_split_weights_and_rows_train_the_same_model(train, words):
    alone = train("alone", words)
    layout = ["deepspeed=zero3", SHARDED, "train.sequence_parallel=2", "model.gradient_checkpointing=true"]
    split = train("split", [*words, *layout], 2)
    assert evaluated_scores(alone) == expected_scores(alone / "model")
    assert evaluated_scores(split) == expected_scores(split / "model")
    assert source_scores(split) == expected_scores(split / "model")
    norms = [
        [row["grad_norm"] for row in map(json.loads, (run / "metrics.jsonl").read_text().splitlines()) if "loss" in row]
        for run in (alone, split)
    ]
    assert norms[1] == pytest.approx(norms[0], rel=1e-3)

    again = [word for word in words if not word.startswith(("model.path", "optim.lr"))]
    continued = train("continued", [*again, *layout, f"model.path={alone}", "optim.lr=1e-9"], 2)
    assert evaluated_scores(continued) == expected_scores(alone / "model")


def test_only_the_last_response_is_pooled_where_earlier_ones_differ_too():
    trained = np.array([0, 1, 1, 0, 0, 1, 1, 1, 0, 0, 0], np.bool_)
    rows = comparison_rows([[range(8), range(3)]], trained=trained)
    assert [rows.response_length(sequence) for sequence in (0, 1)] == [3, 1]


def test_texts_without_prompts_are_rejected(policy, tmp_path):
    texts = write_rows(tmp_path / "texts.jsonl", [{"text": f"the cat {row}", "label": row % 2} for row in range(8)])
    with pytest.raises(ConfigError, match="needs prompts and responses"):
        rm.dry_run(compose("rm", (f"model.path={policy}", f"data.path={texts}", "rm.pooled_head=true")).config, 1)


def test_an_adapter_is_merged_and_read_by_rlhf_alone(train, words, policy, pairs, tmp_path, quick_rank):
    adapter = train("adapter", [*words, "lora=r16"])
    assert main(["merge-lora", f"merge.adapter={adapter}", f"run_dir={tmp_path / 'merged'}"]) == 0
    merged = tmp_path / "merged/model"
    assert evaluated_scores(adapter) == expected_scores(merged)
    assert source_scores(adapter) == expected_scores(merged)
    assert source_scores(merged) == expected_scores(merged)

    tokenizer = AutoTokenizer.from_pretrained(merged)
    prompt = tokenizer.encode(LONG_PROMPT)
    ids = [*prompt, *tokenizer.encode(" please", add_special_tokens=False), tokenizer.eos_token_id]
    raw = [ScoredText(LONG_PROMPT, " please")]
    assert source_scores(merged, raw, template="none") == pytest.approx(
        [by_definition(merged, ids, len(prompt))], abs=1e-3
    )
    kept = [*prompt[:4], *prompt[-4:], *ids[len(prompt) :]]
    truncated = source_scores(merged, raw, template="none", max_length=len(kept))
    assert truncated == pytest.approx([by_definition(merged, kept, 8)], abs=1e-3)

    with pytest.raises(RuntimeError, match="mismatch"):
        AutoModelForSequenceClassification.from_pretrained(merged)
    base = AutoModelForSequenceClassification.from_pretrained(policy / "model", num_labels=1)
    with pytest.raises(RuntimeError, match="mismatch"):
        PeftModel.from_pretrained(base, adapter / "model")
    assert "rm.pooled_head=true" not in read_manifest(adapter)["reward"]["verdict"]["text"]
    for folder in (adapter / "model", merged):
        assert "transformers and PEFT cannot load it" in (folder / "README.md").read_text()
        ppo = (f"model.path={policy}", f"data.path={pairs}", "lora=r16", f"reward.sources=[{{path: {folder}}}]")
        assert "has a pooled head" in find_critic(compose("ppo", ppo).config, None, str(policy)).why_not_reward
        with pytest.raises(ModelError, match=r"set rm\.pooled_head=true"):
            rm.dry_run(compose("rm", (f"model.path={folder}", f"data.path={pairs}")).config, 1)
