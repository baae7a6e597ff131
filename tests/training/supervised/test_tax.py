"""The alignment tax, against transformers on the saved weights."""

import io
import math
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.commands.report.results import results
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.common import notices
from rlhf_cli.common.files import whole_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.launch.job import checked
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.raft.state import RaftState
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.supervised import dry_run
from rlhf_cli.training.rl.evaluation.outcome import Outcome, final_metrics
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.supervised.loop import Loop
from rlhf_cli.training.supervised.tax import TaxMeter, paired_tax, within_training_memory
from rlhf_cli.training.supervised.text import TextReader
from tests.support.family_runs import ZERO3
from tests.support.rl_cases import equal, weights
from tests.support.stage_cases import compose, run_stage, words, words_from, write_rows

RUN = "tests.training.supervised.test_tax:run_and_read"
TEXTS = ["the king sees the rose " * count + "again" for count in (1, 4, 2, 7, 3)]


def run_and_read(ranks, run_dir, overrides, stage, best_step=None):
    """Store the terminal's text in the run directory. `best_step` gets the lowest held-out loss."""
    terminal = io.StringIO()
    compare = Loop._compare_with_best

    def compare_given(loop, metrics):
        compare(loop, metrics | {"eval_loss": abs(loop.state.step - best_step)} if best_step else metrics)

    with mock.patch.object(Loop, "_compare_with_best", compare_given):
        run_stage(stage, ranks, run_dir, overrides, terminal=terminal)
    if ranks.is_main:
        with open(f"{run_dir}/terminal.txt", "w") as file:
            file.write(terminal.getvalue())


@pytest.fixture
def text(tmp_path):
    return write_rows(tmp_path / "tax.jsonl", [{"text": text} for text in TEXTS])


def loss_sums_by_transformers(run_dir):
    """Return the summed loss and the number of predicted tokens of each text."""
    tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")
    model = AutoModelForCausalLM.from_pretrained(run_dir / "model").eval()
    sums = []
    counts = []
    for text in TEXTS:
        ids = torch.tensor([[*tokenizer(text).input_ids, tokenizer.eos_token_id]])
        counts.append(ids.shape[1] - 1)
        with torch.no_grad():
            sums.append(model(input_ids=ids, labels=ids).loss.item() * counts[-1])
    return np.array(sums), np.array(counts)


def stored_rows(run_dir, step):
    return whole_rows(run_dir / f"evaluation/tax_{step:08d}.jsonl", "")


def test_the_standard_error_is_that_of_a_ratio_of_sums():
    # The differences are 1, 2 and 9 on 1, 2 and 3 tokens. The tax is 12 / 6, and the residuals are -1, -2 and 3.
    found = paired_tax(np.array([5.0, 50.0, 20.0]), np.array([6.0, 52.0, 29.0]), np.array([1, 2, 3]))
    assert found == pytest.approx({"alignment_tax": 2, "alignment_tax_stderr": math.sqrt(3 / 2 * 14) / 6})
    assert paired_tax(np.array([5.0]), np.array([6.0]), np.array([4])) == {"alignment_tax": 0.25}


@pytest.mark.parametrize(
    ("stage", "more", "world_size", "best_step"),
    [
        ("sft", ["data.packing=true", "train.early_stopping.patience=1", "data.validation_split_percentage=5"], 1, 2),
        ("dpo", ["lora=r16"], 1, None),
        pytest.param("dpo", ["dpo.loss=simpo", "train.sequence_parallel=2"], 2, None, marks=pytest.mark.distributed),
        pytest.param("kto", ZERO3, 2, None, marks=pytest.mark.distributed),
    ],
    ids=["sft-best", "dpo-lora", "simpo-split", "kto-zero3"],
)
@pytest.mark.exhaustive_cases("simpo-split")
def test_the_tax_is_that_of_the_saved_weights(stage, more, world_size, best_step, train, policy, pairs, text):
    usual = words_from(policy, words(pairs, train__max_steps=3, train__eval_every=1, data__limit=40))
    run_dir = train("run", [*usual, *more, f"eval.tax_path={text}"], world_size, stage=stage, best_step=best_step)
    before, counts = loss_sums_by_transformers(policy)
    after, _ = loss_sums_by_transformers(run_dir)

    metrics = read_manifest(run_dir)["metrics"]
    expected = {
        "eval_tax_loss_before": before.sum() / counts.sum(),
        "eval_tax_loss": after.sum() / counts.sum(),
        "alignment_tax": (after - before).sum() / counts.sum(),
        "alignment_tax_stderr": paired_tax(before, after, counts)["alignment_tax_stderr"],
    }
    assert {name: metrics[name] for name in expected} == pytest.approx(expected, abs=1e-5)
    assert abs(metrics["alignment_tax"]) > 1e-3
    assert [line["step"] for line in read_metrics(run_dir) if "alignment_tax" in line] == [0, 1, 2, 3]
    rows = stored_rows(run_dir, best_step or 3)
    assert [row["loss_sum"] for row in rows] == pytest.approx(after, rel=1e-5)
    assert [row["num_tokens"] for row in rows] == counts.tolist()
    assert "alignment_tax_stderr" in (run_dir / "terminal.txt").read_text()
    assert "`alignment_tax` is" in (run_dir / "model/README.md").read_text()
    assert "eval.tax_path" in [entry["option"] for entry in read_manifest(run_dir)["made_from"]["inputs"]]
    (table,) = results([read_run(run_dir, "run")])
    assert table.rows[0][table.head.index("alignment tax")].startswith(f"{metrics['alignment_tax']:.3f}\u00a0±")


