"""model/README.md: valid metadata for the Hub, the model's history, and nothing private."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from huggingface_hub import ModelCard
from tokenizers import Tokenizer, processors

from rlhf_cli.common.files import digest_tree, write_json
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.store.manifest import read_manifest
from tests.support.published import BOS, START, edit, write_published
from tests.support.run_files import write_manifest

POLICY = {"kind": "policy", "task": "causal_lm", "path": "model", "format": "hf"}


def finished(run_dir: Path, config: dict, **manifest) -> Path:
    (run_dir / "model").mkdir(parents=True)
    (run_dir / "config.yaml").write_text(yaml.safe_dump({"stage": manifest.get("stage", "sft")} | config))
    write_manifest(run_dir, {"status": "complete", "output": POLICY, **manifest})
    return run_dir


def card_of(run_dir: Path) -> ModelCard:
    write_model_card(run_dir, read_manifest(run_dir))
    return ModelCard.load(run_dir / "model" / "README.md")


def test_the_card_has_the_history_and_nothing_private(tmp_path):
    home = tmp_path / "private-home"
    data = [{"path": "org/chats:en", "commit": "1" * 40, "kept": 1200}, {"path": f"{home}/a|b.jsonl", "kept": 7}]
    sft = finished(
        home / "sft",
        {"optim": {"lr": 0.25}},
        stage="sft",
        base_model="org/base",
        commits={"org/base@main": "2" * 40},
        data=data,
    )
    sources = [
        {"type": "http", "url": "https://private-host/score?key=private-key"},
        {"type": "function", "path": f"{home}/reward.py"},
        {"type": "model", "path": f"{home}/helpful/model"},
    ]
    grpo = finished(
        home / "grpo",
        {"ppo": {"advantage": "grpo"}, "reward": {"sources": sources}},
        stage="ppo",
        base_model=str(sft),
        parents=[{"role": "policy", "run_dir": str(sft)}],
        data=[{"path": "https://private-host/rows.jsonl?key=private-key", "kept": 3}],
        metrics={"eval_reward": 0.123456, "perf/mfu": 0.5},
    )

    card = card_of(grpo)

    assert card.data.to_dict() == {
        "base_model": "org/base",
        "datasets": ["org/chats"],
        "library_name": "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["rlhf", "sft", "grpo"],
    }
    assert "| 1 | supervised fine-tuning | `org/chats:en` (1,200 rows), `a b.jsonl` (7 rows) |  | `" in card.text
    assert "`optim.lr=0.25`" in card.text
    assert "| 2 | GRPO | (private) (3 rows) | http, function, model `helpful` |" in card.text
    assert "| `eval_reward` | 0.1235 |" in card.text
    assert "private-" not in card.content
    assert str(tmp_path) not in card.content


def test_a_local_base_and_a_reward_model_are_not_taken_for_others(tmp_path):
    """models/base looks like a Hub id, and the only parent is the reward model."""
    reward = finished(tmp_path / "rm", {}, stage="rm")
    parents = [{"role": "reward", "run_dir": str(reward)}]
    card = card_of(finished(tmp_path / "ppo", {}, stage="ppo", base_model="models/base", parents=parents))
    assert card.data.base_model is None
    assert card.data.tags == ["rlhf", "ppo"]


def test_an_adapter_names_only_the_base_that_it_applies_to(tmp_path):
    sft = finished(tmp_path / "sft", {}, stage="sft", base_model="org/base", commits={"org/base@main": "2" * 40})
    parents = [{"role": "policy", "run_dir": str(sft)}]
    adapter = POLICY | {"kind": "adapter", "format": "peft"}
    card = card_of(finished(tmp_path / "dpo", {}, stage="dpo", base_model=str(sft), parents=parents, output=adapter))
    assert (card.data.library_name, card.data.base_model) == ("peft", None)
    assert "org/base" in card.text


def adapter_run(run_dir: Path, stage: str, start: str | Path, **manifest) -> Path:
    config = {"model": {"path": str(start)}, "lora": {"enabled": True, "r": 4 if stage == "sft" else 16}}
    output = POLICY | {"kind": "adapter", "format": "peft"}
    return finished(run_dir, config, stage=stage, base_model="org/base", output=output, **manifest)


def test_a_continued_adapter_keeps_its_base_and_its_rank(tmp_path):
    sft = adapter_run(tmp_path / "sft", "sft", "org/base", commits={"org/base@main": "2" * 40})
    card = card_of(adapter_run(tmp_path / "dpo", "dpo", sft, parents=[{"role": "adapter", "run_dir": str(sft)}]))
    assert card.data.base_model == "org/base"
    assert "lora.r=4" in card.text
    for wrong in ("lora.r=16", "local", "merge.base"):
        assert wrong not in card.text


def test_an_adapter_of_unknown_history_is_named(tmp_path):
    card = card_of(adapter_run(tmp_path / "dpo", "dpo", tmp_path / "theirs"))
    assert "org/base) and the adapter `theirs` with DPO" in card.text
    parents = [{"role": "adapter", "path": str(tmp_path / "theirs")}]
    card = card_of(finished(tmp_path / "merged", {}, stage="merge-lora", base_model="org/base", parents=parents))
    assert "trained from" not in card.text
    assert "`theirs`" in card.text


def test_a_merge_names_its_own_base_and_the_metrics_of_training(tmp_path):
    sft = adapter_run(tmp_path / "sft", "sft", "org/base", commits={"org/base@main": "2"}, metrics={"eval_loss": 0.5})
    merge = {"base_model": "org/other", "parents": [{"role": "adapter", "run_dir": str(sft)}], "metrics": {"shards": 1}}
    card = card_of(finished(tmp_path / "merged", {"merge": {"base": "org/other"}}, stage="merge-lora", **merge))
    assert card.data.base_model == "org/other"
    assert "stage 1, before the merge" in card.text
    assert "| `eval_loss` | 0.5 |" in card.text


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_run_that_has_replaced_the_parent_is_not_part_of_the_history(is_replaced, tmp_path):
    sft = finished(tmp_path / "sft", {}, stage="sft", finished="2026-01-02")
    parents = [{"role": "policy", "run_dir": str(sft), "digest": digest_tree(sft / "model")}]
    dpo = finished(tmp_path / "dpo", {}, stage="dpo", base_model=str(sft), parents=parents, started="2026-01-01")
    if is_replaced:
        (sft / "model" / "model.safetensors").write_text("other weights")
    assert ("sft" in card_of(dpo).data.tags) != is_replaced


@pytest.mark.parametrize("has_record", [False, True])
def test_pretraining_data_is_listed_as_training_data(has_record, tmp_path):
    config = {"ppo": {"ptx": {"coef": 1.0, "data": {"path": ["org/web", "/private/books.txt"]}}}}
    sources = [{"path": "org/web", "commit": "1" * 40, "kept": 5}, {"path": "/private/books.txt", "kept": 2}]
    if has_record:
        write_json(tmp_path / "data.json", {"datasets": {"ptx": {"sources": sources}}})
    card = card_of(finished(tmp_path, config, stage="ppo"))
    assert card.data.datasets == (["org/web"] if has_record else None)
    assert f"pretraining loss: {'`org/web` (5 rows)' if has_record else '`web`'}" in card.text
    assert "pretraining loss: `books.txt`" in card.text
    assert "private" not in card.content


@pytest.mark.parametrize(
    ("stage", "sources", "cell"),
    [
        ("ppo", [], "teacher `big`"),
        ("ppo", [{"type": "math"}], "math, KL reference `big`"),
        ("raft", [{"type": "math"}], "math, KL reference `big`"),
        ("ppo", [{"type": "math", "where": {"level": [1, 2]}}], "math where `level is 1 or 2`, KL reference `big`"),
    ],
)
def test_a_teacher_or_another_reference_is_named(stage, sources, cell, tmp_path):
    config = {stage: {"ref": "/private/big/model"}, "reward": {"sources": sources}}
    assert f"| {cell} |" in card_of(finished(tmp_path, config, stage=stage)).text


def test_validation_data_is_not_listed_as_training_data(tmp_path):
    data = [{"path": name, "commit": "1" * 40, "kept": 5} for name in ("org/train", "org/test")]
    card = card_of(finished(tmp_path, {"data": {"path": "org/train"}}, stage="sft", data=data))
    assert card.data.datasets == ["org/train"]
    assert "validation only: `org/test`" in card.text


@pytest.mark.parametrize(
    ("stage", "config", "method"),
    [
        ("dpo", {"dpo": {"loss": "ipo"}}, "IPO"),
        ("ppo", {"ppo": {"advantage": "reinforce++"}, "reward": {"sources": [{"type": "math"}]}}, "REINFORCE++"),
        ("ppo", {"ppo": {"advantage": "reinforce++", "ref": "teacher"}}, "on-policy distillation"),
    ],
)
def test_the_method_is_the_one_that_ran(stage, config, method, tmp_path):
    assert f"| 1 | {method} |" in card_of(finished(tmp_path, config, stage=stage)).text


@pytest.mark.parametrize(("family", "adds_bos"), [("llama", True), ("mistral3", False)])
def test_the_example_runs_and_gives_the_tokens_of_training(family, adds_bos, tmp_path):
    options = {
        "chat_template_kwargs": {"persona": "private-text"},
        "system_prompt": "private-text",
        "add_special_tokens": adds_bos,
    }
    folder = write_published(finished(tmp_path, {}, stage="sft", template_options=options) / "model", family)
    edit(folder / "tokenizer_config.json", chat_template="<s>" * adds_bos + "<|im_start|>")
    backend = Tokenizer.from_file(str(folder / "tokenizer.json"))
    backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", BOS)])
    backend.save(str(folder / "tokenizer.json"))
    text = card_of(tmp_path).text
    example = text.partition("```python")[2].partition("```")[0]
    variables = {}
    exec(example.replace("MODEL", str(folder)).replace("tokens=64", "tokens=1"), variables)
    assert variables["inputs"]["input_ids"].tolist() == [[BOS, START] if adds_bos else [START]]
    assert "private-" not in text


def test_no_auto_class_is_promised_where_transformers_has_none(tmp_path):
    finished(tmp_path, {}, stage="rm", output=POLICY | {"kind": "reward", "task": "sequence_classification"})
    write_json(tmp_path / "model" / "config.json", {"model_type": "lfm2"})
    assert "AutoModel" not in card_of(tmp_path).text


def test_a_corrupt_earlier_stage_does_not_fail_the_run(tmp_path, notice_handler):
    sft = finished(tmp_path / "sft", {}, stage="sft", data=[3])
    dpo = finished(tmp_path / "dpo", {}, stage="dpo", parents=[{"role": "policy", "run_dir": str(sft)}])
    write_model_card(dpo, read_manifest(dpo))
    assert [notice.name for notice in notice_handler.notices] == ["write_failed"]


def test_a_trained_model_has_a_card_that_can_be_edited(policy, tmp_path):
    card = ModelCard.load(policy / "model" / "README.md")
    assert "from scratch" in card.text
    assert f"| `eval_loss` | {read_manifest(policy)['metrics']['eval_loss']:.4g} |" in card.text
    assert str(policy.parent.parent) not in card.content

    (tmp_path / "model.safetensors").write_text("weights")
    without_card = digest_tree(tmp_path)
    card.text += "\nMy own notes."
    card.save(tmp_path / "README.md")
    assert digest_tree(tmp_path) == without_card
