"""Reward models: scores as transformers gives them, heads, what is loaded, refused, adapted, trained and saved."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from transformers import (
    AutoModelForSequenceClassification,
    BertConfig,
    BertForSequenceClassification,
    OPTConfig,
    PreTrainedModel,
    T5Config,
)
from transformers.modeling_outputs import SequenceClassifierOutput

from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.lora.plan import plan_lora
from rlhf_cli.models.memory.estimate import TrainingMemory
from rlhf_cli.models.save import save_model
from rlhf_cli.models.trainable import apply_trainable, count_parameters
from rlhf_cli.options.schema import DeepspeedConfig, LoraConfig, ModelConfig, TrainableConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward import open_reward
from tests.support.reward_models import ragged, random_rows, scores_of, tiny_reward
from tests.support.stage_cases import rm_words, words_from, write_pairs
from tests.support.tiny_models import ARCHS, tiny_config, tiny_model, tiny_tokenizer

FP32 = torch.float32
ROWS = random_rows(0, 6)
LABELS = ["sad", "neutral", "happy"]
LORA = LoraConfig(enabled=True, r=4, alpha=8.0)


def assert_close(a: Tensor, b: Tensor) -> None:
    torch.testing.assert_close(a, b, atol=1e-5, rtol=0)


def saved(model: PreTrainedModel, directory: Path, **more: Any) -> Path:
    save_model(model.config, dict(model.state_dict()), directory, tiny_tokenizer(), **more)
    return directory


def load(path: Path, labels: list[str] | None = None, seed: int = 0, **more: Any) -> PreTrainedModel:
    return reward_head.load_reward_model(ModelConfig(), path, FP32, labels, seed, **more)


def one_by_one(model: nn.Module, rows: list[list[int]]) -> Tensor:
    """(N, C) by transformers' own forward, each row alone and unpadded: nothing that pooling could get wrong."""
    return torch.cat([model(input_ids=torch.tensor([row])).logits for row in rows]).detach()


def moved(model: nn.Module) -> set[str]:
    """Names of parameters that two steps on pairs change (an adapter's A has no gradient in the first)."""
    reward_head.enable_scores(model)
    before = {n: p.detach().clone() for n, p in model.named_parameters()}
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.02)
    for _ in range(2):
        optimizer.zero_grad()
        scores = scores_of(model, ROWS)[:, 0]
        (-F.logsigmoid(scores[:3] - scores[3:]).mean() + 0.01 * (scores**2).mean()).backward()
        optimizer.step()
    return {n for n, p in model.named_parameters() if not torch.equal(p, before[n])}


# --- scores


@pytest.mark.parametrize(("arch", "labels"), zip(ARCHS, [None, LABELS] * 2, strict=True))
def test_scores_are_those_of_transformers(arch: str, labels: list[str] | None, tmp_path: Path) -> None:
    """Also of what is saved and loaded."""
    model = tiny_reward(arch, labels)
    info = {"mean": 0.25, "std": 1.5, "type": "pairwise", "labels": labels}
    path = saved(model, tmp_path, reward=info)
    own: Any = AutoModelForSequenceClassification.from_pretrained(path)
    assert (own.config.reward, own.config.pad_token_id) == (info, tiny_tokenizer().pad_token_id)
    if labels:
        assert own(torch.tensor([[5, 6]]), labels=torch.tensor([2])).loss > 0, "transformers takes them as classes"
    again = load(path, labels, seed=9, num_tokens=model.config.vocab_size + 1)
    assert not hasattr(again.config, "reward"), "those moments are of the scores before this training"
    reward_head.enable_scores(again)
    scores = scores_of(again, ROWS)
    assert scores.shape == (len(ROWS), len(labels or [None]))
    assert scores.std(0).min() > 1e-2  # so that a wrong row or position would show
    assert_close(scores, one_by_one(own, ROWS))
    batch = ragged(ROWS, own.config.pad_token_id, left=True)
    assert_close(again(**batch), scores)  # padded on the left, with a mask and the index of the last column
    del batch["last"]
    assert_close(own(**batch).logits, scores)
    assert_close(torch.cat([scores_of(again, ROWS[i : i + 2]) for i in (0, 2, 4)]), scores)


