"""Packed documents do not see each other, in every model that packing is allowed for; the others are refused."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from rlhf_cli.data.batches import collate
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.lm_head import PACKING_MODELS, check_packing, enable_loss
from rlhf_cli.models.load import new_model
from rlhf_cli.schema import SftConfig, build
from rlhf_cli.stages.sft import dry_run
from tests.support.tiny_models import noisy, small_config, tiny_tokenizer


@pytest.mark.parametrize("kind", PACKING_MODELS)
def test_documents_of_known_models_do_not_see_each_other(kind: str) -> None:
    """The loss of document 2 is that of its logits, also when documents 0 and 1, or 3 and 1, stand before it."""
    config, draw = small_config(kind), np.random.default_rng(0)
    check_packing(config, "data.packing", "sdpa")
    documents = [draw.integers(5, 60, n).astype(np.int32) for n in (9, 12, 7, 9)]
    trained = [np.arange(len(ids)) * (number == 2) > 0 for number, ids in enumerate(documents)]
    rows = SimpleNamespace(row=lambda number: (documents[number], trained[number]), images_of=lambda number: ())
    model = noisy(new_model(config, torch.float32, 0), scale=0.3)
    alone, losses = collate(rows, [[2]], 0), []
    expected = cross_entropy(model(alone.input_ids).logits[0], alone.targets[0], reduction="sum").item()
    enable_loss(model)
    for numbers in ([2], [0, 1, 2], [3, 1, 2]):
        batch = collate(rows, [numbers], 0, packed=len(numbers) > 1)
        with torch.no_grad():
            out = model(input_ids=batch.input_ids, position_ids=batch.position_ids, targets=batch.targets)
        losses.append(out.item())
    assert losses == pytest.approx([expected] * 3, rel=1e-4)


def test_other_models_are_refused() -> None:
    own_code = small_config("llama", auto_map={"AutoModelForCausalLM": "modeling.Mine"})
    for config, kernel, message in (
        (small_config("bloom"), "auto", r"bloom models .*set data\.packing=false$"),
        (own_code, "auto", "models with remote code"),
        (
            small_config("gpt_neo"),
            "flash_attention_2",
            r"gpt_neo models with model\.attn_implementation=flash_attention_2",
        ),
    ):
        with pytest.raises(ModelError, match=rf"^data\.packing: {message}"):
            check_packing(config, "data.packing", kernel)


def test_a_dry_run_with_packing_is_refused_for_such_a_model(tmp_path: Path) -> None:
    small_config("opt", architectures=["OPTForCausalLM"]).save_pretrained(tmp_path)
    tiny_tokenizer().save_pretrained(tmp_path)
    (tmp_path / "x.jsonl").write_text('{"text": "a floor"}\n' * 4)
    data = {"path": str(tmp_path / "x.jsonl"), "packing": True, "max_length": 16, "cache_dir": str(tmp_path / "cache")}
    config = build(SftConfig, {"model": {"path": str(tmp_path)}, "data": data})
    with pytest.raises(ModelError, match=r"^data\.packing: opt"):
        dry_run(config, 1)
    config.data.packing = False
    dry_run(config, 1)
