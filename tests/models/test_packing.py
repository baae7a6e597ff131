"""Packed documents do not see each other, in every model that packing is allowed for; the others do not pack."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from peft import PeftModel
from torch.nn.functional import cross_entropy
from transformers.masking_utils import create_causal_mask

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import collate
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.kernel_checks import fast_kernels
from rlhf_cli.models.layout.packing import may_pack
from rlhf_cli.models.load import new_model
from rlhf_cli.options.schema import SftConfig, build
from rlhf_cli.stages.ppo.ptx import PtxTerm
from rlhf_cli.stages.sft import dry_run
from rlhf_cli.training.run.model.attention import prepare_attention
from tests.support.families import FAMILIES, NOT_PACKED, automatic_model
from tests.support.family_runs import ZERO3, FamilyRuns, gradient_norm, logged, run_words
from tests.support.notices import record_notices
from tests.support.tiny_models import noisy, small_config, tiny_tokenizer

PACKED_BY_0_7 = (
    "llama mistral mixtral ministral qwen2 qwen2_moe qwen3 qwen3_moe gpt2 gpt_neox gpt_neo gptj gpt_bigcode codegen phi"
    " phi3 phimoe gemma gemma2 gemma3_text olmo olmo2 olmo3 olmoe stablelm starcoder2 granite granitemoe cohere cohere2"
    " smollm3 nemotron glm glm4 exaone4 seed_oss arcee apertus"
)
PACKED = [name for name in FAMILIES if name not in NOT_PACKED]


@pytest.fixture
def start(monkeypatch):
    """Starts a run with packing on one rank. Returns whether it packs."""
    monkeypatch.setattr("rlhf_cli.distributed.ranks.gather_objects", lambda value: [value])
    monkeypatch.setattr(fast_kernels, "are_allowed", True)

    def prepare(model, varlen_attention=True):
        enable_loss(model)
        config = SimpleNamespace(model=SimpleNamespace(varlen_attention=varlen_attention))
        run = SimpleNamespace(config=config, ranks=Ranks(0, 1, 0, torch.device("cpu")))
        prepare_attention(model, model, run, is_packed=True)
        return may_pack(model)

    return prepare


@pytest.mark.parametrize("kind", PACKED_BY_0_7.split())
def test_documents_of_known_models_do_not_see_each_other(kind: str, start) -> None:
    """The loss of document 2 is that of its logits, also when documents 0 and 1, or 3 and 1, stand before it."""
    config, draw = small_config(kind), np.random.default_rng(0)
    documents = [draw.integers(5, 60, n).astype(np.int32) for n in (9, 12, 7, 9)]
    trained = [np.arange(len(ids)) * (number == 2) > 0 for number, ids in enumerate(documents)]
    rows = SimpleNamespace(row=lambda number: (documents[number], trained[number]), images_of=lambda number: ())
    model = noisy(new_model(config, torch.float32, 0), scale=0.3)
    alone, losses = collate(rows, [[2]], 0), []
    expected = cross_entropy(model(alone.input_ids).logits[0], alone.targets[0], reduction="sum").item()
    assert start(model, varlen_attention=False)
    for numbers in ([2], [0, 1, 2], [3, 1, 2]):
        batch = collate(rows, [numbers], 0, packed=len(numbers) > 1)
        with torch.no_grad():
            out = model(input_ids=batch.input_ids, position_ids=batch.position_ids, targets=batch.targets)
        losses.append(out.item())
    assert losses == pytest.approx([expected] * 3, rel=1e-4)


@contextmanager
def leaking_masks():
    """Inside, OPT and gpt-oss make their causal masks without positions, as in transformers 5.23."""

    def create_mask(position_ids=None, **arguments):
        return create_causal_mask(**arguments)

    with pytest.MonkeyPatch.context() as patch:
        for name in "opt", "gpt_oss":
            patch.setattr(f"transformers.models.{name}.modeling_{name}.create_causal_mask", create_mask)
        yield


@leaking_masks()
def run_leaking(ranks, **arguments):
    return run_words(ranks, **arguments)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", ["opt", "gpt_oss"])
@leaking_masks()
def test_a_model_whose_own_mask_leaks_packs_only_with_the_layout(name, dtype, start):
    warnings = record_notices()
    assert not start(automatic_model(name).to(dtype), varlen_attention=False)
    assert start(automatic_model(name).to(dtype))
    (warning,) = warnings
    assert "model.varlen_attention=false" in warning


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_probe_finds_what_no_mask_prevents(dtype, start):
    def mix_neighbors(module, inputs, output):
        return output + torch.nn.functional.pad(output, (0, 0, 1, -1))

    def ignore_positions(module, inputs):
        return torch.arange(inputs[0].shape[1])[None]

    models = [automatic_model("gpt2").to(dtype) for _ in range(2)]
    models[0].transformer.h[0].mlp.register_forward_hook(mix_neighbors)
    models[1].transformer.wpe.register_forward_pre_hook(ignore_positions)
    assert not any(map(start, models))


@pytest.mark.parametrize("name", NOT_PACKED)
def test_faults_that_begin_beyond_the_probe_are_rejected(name, start):
    with pytest.raises(ModelError, match=r"^data\.packing: "):
        start(automatic_model(name))


def test_remote_code_is_rejected(start):
    model = automatic_model("llama")
    model.model.norm = type("Norm", (torch.nn.Identity,), {"__module__": "transformers_modules.mine"})()
    with pytest.raises(ModelError, match=r"^data\.packing: .*remote code"):
        start(model)


@pytest.mark.distributed
@pytest.mark.parametrize("name", PACKED)
@pytest.mark.exhaustive
def test_two_zero3_ranks_match_transformers_and_peft(name, tmp_path, run_on_ranks):
    runs = FamilyRuns(name, tmp_path, run_on_ranks)
    words = ["data.packing=true", "data.max_length=128", "train.max_steps=1", *ZERO3]
    full = runs.run("full", "sft", *words, ranks=2)
    for metric, expected in runs.first_step.items():
        assert logged(full, metric)[0] == pytest.approx(expected, rel=2e-4)

    # So small a step saves the adapter that the gradient was computed for.
    words += ["lora=r16", "lora.dropout=0", "optim.lr=1e-12", "model.gradient_checkpointing=true"]
    adapted = runs.run("adapted", "sft", *words, ranks=2)
    model = PeftModel.from_pretrained(runs.load(), adapted / "model", is_trainable=True)
    loss = runs.loss(model)
    assert logged(adapted, "loss")[0] == pytest.approx(loss.item(), rel=2e-4)
    assert logged(adapted, "grad_norm")[0] == pytest.approx(gradient_norm(loss, model), rel=2e-4)


@pytest.mark.distributed
def test_two_zero3_ranks_train_a_leaking_model_on_unpacked_rows(tmp_path, run_on_ranks):
    def run(world_size, _, **arguments):
        return run_on_ranks(world_size, f"{__name__}:run_leaking", **arguments)

    runs = FamilyRuns("opt", tmp_path, run)
    words = ["data.packing=true", "data.max_length=128", "train.max_steps=1", "model.attn_implementation=eager"]
    run_dir = runs.run("sft", "sft", *words, *ZERO3, ranks=2)
    for metric, expected in runs.first_step.items():
        assert logged(run_dir, metric)[0] == pytest.approx(expected, rel=2e-4)


@leaking_masks()
def test_pretraining_rows_of_a_leaking_policy_are_not_packed(start):
    model = automatic_model("opt")
    ids = torch.randint(5, 50, (3, 7), generator=torch.Generator().manual_seed(0))
    expected = pytest.approx(model(ids, labels=ids).loss.item(), rel=1e-5)
    rows = TokenRows(ids.numpy().ravel(), np.arange(21) % 7 > 0, 7 * np.arange(4), np.arange(3), np.ones(3, np.int64))
    data = SimpleNamespace(packing=True, max_length=32)
    term = PtxTerm(rows, SimpleNamespace(data=data, batch_size=3, coef=1.0, reduction="token_mean"), seed=0)
    ranks = Ranks(0, 1, 0, torch.device("cpu"))
    engine = SimpleNamespace(module=model, forward=model, backward=torch.Tensor.backward, ranks=ranks)
    enable_loss(model)
    assert term.backward(engine, 0, 1, 0).item() != expected
    start(model, varlen_attention=False)
    assert term.backward(engine, 0, 1, 0).item() == expected


def test_a_dry_run_rejects_what_shows_without_weights(tmp_path: Path) -> None:
    small_config("bloom", architectures=["BloomForCausalLM"]).save_pretrained(tmp_path)
    tiny_tokenizer().save_pretrained(tmp_path)
    (tmp_path / "x.jsonl").write_text('{"text": "a floor"}\n' * 4)
    data = {"path": str(tmp_path / "x.jsonl"), "packing": True, "max_length": 16, "cache_dir": str(tmp_path / "cache")}
    config = build(SftConfig, {"model": {"path": str(tmp_path)}, "data": data})
    with pytest.raises(ModelError, match=r"^data\.packing: .*positions"):
        dry_run(config, 1)
    config.data.packing = False
    dry_run(config, 1)
