"""The tokens per pass and the recomputed blocks that a plan chooses, and that runs train alike with any choice."""

import re
from unittest import mock

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.stored import upgraded
from rlhf_cli.files import write_rows
from rlhf_cli.models.load import enable_gradient_checkpointing
from rlhf_cli.models.trainable import find_blocks
from rlhf_cli.plan import fit
from rlhf_cli.plan.budget import Choice, fastest_choice
from rlhf_cli.plan.supervised import dry_run
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import SftConfig, to_dict
from tests.support.dist_cases import rows, token_loss_sum
from tests.support.dry_run_inputs import write_model
from tests.support.families import family_model
from tests.support.family_runs import ZERO3, FamilyRuns, logged, run_words
from tests.support.gradient_cases import assert_same_gradients
from tests.support.simulated_runs import GIB, LLAMA3_1_8B


@pytest.mark.parametrize(
    ("fixed_tokens", "memory", "expected"),
    [
        (100, 1000, Choice(1000, 0.0)),  # 4000 + 4 x 100, against 5333 + 100
        (1000, 1000, Choice(4000, 1.0)),  # 4000 + 4 x 1000, against 5333 + 1000
        (10, 400, Choice(640, 0.5)),  # the longest row does not fit without recomputation
        (10, 1, Choice(500, 1.0)),  # nothing fits
    ],
)
def test_the_fastest_choice(fixed_tokens, memory, expected):
    def fits(choice):
        return choice.tokens * (1 - 0.75 * choice.recomputed_fraction) <= memory

    assert fastest_choice(fits, range(500, 4001, 10), [0.0, 0.5, 1.0], 4000, fixed_tokens) == expected


@pytest.fixture
def planned(tmp_path, monkeypatch, capsys):
    """The dry run of the packed 8B recipe on GPUs of a size in GiB."""
    write_rows(tmp_path / "rows.jsonl", [{"text": "a" * 1000}] * 4 + [{"text": "a" * 4000}])
    words = ["conf=llama3_8b", f"model.path={write_model(tmp_path / 'model', LLAMA3_1_8B)}", "data.template=none"]
    words += [f"data.path={tmp_path / 'rows.jsonl'}", f"data.cache_dir={tmp_path / 'cache'}"]

    def run(gib, *more):
        monkeypatch.setattr(fit, "gpu_bytes", lambda: gib * GIB)
        dry_run(compose_stage("sft", [*words, "data.validation_split_percentage=0", *more]).config, 8)
        return capsys.readouterr().out

    return run


def number(pattern, shown):
    return float(re.search(pattern, shown)[1])


def test_the_choice_fills_the_gpu(planned):
    large = planned(80)
    assert "on 0 of 32 blocks" in large
    assert number(r"micro_batch_tokens=(\d+)", large) > 4096
    assert 60 < number(r"memory per rank\D*([\d.]+)", large) < 70
    small = planned(40)
    assert number(r"on (\d+) of 32 blocks", small) > 16
    assert 30 < number(r"memory per rank\D*([\d.]+)", small) < 35


def test_explicit_values_are_kept(planned):
    shown = planned(80, "train.micro_batch_size=2")
    assert "128 rows per step = 2 sequences x 8 ranks" in shown
    assert 0 < number(r"on (\d+) of 32 blocks", shown) < 16
    shown = planned(80, "train.micro_batch_tokens=9000", "model.gradient_checkpointing=true")
    assert re.search(r"at most\W+9,000\W+tokens", shown)
    assert "chosen for GPUs" not in shown


def test_older_runs_keep_their_micro_batches():
    stored = to_dict(SftConfig())
    del stored["train"]["micro_batch_tokens"]
    assert upgraded(SftConfig, stored)["train"]["micro_batch_tokens"] is None


@pytest.mark.parametrize("name", ["llama", "gemma4", "qwen3_moe", "lfm2"])
def test_only_the_first_blocks_are_recomputed(name):
    model = family_model(name, use_cache=False).train()
    enable_gradient_checkpointing(model, 0.5)
    blocks = find_blocks(model)
    calls = []
    for index, block in enumerate(blocks):
        norm = next(child for child in block.children() if "Norm" in type(child).__name__)
        norm.register_forward_pre_hook(lambda *_, index=index: calls.append(index))
    loss = token_loss_sum(model, rows(0)[:2])
    calls.clear()
    loss.backward()
    assert sorted(calls) == list(range((len(blocks) + 1) // 2))
    reference = family_model(name, use_cache=False).train()
    token_loss_sum(reference, rows(0)[:2]).backward()
    found, expected = ({n: p.grad for n, p in m.named_parameters() if p.grad is not None} for m in (model, reference))
    assert_same_gradients(found, expected)


def count_passes(ranks, **arguments):
    with mock.patch.object(Engine, "backward", autospec=True, side_effect=Engine.backward) as backward:
        run_words(ranks, **arguments)
    return backward.call_count


@pytest.mark.distributed
@pytest.mark.parametrize(("stage", "words"), [("sft", ["data.packing=true"]), ("dpo", [])])
def test_runs_train_alike_with_any_budget(tmp_path, run_on_ranks, stage, words):
    runs = FamilyRuns("llama", tmp_path, run_on_ranks)
    budget = runs.words(stage, *words, *ZERO3, "train.micro_batch_tokens=1", "model.gradient_checkpointing=0.5")
    counts = run_on_ranks(2, f"{__name__}:count_passes", stage=stage, run_dir=str(tmp_path / "budget"), words=budget)
    assert counts == [4, 4], "two steps of two passes, where train.micro_batch_size=2 makes one"
    usual = runs.run("usual", stage, *words)
    for name in ("loss", "grad_norm", "eval_loss"):
        assert logged(tmp_path / "budget", name) == pytest.approx(logged(usual, name), rel=1e-4, abs=1e-6)
