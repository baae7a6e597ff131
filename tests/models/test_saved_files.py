"""A saved model is its base with other weights: only what the run changed differs from the base's files."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer, GenerationConfig

from rlhf_cli import cli
from rlhf_cli.common.notices import failure
from rlhf_cli.models.heads.reward_head import load_reward_model
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.lora import save_adapter
from rlhf_cli.models.save import save_model
from rlhf_cli.models.tokenizer import add_extra_tokens, add_pad, ensure_pad, load_tokenizer
from rlhf_cli.options.schema import ReadModelConfig
from tests.support.notices import record_notices
from tests.support.published import (
    END,
    EOS,
    MARKS,
    SCALING,
    STALE,
    START,
    TEMPLATE,
    TOKENS,
    edit,
    read,
    write,
    write_published,
    write_tokenizer,
)
from tests.support.tiny_models import noisy, tiny_model, tiny_tokenizer

IDS = torch.arange(4, 30)[None]
WEIGHTS = "model.safetensors"
TEMPLATE_FILE = "chat_template.jinja"
NEW = len(TOKENS)  # the id of the first added token


def resave(base, result, tokenizer=None, dtype=torch.float32, scores=False, revision=None, trust=False, **options):
    """Load, change every weight, and save. Returns the model."""
    tokenizer = tokenizer or load_tokenizer(base, revision, trust)
    ensure_pad(tokenizer, apart=scores)
    settings = ReadModelConfig(revision=revision, trust_remote_code=trust)
    if scores:
        model = load_reward_model(settings, base, dtype, None, 0, num_tokens=len(tokenizer))
    else:
        model = load_policy(settings, base, dtype, num_tokens=len(tokenizer))
    generation = getattr(model, "generation_config", None)
    save_model(noisy(model).config, dict(model.state_dict()), result, tokenizer, generation, **options)
    return model


def resave_adapter(base, result, tokenizer=None, **targets):
    settings = LoraConfig(**targets or {"target_modules": "all-linear"})
    model = get_peft_model(load_policy(ReadModelConfig(), base, torch.float32), settings)
    save_adapter(model, model.state_dict(), result, tokenizer or load_tokenizer(base), str(base))


def names(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def changed_files(base, result):
    """Files that are missing, new or different, apart from the weights, the model card and a copy of the template."""
    same = {name for name in names(base) & names(result) if (base / name).read_bytes() == (result / name).read_bytes()}
    if TEMPLATE_FILE in names(result) - names(base) and (result / TEMPLATE_FILE).read_text() == TEMPLATE:
        same.add(TEMPLATE_FILE)
    return (names(base) | names(result)) - same - {WEIGHTS, "README.md"}


def changed_keys(base, result, name="config.json"):
    before = read(base / name)
    after = read(result / name)
    return {key: after.get(key, "gone") for key in before | after if before.get(key, "gone") != after.get(key, "gone")}


def assert_same_logits(result, model, loader=AutoModelForCausalLM):
    loaded, report = loader.from_pretrained(result, output_loading_info=True)
    assert not report["missing_keys"]
    torch.testing.assert_close(loaded(input_ids=IDS).logits, model(input_ids=IDS).logits)


@pytest.fixture
def base(tmp_path):
    return write_published(tmp_path / "base")


@pytest.fixture
def result(tmp_path):
    return tmp_path / "result"


@pytest.fixture
def warnings():
    return record_notices()


@pytest.mark.parametrize("family", ["llama", "mixtral", "gemma3", "qwen3_next", "falcon_h1", "gpt2"])
def test_only_the_weights_change(family, tmp_path, result, warnings):
    base = write_published(tmp_path / "base", family)
    for name in STALE:
        (base / name).write_text("stale")
    model = resave(base, result)
    assert names(result) == names(base) - {*STALE} | {TEMPLATE_FILE}
    assert changed_files(base, result) == {*STALE} - {"README.md"}
    assert load_file(result / WEIGHTS).keys() == load_file(base / WEIGHTS).keys()
    assert_same_logits(result, model)
    assert not GenerationConfig.from_pretrained(result).do_sample
    assert not warnings


@pytest.mark.parametrize("family", ["llama", "gemma3", "gpt2"])
def test_a_reward_model_has_its_head_and_pad_token_in_every_file(family, tmp_path, result, warnings):
    base = write_published(tmp_path / "base", family)
    edit(base / "config.json", num_labels=2)
    tokenizer = load_tokenizer(base)
    add_pad(tokenizer)
    model = resave(base, result, tokenizer, scores=True, reward={"mean": 1.0})

    config = read(result / "config.json")
    text = config.get("text_config", config)
    assert (config["num_labels"], config["reward"], config["pad_token_id"]) == (1, {"mean": 1.0}, NEW)
    assert (text["pad_token_id"], text["vocab_size"]) == (NEW, NEW + 1)
    for name in ("tokenizer_config.json", "special_tokens_map.json"):
        assert read(result / name)["pad_token"] == "<|pad|>"
    prefix = "transformer." if family == "gpt2" else ""  # without it, transformers 4 skips the head
    backbone = {prefix + name for name in load_file(base / WEIGHTS) if "lm_head" not in name}
    assert load_file(result / WEIGHTS).keys() == backbone | {"score.weight"}
    model.config.pad_token_id = model.config.get_text_config().pad_token_id = NEW
    assert_same_logits(result, model, AutoModelForSequenceClassification)
    assert not warnings


@pytest.mark.parametrize("count", ["num_labels", "_num_labels"])
def test_a_classifier_updates_the_label_count_of_its_base_quietly(count, base, result, warnings):
    edit(base / "config.json", id2label={"0": "LABEL_0"}, label2id={"LABEL_0": 0}, **{count: 1})
    model = load_reward_model(ReadModelConfig(), base, torch.float32, ["happy", "sad"], 0)
    save_model(model.config, dict(model.state_dict()), result, load_tokenizer(base), None)
    assert not warnings
    assert read(result / "config.json")[count] == 2
    assert_same_logits(result, model, AutoModelForSequenceClassification)


def test_added_tokens_are_in_every_file_that_lists_them(base, result, warnings):
    (base / "tekken.json").write_text("{}")
    tokenizer = load_tokenizer(base)
    add_extra_tokens(tokenizer, ["<tool>", "<|im_end|>"])
    resave(base, result, tokenizer)

    assert changed_keys(base, result) == {"vocab_size": NEW + 1}
    assert read(result / "added_tokens.json") == {"<tool>": NEW}
    assert list(changed_keys(base, result, "tokenizer.json")) == ["added_tokens"]
    listed = read(result / "tokenizer_config.json")["added_tokens_decoder"]
    assert listed == {str(token.pop("id")): token for token in read(result / "tokenizer.json")["added_tokens"]}
    assert (listed[str(NEW)]["content"], listed[str(END)]["special"]) == ("<tool>", True)
    assert (result / "tokenizer.model").read_bytes() == b"pieces"
    assert not (result / "tekken.json").exists()
    assert not warnings


def test_a_tokenizer_of_vocab_and_merges_alone_takes_added_tokens(base, result, warnings):
    write(base / "vocab.json", read(base / "tokenizer.json")["model"]["vocab"])
    (base / "merges.txt").write_text("#version: 0.2\n")
    write(base / "tokenizer_config.json", {"tokenizer_class": "GPT2Tokenizer", "unk_token": "</s>"})
    for name in ("tokenizer.json", "tokenizer.model"):
        (base / name).unlink()
    tokenizer = load_tokenizer(base)
    add_extra_tokens(tokenizer, ["    "])
    resave(base, result, tokenizer)
    assert changed_files(base, result) == {"config.json", "tokenizer_config.json", "added_tokens.json"}
    assert AutoTokenizer.from_pretrained(result)("    </s>").input_ids == [NEW, EOS]
    assert not warnings


@pytest.mark.parametrize("template", ["new", {"default": "new", "dialogue": "other"}])
@pytest.mark.parametrize("has_file", [False, True])
def test_a_changed_template_replaces_every_copy(template, has_file, tmp_path, result, warnings):
    base = write_published(tmp_path / "base", "gemma3")
    if has_file:
        (base / "chat_template.jinja").write_text(TEMPLATE)
    tokenizer = load_tokenizer(base)
    tokenizer.chat_template = template
    resave(base, result, tokenizer)
    assert AutoTokenizer.from_pretrained(result).chat_template == template
    assert (result / TEMPLATE_FILE).read_text() == "new"
    assert read(result / "tokenizer_config.json")["chat_template"]
    assert not [name for name in names(result) if b"for m in messages" in (result / name).read_bytes()]
    assert not warnings


def test_another_dtype_wins_in_both_spellings(tmp_path, result):
    base = write_published(tmp_path / "base", "gemma3")
    text = read(base / "config.json")["text_config"]
    edit(base / "config.json", dtype="float32", text_config=text | {"torch_dtype": "float32"})
    resave(base, result, dtype=torch.bfloat16)
    old_name = {"torch_dtype": "bfloat16"}
    assert changed_keys(base, result) == {"dtype": "bfloat16", **old_name, "text_config": text | old_name}


def test_another_tokenizer_brings_its_files_and_its_ids(base, tmp_path, result):
    other = write_tokenizer(tmp_path / "other", [*TOKENS[4:], *MARKS])
    (other / "tokenizer.model").unlink()
    resave(base, result, load_tokenizer(other))
    assert not names(other) & changed_files(other, result)
    assert not (result / "tokenizer.model").exists()
    assert changed_keys(base, result) == {"bos_token_id": 256, "eos_token_id": 257}
    assert changed_keys(base, result, "generation_config.json") == {"bos_token_id": 256, "eos_token_id": [259, 257]}


def test_a_merged_adapter_gets_the_files_that_its_tokenizer_has_lost(base, tmp_path, result):
    """As in the adapters of PEFT and of earlier releases."""
    load_tokenizer(base).save_pretrained(tmp_path / "adapter")
    write(tmp_path / "adapter/adapter_config.json", {})
    resave(base, result, load_tokenizer(tmp_path / "adapter"))
    assert not changed_files(base, result)


def test_ids_are_not_moved_twice_after_a_resume_from_full_weights(base, tmp_path, result):
    tokenizer = load_tokenizer(write_tokenizer(tmp_path / "other", [*TOKENS[4:], *MARKS]))
    resave(base, tmp_path / "checkpoint", tokenizer)
    model = load_policy(ReadModelConfig(), tmp_path / "checkpoint", torch.float32)
    model.config.name_or_path = base
    save_model(model.config, dict(model.state_dict()), result, tokenizer)
    assert not changed_files(tmp_path / "checkpoint", result)


@pytest.mark.parametrize(("stop", "ends"), [("###Human", [END, EOS]), ("<|im_start|>", [END, EOS, START])])
def test_generation_also_ends_at_a_stop_string_of_one_token(stop, ends, base, result):
    resave(base, result, stop=stop)
    assert read(result / "generation_config.json") == read(base / "generation_config.json") | {"eos_token_id": ends}


def test_generation_settings_in_config_json_are_kept(base, result):
    (base / "generation_config.json").unlink()
    edit(base / "config.json", temperature=0.5, repetition_penalty=1.2)
    resave(base, result)
    loaded = GenerationConfig.from_pretrained(result)
    assert (bool(loaded.do_sample), loaded.temperature, loaded.repetition_penalty) == (False, 0.5, 1.2)
    assert loaded.use_cache is not False


def test_a_stored_tied_head_is_trained_and_draft_layers_are_kept(tmp_path, result):
    base = write_published(tmp_path / "base", "qwen3_next", tie_word_embeddings=True)
    stored = {name: tensor.clone() for name, tensor in load_file(base / WEIGHTS).items()}
    stored |= {"lm_head.weight": stored["model.embed_tokens.weight"].clone(), "mtp.fc.weight": torch.rand(2, 2)}
    save_file(stored | {"v_head.weight": torch.rand(2)}, base / WEIGHTS, {"format": "pt"})
    model = resave(base, result)
    saved = load_file(result / WEIGHTS)
    assert saved.keys() == stored.keys()
    assert torch.equal(saved["lm_head.weight"], model.get_input_embeddings().weight)
    assert torch.equal(saved["mtp.fc.weight"], stored["mtp.fc.weight"])


def test_the_files_are_those_of_the_pinned_revision(tmp_path, result, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "models--some--model"
    pinned = write_published(repository / "snapshots" / ("1" * 40))
    newer = write_published(repository / "snapshots" / ("2" * 40))
    for name in ("tokenizer.model", "LICENSE"):
        (newer / name).write_text("newer")
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(newer.name)
    resave("some/model", result, revision=pinned.name)
    assert not changed_files(pinned, result)


@pytest.mark.parametrize("trust", [False, True])
def test_only_the_code_that_a_base_refers_to_is_copied(trust, base, tmp_path, result, warnings, monkeypatch):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    for file, parent in (("modeling_own", "LlamaForCausalLM"), ("tokenization_own", "PreTrainedTokenizerFast")):
        code = f"import transformers\nfrom .shared import NAME\nclass {parent}(transformers.{parent}): pass\n"
        (base / f"{file}.py").write_text(code)
    (base / "shared.py").write_text("from .vocabulary import NAME\n")
    (base / "vocabulary.py").write_text("NAME = 'own.tiktoken'\n")
    unrelated = {"my_train.py", "old.model", "old.tiktoken"}
    for name in (*unrelated, "own.tiktoken"):
        (base / name).touch()
    edit(base / "config.json", auto_map={"AutoModelForCausalLM": "modeling_own.LlamaForCausalLM"})
    edit(base / "tokenizer_config.json", auto_map={"AutoTokenizer": [None, "tokenization_own.PreTrainedTokenizerFast"]})
    resave(base, result, trust=trust)
    assert changed_files(base, result) == unrelated
    assert not warnings


@pytest.mark.parametrize("harm", ["removed", "config.json", "tokenizer.json", "tokenizer_config.json", WEIGHTS])
def test_a_base_that_is_damaged_during_the_run_does_not_cost_the_result(harm, base, result, warnings):
    tokenizer = load_tokenizer(base)
    model = noisy(load_policy(ReadModelConfig(), base, torch.float32))
    if harm == "removed":
        shutil.rmtree(base)
    else:
        (base / harm).unlink()  # the weights are still mapped
        (base / harm).write_text("{")
    save_model(model.config, dict(model.state_dict()), result, tokenizer, model.generation_config)
    assert_same_logits(result, model)
    assert AutoTokenizer.from_pretrained(result)("a<|im_end|>").input_ids == [TOKENS.index("a"), END]
    assert warnings


def test_a_tokenizer_that_would_load_as_another_fails_the_run(tmp_path, result):
    """transformers gives every qwen2 directory Qwen2's own pre-tokenizer."""
    base = write_published(tmp_path / "base", "qwen2")
    resave(base, result, load_tokenizer(write_tokenizer(tmp_path / "other")))
    assert "encoding" in failure()
    assert (result / WEIGHTS).is_file()