def test_low_precision_scores_are_not_rounded() -> None:
    model = tiny_reward().to(torch.bfloat16)
    reward_head.enable_scores(model)
    scores = scores_of(model, ROWS)
    assert scores.dtype == FP32
    assert not torch.equal(scores, scores.bfloat16().float())
    hidden = model.base_model(torch.tensor([ROWS[0]]), use_cache=False).last_hidden_state[:, -1]
    alone = scores_of(model, [ROWS[0]])
    torch.testing.assert_close(alone, hidden.float() @ model.score.weight.float().T)
    alone.sum().backward()
    assert model.score.weight.grad is not None
    torch.testing.assert_close(model.score.weight.grad, hidden)  # d score / d weight


# --- heads and loading


def test_the_head_starts_small_by_its_seed_alone(tmp_path: Path) -> None:
    path, labels = saved(tiny_model(), tmp_path / "m"), [f"class {i}" for i in range(200)]
    state = torch.get_rng_state()
    head = load(path, labels, seed=3).score.weight.detach()
    assert torch.equal(torch.get_rng_state(), state)
    assert head.shape == (200, 32)
    assert float(head.std()) * 33**0.5 == pytest.approx(1, abs=5 / 12800**0.5), "N(0, 1/33)"
    assert torch.equal(reward_head.new_reward_model(tiny_config(), labels, FP32, 3).score.weight, head)
    assert not torch.equal(load(path, labels, seed=4).score.weight, head)
    # Another stream than the weights', which a new model of the same seed starts with.
    naive = torch.randn(200, 32, generator=torch.Generator().manual_seed(3))
    assert abs(float(torch.corrcoef(torch.stack([naive.flatten(), head.flatten()]))[0, 1])) < 5 / 6400**0.5


@pytest.mark.parametrize(("arch", "tie"), [("llama", False), ("gpt2", True), ("gpt_neox", False), ("qwen3", True)])
def test_a_causal_lm_keeps_its_backbone(arch: str, tie: bool, tmp_path: Path) -> None:
    model = tiny_model(arch, tie)
    vocab = model.config.vocab_size
    loaded = load(saved(model, tmp_path / "m"), LABELS, num_tokens=vocab + 2)
    assert loaded.get_input_embeddings().num_embeddings == vocab + 2
    for name, tensor in model.base_model.named_parameters():
        own = loaded.base_model.get_parameter(name)
        assert torch.equal(own[:vocab] if own.shape != tensor.shape else own, tensor), name
    assert loaded.score.weight.requires_grad
    assert (loaded.config.id2label, loaded.config.use_cache) == (dict(enumerate(LABELS)), False)
    config = reward_head.load_reward_config(tmp_path / "m")
    assert (config.num_labels, config.architectures) == (1, [type(loaded).__name__])


def test_a_head_that_reads_a_narrower_embedding() -> None:
    config = OPTConfig(
        vocab_size=40, hidden_size=32, ffn_dim=48, num_hidden_layers=2, num_attention_heads=4, word_embed_proj_dim=16
    )
    model = reward_head.new_reward_model(config, None, FP32, 0).eval()
    expected = one_by_one(model, ROWS)
    reward_head.enable_scores(model)
    assert_close(scores_of(model, ROWS), expected)


