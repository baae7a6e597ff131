"""Dry runs show an example as each model reads it. test_reward_model_ids.py covers the log."""

from importlib import import_module

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.shown_tokens import shown_tokens
from rlhf_cli.options.schema import STAGES
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like
from tests.support.handoff_models import Variant, write_model, write_reward_model
from tests.support.stage_cases import write_rows

PROMPT = r"‹<|turn|>›uwhy‹<eos>›\n‹<|turn|>›a"
SCORED = r"‹<eos>›⟦\n⟧"
JUDGE = "url: 'http://127.0.0.1:9/v1', model: m"  # a dry run sends no request
SOURCES = f"reward.sources=[{{path: rm}}, {{type: judge, {JUDGE}}}]"


def test_special_tokens_differ_from_text_that_imitates_them():
    tokenizer = byte_bpe()
    ids = [number for piece in (" a  b\n<", "|end|>", "<|pad|>" * 3, " <|end|>") for number in tokenizer.encode(piece)]
    assert shown_tokens(tokenizer, ids, is_scored=True) == r"␣a␣␣b\n<|end|>‹<|pad|>›×3␣⟦‹<|end|>›⟧"


def test_the_space_that_sentencepiece_adds_is_shown():
    tokenizer = sentencepiece_like()
    assert shown_tokens(tokenizer, tokenizer.encode("a floor")) == "‹<s>›␣a floor"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["rm", "model.path=rm", "data.validation_split_percentage=0"], [f"chosen{PROMPT}so{SCORED}"]),
        (["generate", "model.path=policy"], [f"policy{PROMPT}"]),
        (["score", SOURCES], [f"rewardmodel{PROMPT}so{SCORED}", r"<response>\nso\n</response>"]),
        (["grpo", "model.path=policy", SOURCES], [f"policy{PROMPT}", f"rewardmodel{PROMPT}", SCORED, r"\nwhy\n"]),
        (["distill", "model.path=policy", "distill.teacher=other"], [f"student{PROMPT}", f"teacher{PROMPT}"]),
        (
            ["evaluate", "evaluate.policies=[policy,other]", SOURCES, f"evaluate.judge={{{JUDGE}}}"],
            [f"policy{PROMPT}", f"other{PROMPT}", SCORED, "<answer_b>"],
        ),
    ],
    ids=lambda value: value[0].partition("‹")[0],
)
def test_a_dry_run_shows_each_models_input(words, expected, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    variant = Variant("transformers", "newline")
    write_model(tmp_path / "policy", variant)
    write_model(tmp_path / "other", variant)
    write_reward_model(tmp_path / "rm", variant)
    write_rows(tmp_path / "pairs.jsonl", [{"prompt": "why", "chosen": "so", "rejected": "no"}])
    stage, *options = words
    config = compose_stage(stage, [*options, "data.path=pairs.jsonl", "run_dir=run"]).config
    import_module(STAGES[stage].module).dry_run(config, 1)
    shown = "".join(capfd.readouterr().out.replace("│", "").split()).partition("readsit")[2]
    assert [part for part in expected if part not in shown] == []