def test_a_new_tokenizer_has_a_class_that_transformers_4_knows(result):
    model = tiny_model()
    save_model(model.config, dict(model.state_dict()), result, tiny_tokenizer())
    assert read(result / "tokenizer_config.json")["tokenizer_class"] == "PreTrainedTokenizerFast"


@pytest.mark.parametrize(("kind", "name"), [("same", None), ("adapter", "GPT2Tokenizer"), ("llama", "GPT2Tokenizer")])
def test_a_tokenizer_names_its_class_where_the_config_no_longer_implies_it(kind, name, base, tmp_path, result):
    gpt2 = write_published(tmp_path / "gpt2", "gpt2")
    write(gpt2 / "tokenizer_config.json", {"unk_token": "</s>"})
    pieces = read(gpt2 / "tokenizer.json")["model"] | {"continuing_subword_prefix": "", "end_of_word_suffix": ""}
    level = {"type": "ByteLevel", "add_prefix_space": True, "trim_offsets": False}
    edit(gpt2 / "tokenizer.json", model=pieces, post_processor=level)
    save = resave_adapter if kind == "adapter" else resave
    save(base if kind == "llama" else gpt2, result, load_tokenizer(gpt2))
    assert read(result / "tokenizer_config.json").get("tokenizer_class") == name