def test_training_from_scratch_with_dropout_is_unchanged(train, pairs, text):
    usual = words(pairs, train__max_steps=3, train__eval_every=1, model__arch__type="gpt2", model__arch__dropout=0.2)
    without = train("without", usual, stage="sft")
    measured = train("measured", [*usual, f"eval.tax_path={text}"], stage="sft")
    assert equal(weights(without), weights(measured))
    after, _ = loss_sums_by_transformers(measured)
    assert [row["loss_sum"] for row in stored_rows(measured, 3)] == pytest.approx(after, rel=1e-5)


def token_rows(*sequences, digests):
    ids = np.concatenate(sequences).astype(np.int32)
    trained = np.concatenate([np.arange(len(sequence)) > 0 for sequence in sequences])
    offsets = np.cumsum([0, *map(len, sequences)])
    return TokenRows(ids, trained, offsets, np.array(digests, np.uint64), np.ones(len(sequences), np.int64))


def measure(rows, state, run_dir):
    """Measure a model whose loss on a token is the token's id. Return the metrics and the lines for the user."""
    run = mock.Mock(run_dir=run_dir, ranks=mock.Mock(device=torch.device("cpu"), data_size=1))
    text = mock.Mock(rows=rows, micro_batch_size=2)
    text.logprobs = lambda engine, window: [(-1.0 * rows.row(index).input_ids[1:]).tolist() for index in window]
    return TaxMeter(text, state.history, run).evaluate(None, state.iteration), [
        notice.message for notice in notices.handler.notices
    ]


def test_the_sequences_of_one_row_are_summed(tmp_path):
    measure(token_rows([0, 1, 2], [0, 4], [0, 5], digests=[9, 9, 3]), RlState(""), tmp_path)
    assert stored_rows(tmp_path, 0) == [
        {"row": 0, "digest": "0000000000000009", "loss_sum": 7.0, "num_tokens": 3},
        {"row": 1, "digest": "0000000000000003", "loss_sum": 5.0, "num_tokens": 1},
    ]


def test_raft_numbers_its_files_by_iteration(tmp_path):
    measure(token_rows([0, 1], digests=[1]), RaftState("", iteration=2, steps=4), tmp_path)
    assert [path.name for path in (tmp_path / "evaluation").iterdir()] == ["tax_00000002.jsonl"]


def test_other_text_is_not_compared_with_the_baseline(tmp_path):
    state = RlState("")
    first, _ = measure(token_rows([0, 1], [0, 2], digests=[1, 2]), state, tmp_path)
    state.iteration = 1
    state.history.first_eval = first | {"eval_loss": 1.5}
    state.history.last_eval, (warning,) = measure(token_rows([0, 1], [0, 3], digests=[1, 3]), state, tmp_path)
    assert "eval.tax_path" in warning
    assert "alignment_tax" not in final_metrics(None, state, Outcome(1))


@pytest.mark.parametrize(("longest_trained", "size"), [(500, 8), (25, 2), (5, 1)])
def test_a_micro_batch_has_no_more_tokens_than_in_training(longest_trained, size):
    text = TextReader(token_rows([0] * 100, [0] * 10, digests=[1, 2]), pad_id=0, micro_batch_size=8)
    assert within_training_memory(text, longest_trained).micro_batch_size == size


def test_the_dry_run_reads_the_text_and_finds_training_rows(policy, text, tmp_path, capsys):
    data = write_rows(tmp_path / "data.jsonl", [{"text": text} for text in (*TEXTS[:2], "the king")])
    overrides = [*words_from(policy, words(data)), f"eval.tax_path={text}", "eval.tax_rows=4"]
    dry_run(compose("sft", tuple(overrides)).config, 1)
    printed = "".join(capsys.readouterr())
    assert "2 of 4 rows of eval.tax_path are also trained on" in printed
    assert "on 2 rows" in printed

    write_rows(text, [{"text": ""}])
    with pytest.raises(DataError, match=r"^eval\.tax_path"):
        dry_run(compose("sft", tuple(overrides)).config, 1)


@pytest.mark.parametrize(("stage", "option"), [("rm", "eval.tax_path=t.jsonl"), ("dpo", "eval.tax_rows=3")])
def test_an_option_that_nothing_would_read_is_rejected(stage, option):
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage(stage, ["model.path=m", "data.path=d.jsonl", option]))
    assert option.partition("=")[0] in [problem.key for problem in caught.value.problems]