def test_labels_must_fit(tmp_path: Path) -> None:
    path = saved(tiny_reward(labels=LABELS), tmp_path / "three")
    one = saved(tiny_reward(), tmp_path / "one")
    for model, labels, message in [
        (path, None, r"classifier with 3 labels \(sad, neutral, happy\), but comparisons train one"),
        (path, ["a", "b"], r"3 labels \(sad, neutral, happy\), but the data has 2 \(a, b\)"),
        (path, LABELS[::-1], "in another order"),
        (one, LABELS, "a classifier with 1 label, but the data has 3"),
    ]:
        with pytest.raises(ModelError, match=message):
            load(model, labels)
    config = json.loads((path / "config.json").read_text())
    config |= {"id2label": {str(i): f"LABEL_{i}" for i in range(3)}, "label2id": {f"LABEL_{i}": i for i in range(3)}}
    (path / "config.json").write_text(json.dumps(config))
    assert reward_head.label_names(load(path, LABELS).config) == LABELS  # nobody had named them


def test_incomplete_and_foreign_weights_are_refused(tmp_path: Path) -> None:
    lm, scorer = saved(tiny_model(), tmp_path / "lm"), saved(tiny_reward(), tmp_path / "scorer")
    whole, headless = (load_file(path / "model.safetensors") for path in (lm, scorer))
    del headless["score.weight"]
    # What older versions of transformers stored beside the weights is no sign of another model.
    old = {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.zeros(4), "h.0.attn.masked_bias": torch.zeros(1)}
    save_file(whole | old, lm / "model.safetensors", {"format": "pt"})
    assert load(lm).config.num_labels == 1
    for path, weights, message in [
        (lm, {n: t for n, t in whole.items() if "layers.1.mlp" not in n}, r"lack 3 .*\(model\.layers\.1\.mlp"),
        (lm, whole | {"model.layers.2.mlp.up_proj.weight": torch.zeros(3, 3)}, r"1 of the stored .*\.layers\.2\.mlp"),
        (scorer, headless, r"lack 1 .*score\.weight"),
    ]:
        save_file(weights, path / "model.safetensors", {"format": "pt"})
        with pytest.raises(ModelError, match=message):
            load(path)


def test_models_without_a_score_at_the_last_token_are_refused(tmp_path: Path) -> None:
    shape = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    BertForSequenceClassification(BertConfig(vocab_size=20, num_labels=1, **shape)).save_pretrained(tmp_path / "bert")
    T5Config(architectures=["T5ForConditionalGeneration"]).save_pretrained(tmp_path / "t5")
    (tmp_path / "vit").mkdir()
    (tmp_path / "vit" / "config.json").write_text(json.dumps({"model_type": "vit"}))
    for call, name, message in [
        (reward_head.load_reward_config, "bert", "BertForSequenceClassification does not read a score.*allowed: dec"),
        (load, "bert", "BertForSequenceClassification does not read a score"),
        (lambda path: load_policy(ModelConfig(), path, FP32), "bert", "reward model or classifier"),
        (reward_head.load_reward_config, "t5", "type t5, which has no causal"),
        (reward_head.load_reward_config, "vit", "type vit"),
    ]:
        with pytest.raises(ModelError, match=message):
            call(tmp_path / name)


@pytest.mark.parametrize("way", ["averages scores", "reads the first", "changes the hidden states"])
def test_a_classifier_that_pools_otherwise_is_seen(way: str) -> None:
    model = tiny_reward()
    assert reward_head.reads_last_token(model)

    class Custom(type(model)):  # type: ignore[misc]
        def forward(self, input_ids: Tensor, **kwargs: Any) -> Any:
            hidden = self.base_model(input_ids).last_hidden_state
            logits = self.score(2 * hidden if "hidden" in way else hidden)
            picked = {"averages scores": logits.mean(1), "reads the first": logits[:, 0]}.get(way, logits[:, -1])
            return SequenceClassifierOutput(logits=picked)

    model.__class__ = Custom
    assert not reward_head.reads_last_token(model)


# --- what trains, and what it costs