@pytest.mark.parametrize("name", ["", "*.json", "generation_config.json", "tokenizer.model", "LICENSE", WEIGHTS])
def test_a_base_that_becomes_unreadable_does_not_cost_the_result(name, base, result, warnings, monkeypatch):
    """The name "" stands for the whole directory. Permissions would not stop root."""
    tokenizer = load_tokenizer(base)
    model = noisy(load_policy(ReadModelConfig(), base, torch.float32))

    def failing(function):
        def call(path, *args, **kwargs):
            if Path(path).is_relative_to(base) and Path(path).match(name or "*"):
                raise OSError(errno.ESTALE, "Stale file handle", str(path))
            return function(path, *args, **kwargs)

        return call

    monkeypatch.setattr(os, "stat", failing(os.stat))
    monkeypatch.setattr(shutil, "copyfile", failing(shutil.copyfile))
    save_model(model.config, dict(model.state_dict()), result, tokenizer, model.generation_config)
    assert_same_logits(result, model)
    assert AutoTokenizer.from_pretrained(result)("a<|im_end|>").input_ids == [TOKENS.index("a"), END]
    assert read(result / "generation_config.json")["eos_token_id"] == [END, EOS]
    assert warnings or failure()


def test_a_vocabulary_that_transformers_cannot_copy_does_not_cost_the_weights(base, result, monkeypatch):
    tokenizer = load_tokenizer(base)
    model = load_policy(ReadModelConfig(), base, torch.float32)
    shutil.rmtree(base)
    tokenizer.vocab_file = str(base / "tokenizer.model")
    monkeypatch.setattr(tokenizer, "save_pretrained", lambda folder: shutil.copy(tokenizer.vocab_file, folder))
    save_model(model.config, dict(model.state_dict()), result, tokenizer)
    assert_same_logits(result, model)
    assert "not the one that was trained with" in failure()


