"""Images with checkpoints in older published layouts, and with families that only the probes accept."""

import json
import shutil

import pytest
import torch
from transformers import AutoConfig, AutoModelForImageTextToText, AutoTokenizer

from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.reward_head import load_reward_model
from rlhf_cli.models.load import load_policy, read_config
from rlhf_cli.models.policy import open_tokenizer
from rlhf_cli.models.save import save_model
from rlhf_cli.models.vision import inputs, probe, processor
from rlhf_cli.options.schema import DataConfig, ModelConfig, ReadModelConfig, RewardSourceConfig
from rlhf_cli.reward.model.info import check_reads_images, inspect_model
from rlhf_cli.training.plan.rl.sources import token_mismatch
from rlhf_cli.training.run.data.inputs import pretrained_tokenizer_bundle
from tests.support.image_data import chat, reference_ids, write_rows
from tests.support.image_families import (
    TEXT_TEMPLATE,
    our_processor,
    plain_processor,
    write_image,
    write_image_model,
    write_old_checkpoint,
)
from tests.support.reward_models import write_run

MESSAGES = chat("<image>What?", "Red")
TEXT_ROW = {"messages": chat("Who?", "All")}
IMAGE_ROW = {"messages": MESSAGES, "images": ["1.png"]}


@pytest.fixture(scope="module", params=["llava", "qwen2_5_vl"])
def old(request, tmp_path_factory):
    return write_old_checkpoint(tmp_path_factory.mktemp("old") / request.param, request.param)


def last_row(model, folder, *rows, **options):
    """The tokenizer and template of a run on these rows, and the tokens of the last one."""
    data = DataConfig(path=str(write_rows(folder, *rows)), cache_dir=str(folder / "cache"), **options)
    tokenizer, template = open_tokenizer(ReadModelConfig(path=str(model)), data)
    found = prepare_text(data, tokenizer, "t", template, print, processor=our_processor(model))
    return tokenizer, template, found.train.row(len(rows) - 1)


def test_data_with_images_gets_the_template_and_bos_of_the_processor(old, tmp_path):
    expected = reference_ids(plain_processor(old, old.name), MESSAGES, [write_image(tmp_path, 1)])
    tokenizer, _, (ids, trained) = last_row(old, tmp_path, TEXT_ROW, IMAGE_ROW)
    if old.name == "llava":
        assert expected[0] == tokenizer.bos_token_id
        expected.append(tokenizer.eos_token_id)
    assert ids.tolist() == expected
    assert tokenizer.decode(ids[trained]) == "Red" + tokenizer.eos_token


def test_data_without_images_keeps_the_template_of_the_tokenizer(old, tmp_path):
    tokenizer, _, _ = last_row(old, tmp_path, TEXT_ROW)
    assert tokenizer.chat_template == (None if old.name == "llava" else TEXT_TEMPLATE)


@pytest.mark.parametrize("old", ["llava"], indirect=True)
def test_the_text_around_a_moved_image_is_not_part_of_it(old, tmp_path):
    write_image(tmp_path, 1)
    tokenizer, _, (ids, trained) = last_row(old, tmp_path, IMAGE_ROW, loss_on="all")
    assert tokenizer.decode(ids[trained]) == "u:\nWhat?a:Red" + tokenizer.eos_token


def test_an_old_layout_reward_model_reads_images(old, tmp_path):
    path = shutil.copytree(old, tmp_path / "rm")
    load_reward_model(ReadModelConfig(), old, torch.float32, None, seed=1).save_pretrained(path)
    config = RewardSourceConfig(type="model", path=str(path))
    check_reads_images(config, inspect_model(config, "source", normalize=False))


def test_an_old_layout_run_on_text_is_its_own_reference_with_images(tmp_path):
    model = write_old_checkpoint(tmp_path / "model", "qwen2_5_vl")
    write_run(tmp_path, "policy", "causal_lm", stage="sft", template="tokenizer")
    write_image(tmp_path, 1)
    data = DataConfig(path=str(write_rows(tmp_path, IMAGE_ROW)), cache_dir=str(tmp_path / "cache"))
    settings = ModelConfig(path=str(tmp_path))
    bundle = pretrained_tokenizer_bundle(settings, data)._replace(has_images=True)
    assert bundle.template.jinja != TEXT_TEMPLATE
    assert token_mismatch(bundle, str(model), None, False) is None
    assert pretrained_tokenizer_bundle(settings, data, expects_images=False).template.jinja == TEXT_TEMPLATE


@pytest.mark.parametrize("name", ["glm4v", "qwen2_vl"])
def test_a_flat_config_loads_and_saves_as_the_nested_one(tmp_path, name):
    nested = write_image_model(tmp_path / "nested", name)
    flat = write_old_checkpoint(tmp_path / "flat", name)
    assert read_config(flat).text_config.hidden_size == 32  # the default would take 40 GB
    model = load_policy(ReadModelConfig(), flat, torch.float32)
    save_model(model.config, model.state_dict(), tmp_path / "result", AutoTokenizer.from_pretrained(flat))
    assert AutoConfig.from_pretrained(tmp_path / "result").text_config.hidden_size == 32
    given = our_processor(tmp_path / "result").prompt_inputs(processor.probe_images()[:1], "A {} B")
    expected = AutoModelForImageTextToText.from_pretrained(nested)(**given).logits
    for loaded in (model, AutoModelForImageTextToText.from_pretrained(tmp_path / "result")):
        torch.testing.assert_close(loaded(**given).logits, expected)


def test_llava_without_its_processor_settings_is_rejected(tmp_path):
    (write_image_model(tmp_path, "llava") / "processor_config.json").unlink()
    with pytest.raises(ModelError, match="patch_size"):
        our_processor(tmp_path).expansion(processor.probe_images()[0])


def test_llava_has_the_processor_that_its_checkpoint_names(tmp_path):
    settings = {"processor_class": "PixtralProcessor", "patch_size": 4}
    (write_image_model(tmp_path, "llava") / "processor_config.json").write_text(json.dumps(settings))
    assert type(our_processor(tmp_path).inner).__name__ == "PixtralProcessor"


def test_a_family_whose_images_depend_on_each_other_is_rejected(tmp_path):
    with pytest.raises(ModelError, match=r"llava_onevision.*other images"):
        our_processor(write_image_model(tmp_path, "llava_onevision")).expansion(processor.probe_images()[0])


@pytest.mark.parametrize(
    ("name", "fault", "reason"),
    [
        ("glm4v", (inputs, "_rope_positions", lambda body, is_image, positions, _: positions), "differs"),
        ("llava", (inputs, "_encoder_output", lambda *_: "features"), "AttributeError"),
        ("gemma3", (probe, "has_bidirectional_images", lambda model: False), "attend"),
    ],
)
def test_an_untested_family_is_accepted_only_if_it_equals_transformers(tmp_path, monkeypatch, name, fault, reason):
    monkeypatch.setattr(processor, "TESTED_MODELS", ())
    model = load_policy(ReadModelConfig(), write_image_model(tmp_path, name), torch.float32)
    inputs.enable_images(model, our_processor(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(*fault)
        with pytest.raises(ModelError, match=f"{name} model: .*{reason}"):
            probe.check_untested_model(model)
    probe.check_untested_model(model)
