"""Lengths set to auto follow the model and the data, and losing many rows to a limit is a warning."""

from __future__ import annotations

import io

import numpy as np
import pytest
from transformers import LlamaConfig

from rlhf_cli.common import notices
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.batches import pack_length
from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.errors import ConfigError, DataError, ModelError
from rlhf_cli.options.schema import DataConfig, PreferenceDataConfig, PromptDataConfig
from rlhf_cli.options.schema.options import AutoLength
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.run.automatic import start_dry_run
from rlhf_cli.training.run.session import open_run
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.notices import record_notices

TOKENIZER = byte_bpe()


def model(folder, context):
    LlamaConfig(max_position_embeddings=context).save_pretrained(folder / str(context))
    return folder / str(context)


def resolved(stage, *overrides):
    return start_dry_run(compose_stage(stage, ["data.path=a.jsonl", *overrides]).config)[0]


@pytest.mark.parametrize("stage", ["sft", "rm", "dpo"])
def test_sequences_may_fill_the_context(tmp_path, stage):
    assert resolved(stage, f"model.path={model(tmp_path, 128)}").data.max_length == 128
    assert resolved(stage, f"model.path={model(tmp_path, 131072)}").data.max_length == 131072
    assert resolved(stage, f"model.path={model(tmp_path, 128)}", "data.max_length=64").data.max_length == 64


@pytest.mark.parametrize(
    ("stage", "context", "overrides", "prompt", "response"),
    [
        ("grpo", 32768, [], 30720, 2048),
        ("grpo", 1024, [], 512, 512),
        ("grpo", 1024, ["data.max_prompt_length=100"], 100, 924),
        ("grpo", 1024, ["generation.max_new_tokens=24"], 1000, 24),
        ("grpo", 1024, ["generation.length_sampler=[8,24]"], 1000, 24),
        ("grpo", 1024, ["method=dapo"], 512, 512),
        ("ppo", 256, [], 128, 128),
        ("ppo", 1024, [], 768, 256),
        ("ppo", 1024, ["generation.max_new_tokens=auto"], 512, 512),
        ("ppo", 1024, ["generation.length_sampler=[8,24]"], 1000, 24),
        ("raft", 32768, [], 30720, 2048),
    ],
)
def test_prompt_and_response_share_the_context(tmp_path, stage, context, overrides, prompt, response):
    config = resolved(stage, f"model.path={model(tmp_path, context)}", "reward.sources=[{type: math}]", *overrides)
    assert (config.data.max_prompt_length, config.generation.max_new_tokens) == (prompt, response)


def test_the_shortest_context_of_all_models_counts(tmp_path):
    long, short = model(tmp_path, 4096), model(tmp_path, 512)
    ppo = ["ppo", f"model.path={long}", "reward.sources=[{type: math}]"]
    assert resolved(*ppo, f"ppo.ref={short}").data.max_prompt_length == 512 - 128
    assert resolved(*ppo, f"ppo.critic={short}").data.max_prompt_length == 512 - 128
    assert resolved("evaluate", f"evaluate.policies=[{long},{short}]").data.max_prompt_length == 512 - 128


def test_lengths_that_cannot_fit_are_rejected(tmp_path):
    words = [f"model.path={model(tmp_path, 128)}", "reward.sources=[{type: math}]"]
    with pytest.raises(ConfigError, match=r"generation\.max_new_tokens: 128 "):
        resolved("ppo", *words)
    with pytest.raises(ConfigError, match=r"ppo\.overlong_tokens: 100 .* 64"):
        resolved("grpo", *words, "ppo.overlong_tokens=100")


@pytest.mark.distributed
def test_a_resumed_run_keeps_its_lengths(ranks, tmp_path):
    if ranks.is_main:
        model(tmp_path, 256)
    config = compose_stage("sft", [f"model.path={tmp_path / '256'}", "data.path=a.jsonl"]).config
    process = RankProcess(ranks.rank, ranks.world_size, io.StringIO(), StopListener(tmp_path, ranks.rank))
    assert open_run(config, tmp_path, process, ranks).config.data.max_length == 256
    if ranks.is_main:
        assert read_manifest(tmp_path)["lengths"] == {"data.max_length": 256}
        update_manifest(tmp_path, lengths={"data.max_length": 100})
    assert open_run(config, tmp_path, process, ranks).config.data.max_length == 100