def test_a_base_without_its_config_does_not_cost_the_model_type(base, result, warnings):
    tokenizer = load_tokenizer(base)
    model = load_policy(ReadModelConfig(), base, torch.float32)
    (base / "config.json").unlink()
    save_model(model.config, dict(model.state_dict()), result, tokenizer)
    assert_same_logits(result, model)
    assert warnings


@pytest.mark.parametrize(
    ("family", "rope"),
    [
        ("llama", {"rope_theta": 500000.0, "rope_scaling": SCALING}),
        ("gemma3", {"rope_theta": 300.0, "rope_local_base_freq": 200.0, "rope_scaling": SCALING}),
        ("gpt_neox", {"rotary_emb_base": 300.0, "rotary_pct": 0.5}),
        ("qwen3_next", {"rope_theta": 300.0, "partial_rotary_factor": 0.5}),
    ],
)
def test_a_result_of_an_earlier_release_does_not_pass_on_its_spelling(family, rope, tmp_path, result, warnings):
    base = write_published(tmp_path / "base", family)
    config = read(base / "config.json")
    config.get("text_config", config).update(rope)
    write(base / "config.json", config)
    old = tmp_path / "old"
    loaded = load_policy(ReadModelConfig(), base, torch.float32)
    loaded.generation_config.do_sample = True  # transformers 5.20 saves no temperature without it
    loaded.save_pretrained(old)
    load_tokenizer(base).save_pretrained(old)
    model = resave(old, result)

    config = read(result / "config.json")
    assert rope.items() <= config.get("text_config", config).items()
    assert_same_logits(result, model)
    settings = read(result / "tokenizer_config.json")
    assert settings["tokenizer_class"] != "TokenizersBackend"
    assert (settings["additional_special_tokens"], settings.get("extra_special_tokens")) == (MARKS[2:], None)
    assert not warnings


