"""`rm.augment`: the pairs of degraded responses, and what they teach."""

import random
from dataclasses import replace

import numpy as np
import pytest
import torch

from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import RmConfig
from rlhf_cli.stages import rm
from rlhf_cli.stages.rm.augment import with_degraded_pairs
from rlhf_cli.stages.rm.linear import RowLosses, fit_head
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from tests.support.data_tokenizers import byte_bpe
from tests.support.stage_cases import compose, rm_words, sentence, words_from, write_rows
from tests.support.tiny_models import comparison_rows

RUN = "tests.support.stage_cases:run_rm"
NUM_ROWS = 60


def augmented(prompt_of, max_length=256, labels=(), **columns):
    """Rankings whose second response is the best. Returns the data with pairs for all rows, and a decoder."""
    tokenizer = byte_bpe()
    groups = []
    trained = []
    for row in range(NUM_ROWS):
        prompt = tokenizer.encode(prompt_of(row), add_special_tokens=False)
        responses = ["No", f"<think>hm</think>Yes it is number {row}", "Maybe"]
        group = [[*prompt, *tokenizer.encode(x, add_special_tokens=False), tokenizer.eos_token_id] for x in responses]
        groups.append(group)
        trained += [np.arange(len(ids)) >= len(prompt) for ids in group]
    ranks = np.tile([1.0, 0.0, 2.0], NUM_ROWS)
    rows = comparison_rows(groups, trained=np.concatenate(trained), ranks=ranks, **columns)
    config = RmConfig()
    config = replace(config, rm=replace(config.rm, augment=1.0), data=replace(config.data, max_length=max_length))
    data = PreparedComparisons(rows, None, [], "", "rankings", labels, True)
    return with_degraded_pairs(config, print, data, TokenizerBundle(tokenizer, TEMPLATES["none"], 0)), tokenizer


def kinds_of(data, tokenizer):
    kinds = set()
    for row in range(NUM_ROWS, len(data.train)):
        origin = data.train.lines[row] - 1
        better, worse = data.train.sequences(row)
        assert data.train.ranks[better] < data.train.ranks[worse]
        assert np.array_equal(data.train.ids(better), data.labelled.ids(3 * origin + 1))
        (start, good), (same, bad) = (
            tokenizer.decode(data.train.ids(i)[:-1]).split("</think>") for i in (better, worse)
        )
        assert (same, data.train.ids(worse)[-1]) == (start, tokenizer.eos_token_id)
        assert bad != good
        if good in bad:
            kinds.add("repeated" if bad.count(str(origin)) > 1 else "padded")
        else:
            kinds.add("empty" if not bad else "cut" if good.startswith(bad) else "misplaced")
    return kinds


def test_the_best_final_answer_beats_each_kind_of_degraded_one():
    weights = np.arange(NUM_ROWS) + 1.0
    data, tokenizer = augmented(lambda row: f"Q{row}?", weights=weights, repeats=np.minimum(np.arange(NUM_ROWS), 2))
    assert kinds_of(data, tokenizer) == {"repeated", "padded", "empty", "cut", "misplaced"}
    assert data.train.lines[NUM_ROWS:].tolist() == list(range(2, NUM_ROWS + 1))  # the first row is not trained on
    assert np.array_equal(data.train.weights, data.train.lines)


def test_a_response_to_the_same_prompt_is_not_misplaced():
    assert kinds_of(*augmented(lambda row: "Q?")) == {"repeated", "padded", "empty", "cut"}


def test_a_response_without_room_for_a_longer_copy_gets_no_shorter_one_either(capsys):
    longest = augmented(lambda row: "Q?")[0].labelled.lengths.max()
    assert augmented(lambda row: "Q?", max_length=int(longest))[0].num_added == 0
    assert f"skips {NUM_ROWS} of {NUM_ROWS} rows" in capsys.readouterr().err


def test_a_text_in_which_the_prompt_is_not_marked_is_not_degraded():
    assert augmented(lambda row: "")[0].num_added == 0


def test_class_labels_are_rejected():
    with pytest.raises(ConfigError, match="needs pairs or rankings"):
        augmented(lambda row: "Q?", labels=("a", "b"))


def test_easy_added_pairs_do_not_flatter_the_cross_validation():
    states = torch.randn(400, 2, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    states[200:, 0, 0] += 10
    losses = RowLosses(comparison_rows([[[1], [2]]] * 400), np.arange(400), 0)
    accuracies = [fit_head(states.flatten(0, 1).clone(), losses, np.arange(400), n).accuracy.mean for n in (None, 200)]
    assert accuracies == pytest.approx([0.75, 0.5], abs=0.07)


@pytest.mark.exhaustive
def test_the_verdict_advises_it_and_the_probes_then_pass(train, policy, tmp_path):
    draw = random.Random(0)
    rows = [[" ".join(sentence(draw) for _ in range(count)) for count in (1, 2, 1)] for _ in range(160)]
    longer_wins = [dict(zip(("prompt", "chosen", "rejected"), row, strict=True)) for row in rows]
    pairs = write_rows(tmp_path / "pairs.jsonl", longer_wins)

    def verdict(name, **options):
        words = words_from(policy, rm_words(pairs, train__max_steps=30, rm__result="last", **options))
        return read_manifest(train(name, words))["reward"]["verdict"]

    plain = verdict("plain")
    trained = verdict("trained", rm__augment=1)
    assert "with rm.augment=" in plain["text"]
    assert "trained on changes" in trained["text"]
    rises = [np.mean([probe["rises"] for probe in found["probes"].values()]) for found in (plain, trained)]
    assert rises[1] < rises[0] - 0.15
    assert trained["num_rows"] == plain["num_rows"]
    assert trained["baselines"]["bag_of_words"]["accuracy"] == plain["baselines"]["bag_of_words"]["accuracy"]


def test_the_dry_run_counts_the_added_pairs(policy, pairs, capsys):
    rm.dry_run(compose("rm", tuple(words_from(policy, rm_words(pairs, rm__augment=0.5)))).config, 1)
    assert "rm.augment: 60 more pairs" in capsys.readouterr().out