def test_packs_follow_the_longest_row():
    auto = DataConfig(packing=True, max_length=AutoLength(8192))
    assert [pack_length(auto, np.array([10, longest])) for longest in (20, 700)] == [512, 700]
    assert pack_length(DataConfig(packing=True, max_length=8192), np.array([10])) == 8192


def prepare(tmp_path, rows, report=str, **options):
    data = DataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, rows, **options))
    return prepare_text(data, TOKENIZER, "digest", TEMPLATES["none"], report)


def test_rows_stay_whole_and_a_txt_file_is_split_into_short_windows(tmp_path):
    text = "7" * 999  # a digit is a token
    (tmp_path / "a.txt").write_text(text)
    assert prepare(tmp_path, [text], max_length=AutoLength(8192)).train.lengths.tolist() == [1000]
    assert prepare(tmp_path, tmp_path / "a.txt", max_length=AutoLength(8192)).train.lengths.tolist() == [512, 489]
    assert prepare(tmp_path, tmp_path / "a.txt", max_length=8192).train.lengths.tolist() == [1000]


@pytest.mark.parametrize(("short_rows", "prefix"), [(8, "warning: "), (98, "data: ")])
def test_losing_a_large_fraction_is_a_warning(tmp_path, short_rows, prefix):
    rows = [{"prompt": "1", "response": "2" * 50}, {"prompt": "1" * 30, "response": "2"}]
    rows += [{"prompt": "1", "response": "2"}] * short_rows
    for _ in ("tokenized", "from the cache"):
        lines = record_notices()
        prepare(tmp_path, rows, lines.append, max_length=20)
        assert lines[-1].startswith(prefix)
        for part in (f"2 of {short_rows + 2} rows", "data.max_length=20", "1 dropped and 1 truncated", "52 tokens"):
            assert part in lines[-1]


def read_with_long_rows(tmp_path, kind, num_long, limit, **options):
    """The statistics of 20 rows, of which some have over 50 tokens."""
    prompts = ["1" * 50] * num_long + ["1"] * (20 - num_long)
    columns = {"sft": {"response": "2"}, "dpo": {"chosen": "2", "rejected": "3"}, "prompts": {}}[kind]
    keys = data_keys(tmp_path, [{"prompt": prompt} | columns for prompt in prompts], **options)
    keys["cache_dir"] = str(tmp_path / "cache")
    if kind == "prompts":
        return prepare_prompts(PromptDataConfig(max_prompt_length=limit, **keys), TOKENIZER, TEMPLATES["none"], str)
    read, config = (prepare_text, DataConfig) if kind == "sft" else (prepare_comparisons, PreferenceDataConfig)
    return read(config(max_length=limit, **keys), TOKENIZER, "digest", TEMPLATES["none"], str)


@pytest.mark.parametrize("kind", ["sft", "dpo", "prompts"])
def test_a_row_beyond_the_context_is_dropped_and_counted_in_the_closing_lines(tmp_path, kind):
    record_notices()
    (info,) = read_with_long_rows(tmp_path, kind, 1, AutoLength(40)).info
    assert (info["kept"], info["overlong"]) == (19, {})
    (closing,), _ = notices.handler.closing_notices()
    assert "1 of 20 rows" in closing.recap


@pytest.mark.parametrize("kind", ["sft", "dpo", "prompts"])
def test_over_5_percent_beyond_the_context_need_an_option(tmp_path, kind):
    assert read_with_long_rows(tmp_path, kind, 2, AutoLength(40), overlong="drop").info[0]["kept"] == 18
    assert read_with_long_rows(tmp_path, kind, 2, 40).info[0]["kept"] == 18
    with pytest.raises(DataError, match=r"2 of 20 rows.* 40 tokens.*data\.overlong=drop.*data\.max_"):
        read_with_long_rows(tmp_path, kind, 2, AutoLength(40))


def test_a_run_that_has_stored_overlong_auto_keeps_truncating(tmp_path):
    rows = [{"prompt": "1", "response": "2" * 50}]
    assert prepare(tmp_path, rows, max_length=AutoLength(40), overlong="auto").train.lengths.tolist() == [40]


def test_a_length_beyond_the_context_is_rejected_before_the_data_is_read(tmp_path):
    path = f"model.path={model(tmp_path, 128)}"
    assert resolved("sft", path, "data.max_length=128").data.max_length == 128
    config = compose_stage("sft", [path, "data.path=absent.jsonl", "data.max_length=129"]).config
    with pytest.raises(ModelError, match=r"data\.max_length: 129 .* 128"):
        start_dry_run(config)