def test_a_continued_adapter_gets_the_files_that_its_tokenizer_has_lost(base, tmp_path, result):
    load_tokenizer(base).save_pretrained(tmp_path / "adapter")
    write(tmp_path / "adapter/adapter_config.json", {})
    resave_adapter(base, result, load_tokenizer(tmp_path / "adapter"))
    assert not {name for name in changed_files(base, result) if "token" in name}


@pytest.mark.parametrize("save", [resave, resave_adapter])
def test_an_adapter_keeps_its_own_tokenizer_settings(save, base, tmp_path, result, warnings):
    edit(base / "tokenizer_config.json", extra_special_tokens={})
    own = {"padding_side": "left", "truncation_side": "left", "model_max_length": 77, "split_special_tokens": True}
    adapter = tmp_path / "adapter"
    load_tokenizer(base).save_pretrained(adapter)
    edit(adapter / "tokenizer_config.json", **own, extra_special_tokens=["<|im_end|>"])
    write(adapter / "adapter_config.json", {})
    save(base, result, load_tokenizer(adapter))
    loaded = AutoTokenizer.from_pretrained(result)
    assert {name: getattr(loaded, name) for name in own} == own
    assert loaded.extra_special_tokens == ["<|im_end|>"]
    assert (result / "tokenizer.model").exists()
    assert not warnings


