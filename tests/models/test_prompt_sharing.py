"""Rows that hold a prompt once for all its answers: the same scores and gradients as answers one by one."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from rlhf_cli.data.batches import collate_groups, split_groups
from rlhf_cli.models.heads.reward_head import enable_scores, new_reward_model
from rlhf_cli.models.layout.probes import why_not_shared
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.options.schema import LoraConfig
from tests.support.tiny_models import comparison_rows, noisy, small_config

PAD = 0
CPU = torch.device("cpu")
# a pair, a ranking of three of which one ends inside the others' start, a pair without a common start
ROWS = comparison_rows(
    [[[5, 6, 7, 8], [5, 6, 9]], [[4, 4, 4, 7], [4, 4, 4, 8, 9, 9, 3], [4, 4, 4]], [[3, 2], [7, 7, 7, 7, 7]]]
)


def test_the_row_by_hand() -> None:
    batch = collate_groups(ROWS, [0, 1], PAD, ROWS.common_starts)
    assert batch.input_ids.tolist() == [[5, 6, 7, 8, 9, 4, 4, 4, 7, 4, 8, 9, 9, 3, 4]]
    assert batch.position_ids.tolist() == [[0, 1, 2, 3, 2, 0, 1, 2, 3, 2, 3, 4, 5, 6, 2]]
    assert batch.shared == [(2, [2, 1]), (2, [2, 5, 1])]
    assert batch.last.tolist() == [3, 4, 8, 13, 14]
    # the common start counts once: 4 + 3 - 2, 4 + 7 + 3 - 2 x 3, 2 + 5
    lengths = ROWS.lengths_sharing(ROWS.common_starts)
    assert lengths.tolist() == [5, 8, 7]
    # 7 sequences at 2 x 2 a micro-batch are two; one row each, so [8, 7] and [5] cost 16 and 5, [8] and [7, 5] 8 and 14
    assert split_groups(np.arange(3), ROWS.counts, ROWS.longest, 1, 2, 2, lengths) == [[[1], [2, 0]]]


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("model_type", ["llama", "mistral", "qwen2", "qwen3", "gpt2", "gpt_neox", "opt", "phi3"])
def test_scores_and_gradients_are_those_of_answers_one_by_one(model_type: str, lora: bool) -> None:
    base = noisy(new_reward_model(small_config(model_type), None, torch.float32, 0))
    model = add_lora(base, LoraConfig(enabled=True, r=4), "SEQ_CLS") if lora else base
    enable_scores(model.eval())
    assert why_not_shared(model, model, CPU) is None
    found = []
    for starts, numbers in ((None, [2, 0, 1]), (ROWS.common_starts, [2, 0, 1]), (ROWS.common_starts, [])):
        batch = collate_groups(ROWS, numbers, PAD, starts)
        given = {name: getattr(batch, name) for name in ("input_ids", "position_ids", "last", "rows")}
        if batch.shared is not None:
            given |= PrefixLayout(batch.shared, CPU).model_inputs(CPU)
        scores = model(**given)[: len(batch.ranks), 0]
        model.zero_grad()
        (scores * torch.tensor([1.0, -2, 3, -4, 5, -6, 7])[: len(scores)]).sum().backward()
        others = [getattr(batch, name) for name in ("ranks", "prompt_ids", "margins", "labels")]
        found.append((scores.detach(), [p.grad.clone() for p in model.parameters() if p.grad is not None], others))
    apart, shared, empty = found
    assert apart[0].std() > 0.01, "scores must differ for this to mean anything"
    torch.testing.assert_close(shared[0], apart[0], atol=1e-5, rtol=1e-5)
    torch.testing.assert_close(shared[1], apart[1], atol=1e-4, rtol=1e-3)
    assert all(map(torch.equal, shared[2], apart[2], strict=True))
    assert (len(empty[0]), len(empty[1])) == (0, len(apart[1]))  # a rank without rows takes part in the backward