def test_the_head_is_no_target_of_an_adapter_and_trained_beside_it() -> None:
    model: Any = tiny_reward()
    assert (
        len(plan_lora(model, LORA).modules) == len(plan_lora(model, replace(LORA, target_modules=".*")).modules) == 14
    )
    with pytest.raises(ModelError, match=r"target_modules: 'score'"):
        plan_lora(model, replace(LORA, target_modules=["q_proj", "score"]))
    wrapped = add_lora(model, LORA, "SEQ_CLS")
    trained = {n for n, p in wrapped.named_parameters() if p.requires_grad}
    assert {n for n in trained if "lora_" not in n} == {"base_model.model.score.modules_to_save.default.weight"}
    assert moved(wrapped) == trained


def test_the_head_is_trained_whatever_else_is() -> None:
    model = tiny_reward().requires_grad_(False)
    apply_trainable(model, TrainableConfig(mode="patterns", patterns=[r"layers\.1\."]))
    names = {n for n, p in model.named_parameters() if p.requires_grad}
    assert "score.weight" in names
    assert moved(model) == names


def test_memory_is_counted_without_a_vocabulary_head() -> None:
    plain = tiny_config()
    estimate = lambda lora, config: TrainingMemory(
        config, ModelConfig(), lora, DeepspeedConfig(json={}), FP32, 1, 16, on_cpu=True
    ).estimate(4, 0.0)
    model, config = tiny_reward(labels=LABELS), reward_head.reward_config(plain, LABELS)
    found, policy, adapted = estimate(LoraConfig(), config), estimate(LoraConfig(), plain), estimate(LORA, config)
    assert found.trainable_params == count_parameters(model).total
    assert found.device["head"] == 2 * 4 * (4 * 16 * 32), "4 sequences of 16 positions of width 32, and their gradient"
    assert policy.total_params - found.total_params == 32 * (plain.vocab_size - 3)
    assert policy.device["activations"] == found.device["activations"]
    assert (adapted.trainable_params, adapted.total_params) == count_parameters(add_lora(model, LORA, "SEQ_CLS"))


def test_the_scale_of_scores_is_set_anew_each_time() -> None:
    config = tiny_config()
    for scale in ((0.5, -3.0), (1.0, 0.0)):
        reward_head.set_score_scale(config, reward_head.ScoreScale(*scale))
        assert reward_head.score_scale(type(config)(**config.to_dict())) == scale, "as config.json has it"


# --- on several ranks


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("base", "options"),
    [
        ("gpt2 policy", ["lora=r16", "model.tokenizer.extra_tokens=['<x>']"]),  # which are trained beside the adapter
        ("llama reward", ["model.gradient_checkpointing=true"]),
    ],
)
@pytest.mark.exhaustive_cases("llama*")
def test_zero3_trains_and_saves_as_zero2(run_on_ranks: Any, tmp_path: Path, base: str, options: list[str]) -> None:
    """From a model that is loaded in parts, whose head is new or its own."""
    path = saved(tiny_model("gpt2", tie=True) if "policy" in base else tiny_reward(), tmp_path / "base")
    losses, scores, data = [], [], write_pairs(tmp_path / "pairs.jsonl", rows=32)
    for stage in ("zero2", "zero3"):
        overrides = [*words_from(path, rm_words(data, deepspeed=stage, train__max_steps=3)), *options]
        if stage == "zero3":  # else so small a model stays whole
            overrides.append("deepspeed.json.zero_optimization.stage3_param_persistence_threshold=20")
        run_on_ranks(2, "tests.support.stage_cases:run_rm", run_dir=str(tmp_path / stage), overrides=overrides)
        losses.append([line["loss"] for line in read_metrics(tmp_path / stage) if line["step"]])
        scores.append(open_reward(tmp_path / stage).score(["the king?"] * 2, ["please, the storm", "the rose"]))
    assert losses[0] == pytest.approx(losses[1], abs=1e-4)
    assert scores[0] == pytest.approx(scores[1], abs=1e-3)