@pytest.mark.parametrize("family", ["llama", "gemma3"])
def test_a_base_that_was_saved_with_its_cache_off_gets_it_back(family, tmp_path, result):
    base = write_published(tmp_path / "base", family)
    config = read(base / "config.json")
    config.get("text_config", config)["use_cache"] = False
    write(base / "config.json", config)
    edit(base / "generation_config.json", use_cache=False)
    model = resave(base, result)
    assert type(model.config).from_pretrained(result).get_text_config().use_cache
    assert GenerationConfig.from_pretrained(result).use_cache


@pytest.mark.parametrize("options", [{}, {"scores": True}, {"max_shard_size": "5GB"}, {"max_shard_size": "40KB"}])
def test_tensors_stay_in_the_shards_of_the_base_unless_those_are_too_large(options, tmp_path, result, warnings):
    base = write_published(tmp_path / "base", "mixtral")
    stored = {name: tensor.clone() for name, tensor in load_file(base / WEIGHTS).items()}
    (base / WEIGHTS).unlink()
    places = {name: f"part-{number % 2}.safetensors" for number, name in enumerate(stored)}
    for file in {*places.values()}:
        save_file({name: stored[name] for name in stored if places[name] == file}, base / file, {"format": "pt"})
    write(base / f"{WEIGHTS}.index.json", {"metadata": {}, "weight_map": places})
    model = resave(base, result, **options)

    found = {name: file.name for file in result.glob("*.safetensors") for name in load_file(file)}
    assert read(result / f"{WEIGHTS}.index.json")["weight_map"] == found
    if "scores" in options:
        places["score.weight"] = "part-1.safetensors"
        del places["lm_head.weight"]
    else:
        assert_same_logits(result, model)
    assert (found == places) == (options.get("max_shard_size") != "40KB")
    assert not warnings


@pytest.mark.parametrize("targets", [{}, {"target_modules": [], "target_parameters": ["experts.down_proj"]}])
def test_an_adapter_on_experts_warns_about_transformers_4(targets, tmp_path, result, warnings):
    base = write_published(tmp_path / "base", "mixtral")
    resave_adapter(base, result, **targets or {"target_modules": ["q_proj"]})
    assert any("merge-lora" in line for line in warnings) == bool(targets)


@pytest.mark.exhaustive
def test_a_chain_of_commands_keeps_the_files(base, tmp_path, forked_rank, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pairs.jsonl").write_text("".join(f'{{"prompt": "{i}?", "chosen": "a", "rejected": "b"}}\n' for i in range(8)))
    common = ["data.path=pairs.jsonl", "train.global_batch_size=8", "train.max_steps=1", "train.save_every=1"]
    assert cli.main(["sft", "model.path=base", "lora=r16", "generation.num_prompts=0", *common, "run_dir=sft"]) == 0
    assert cli.main(["merge-lora", "merge.adapter=sft", "run_dir=merged"]) == 0
    assert cli.main(["dpo", "model.path=sft", *common, "run_dir=dpo"]) == 0

    assert not changed_files(base, tmp_path / "merged/model")
    assert not changed_files(base, tmp_path / "dpo/model")
    assert not {name for name in changed_files(base, tmp_path / "sft/model") if "token" in name}
    files = [path for run in ("sft", "merged", "dpo") for path in Path(run).rglob("*") if path.is_file()]
    assert {os.stat(path).st_mode for path in files} == {os.stat("pairs.jsonl").st_mode}
