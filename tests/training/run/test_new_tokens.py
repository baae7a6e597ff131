"""A LoRA run learns model.tokenizer.extra_tokens in their rows of the embeddings and the head."""

import json
import shutil

import pytest
import torch
from peft import AutoPeftModelForCausalLM
from torch.testing import assert_close
from transformers import AutoTokenizer

from rlhf_cli.commands.chain import planner
from rlhf_cli.models import lora
from rlhf_cli.models.load import meta_model
from rlhf_cli.options.schema import LoraConfig
from tests.support.families import family_model
from tests.support.family_runs import ROWS, ZERO3, FamilyRuns, logged, run_words, tensors
from tests.support.tiny_models import tiny_config

# The first is in the data. The others grow the embeddings, which have some spare rows.
TOKENS = [ROWS[0][1][:3], *(f"<t{number}>" for number in range(24))]
WORDS = ("lora=r16", "optim.lr=0.02", f"model.tokenizer.extra_tokens={json.dumps(TOKENS)}", "train.save_every=1")


@pytest.fixture(scope="module", params=["llama", "qwen3"])  # untied; tied
def runs(request, tmp_path_factory, run_on_ranks):
    return FamilyRuns(request.param, tmp_path_factory.mktemp(request.param), run_on_ranks)


def test_only_the_new_rows_are_trained_and_peft_reads_them(runs, monkeypatch):
    run_dir = runs.run("rows", "sft", *WORDS)
    monkeypatch.setattr(runs, "tokenizer", AutoTokenizer.from_pretrained(run_dir / "model"))
    others = [tensor for name, tensor in tensors(run_dir / "model").items() if "lora_" not in name]
    assert {len(tensor) for tensor in others} == {len(TOKENS)}
    assert all(not torch.equal(tensor[0], tensor[-1]) for tensor in others)
    peft = AutoPeftModelForCausalLM.from_pretrained(run_dir / "model")
    assert len(runs.tokenizer) > runs.load().config.vocab_size
    assert logged(run_dir, "eval_loss")[-1] == pytest.approx(runs.loss(peft).item(), rel=1e-5)
    assert runs.loss(runs.load(runs.merge(run_dir))).item() == pytest.approx(runs.loss(peft).item(), rel=1e-4)


@pytest.mark.distributed
@pytest.mark.exhaustive_cases("llama")
def test_zero3_trains_the_same_rows(runs):
    sharded = runs.run("zero3", "sft", *WORDS, *ZERO3, ranks=2)
    assert_close(tensors(sharded / "model"), tensors(runs.run("rows", "sft", *WORDS) / "model"), atol=2e-3, rtol=0)


def run_with_copies(ranks, run_dir, words):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lora, "needs_embedding_copies", lambda *_: True)
        run_words(ranks, "sft", run_dir, words)


@pytest.mark.exhaustive_cases("llama*")
@pytest.mark.parametrize("has_copies", [False, True])
def test_a_checkpoint_resumes_with_the_rows_or_copies_that_it_has(runs, has_copies):
    run_dir = runs.folder / f"resumed_{has_copies}"
    if has_copies:
        runs.run_on_ranks(1, f"{__name__}:run_with_copies", run_dir=str(run_dir), words=runs.words("sft", *WORDS))
    expected = {
        name: tensor.clone() for name, tensor in tensors(runs.run(run_dir.name, "sft", *WORDS) / "model").items()
    }
    assert any("trainable_tokens" in name for name in expected) != has_copies
    shutil.rmtree(run_dir / "model")
    shutil.rmtree(max(run_dir.glob("checkpoints/step_*")))
    runs.start(run_dir.name, "sft", *WORDS)
    assert_close(tensors(run_dir / "model"), expected, atol=0, rtol=0)


def test_layers_that_cannot_have_rows_are_copied_also_without_weights():
    plain = LoraConfig(enabled=True)
    assert not lora.needs_embedding_copies(family_model("llama"), plain, "none")
    biased = family_model("llama")
    biased.lm_head.bias = torch.nn.Parameter(torch.zeros(biased.config.vocab_size))
    assert lora.needs_embedding_copies(biased, plain, "none")
    with torch.device("meta"):
        model = lora.add_lora(meta_model(tiny_config(tie=True)), plain, train_embeddings=True)
    copies = [name for name, _ in model.named_parameters() if "modules_to_save" in name]
    assert len(copies) == 1, "they are tied"


@pytest.mark.exhaustive_cases("llama")
def test_a_chain_is_planned_with_new_tokens(runs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = {"path": str(runs.source), "tokenizer": {"extra_tokens": TOKENS}}
    data = {"path": str(runs.folder / "sft.jsonl")}
    stages = {
        "sft": {"run_dir": "runs/sft", "model": model, "data": data, "lora": {"enabled": True}},
        "merge-lora": {"run_dir": "runs/merged", "merge": {"adapter": "runs/sft"}},
    }
    (tmp_path / "chain.yaml").write_text(json.dumps({"stages": stages}))
    assert planner.main([*stages, "conf=chain.yaml"]) == 0
