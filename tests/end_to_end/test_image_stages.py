"""The stages on data with images, against the processor and the plain model of transformers."""

from __future__ import annotations

import json
import re
import shutil
from unittest import mock

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForImageTextToText, AutoProcessor

from rlhf_cli.cli import main
from rlhf_cli.common.files import read_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError, RlhfError
from rlhf_cli.models.memory.tower_sizes import tower_bytes
from rlhf_cli.models.vision.features import run_tower
from rlhf_cli.options.schema import LoadedModelConfig
from rlhf_cli.reward.columns import with_ignored_images
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.evaluate.stage import annotated_pairs
from rlhf_cli.stages.ppo.measure import measure_rollout
from tests.support.family_runs import ZERO3, documented_reward_model, gradient_norm, logged, tensors
from tests.support.image_families import (
    IMAGE_FAMILIES,
    drawn_image,
    our_processor,
    write_image_model,
    write_old_checkpoint,
)
from tests.support.image_runs import ROWS, Runs
from tests.support.saved_bytes import saved_bytes
from tests.support.stage_cases import run_stage, write_rows

pytestmark = pytest.mark.distributed

# SmolVLM's settings for half the resolution.
SMALLER = "model.processor_kwargs={max_image_size: {longest_edge: 8}, image_seq_len: 1}"


@pytest.fixture(scope="module")
def qwen(tmp_path_factory, run_on_ranks):
    return Runs("qwen3_vl", tmp_path_factory.mktemp("qwen"), run_on_ranks)


@pytest.fixture(scope="module")
def smol(tmp_path_factory, run_on_ranks):
    return Runs("idefics3", tmp_path_factory.mktemp("smol"), run_on_ranks)


def changed(before, after):
    """Which parts of Qwen3-VL differ between two folders."""
    old = tensors(before)
    names = [name for name, tensor in tensors(after).items() if not torch.equal(tensor, old[name])]
    return {"connector" if "merger" in name else "tower" if "visual" in name else "text" for name in names}


@pytest.mark.parametrize(
    ("part", "zero", "trained"),
    [
        ("none", ZERO3, {"text"}),
        ("connector", ("deepspeed=zero2",), {"text", "connector"}),
        ("all", (*ZERO3, "model.gradient_checkpointing=true"), {"text", "connector", "tower"}),
    ],
    ids=["none", "connector", "all"],
)
@pytest.mark.exhaustive_cases("connector")
def test_sft_on_two_ranks_has_the_loss_and_gradient_of_the_plain_model(qwen, tmp_path, part, zero, trained):
    options = (f"model.train_vision={part}", "optim.weight_decay=0", f"data.eval_path={qwen.data['sft']}")
    metrics = qwen.run(tmp_path, "sft", *options, *zero, ranks=2)
    model = qwen.plain()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("visual" not in name or part == "all" or (part == "connector" and "merger" in name))
    loss = qwen.loss(model)
    assert logged(tmp_path, "loss")[0] == pytest.approx(loss.item(), rel=1e-5)
    assert logged(tmp_path, "grad_norm")[0] == pytest.approx(gradient_norm(loss, model), rel=1e-4)
    assert changed(qwen.source, tmp_path / "model") == trained
    # Features that were cached before a trained tower changed would show here.
    assert metrics["eval_loss"] == pytest.approx(qwen.loss(qwen.plain(tmp_path / "model")).item(), rel=1e-5)
    samples, _ = read_rows(tmp_path / "samples/step_00000003.jsonl", bool)
    assert [len(row.get("images", ())) for row in samples] == [1, 1, 0, 2]


@pytest.mark.exhaustive
def test_llava_as_published_trains_a_tower_whose_last_block_is_unused(tmp_path, run_on_ranks):
    llava = Runs("llava", tmp_path, run_on_ranks, write_old_checkpoint)
    run_dir = tmp_path / "run"
    llava.run(run_dir, "sft", "model.train_vision=all", "generation.num_prompts=0", *ZERO3, ranks=2)
    model = llava.plain()
    loss = llava.loss(model)
    loss.backward()
    norm = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None]).norm()
    assert logged(run_dir, "loss")[0] == pytest.approx(loss.item(), rel=1e-5)
    assert logged(run_dir, "grad_norm")[0] == pytest.approx(norm.item(), rel=1e-4)
    assert tensors(run_dir / "model").keys() == tensors(llava.source).keys()


def test_the_tower_of_an_untested_family_is_not_trained(tmp_path):
    with pytest.raises(ConfigError, match=r"model\.train_vision.*llava_next"):
        Runs("llava_next", tmp_path, None).dry_run("sft", "model.train_vision=connector")


def test_a_rank_without_images_runs_the_same_backward_pass_behind_frozen_embeddings(smol, tmp_path):
    options = ("model.trainable.mode=last_layers", "model.train_vision=connector", "generation.num_prompts=0")
    smol.run(tmp_path, "sft", *options, *ZERO3, ranks=2, timeout=60)
    model = smol.plain()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(any(part in name for part in ("text_model.layers.1", "text_model.norm", "connector")))
    assert logged(tmp_path, "grad_norm")[0] == pytest.approx(gradient_norm(smol.loss(model), model), rel=1e-4)


def test_processor_settings_and_vision_adapters_reach_later_stages_and_transformers(smol, tmp_path, forked_rank):
    first, second, merged = (tmp_path / name for name in ("first", "second", "merged"))
    evaluated = ("lora=r16", f"data.eval_path={smol.data['sft']}")
    before = smol.run(first, "sft", *evaluated, SMALLER, "model.train_vision=all")
    after = smol.run(second, "sft", *evaluated, f"model.path={first}")
    assert after["eval_loss_before"] == pytest.approx(before["eval_loss"], rel=1e-5)
    adapters = [tensors(run / "model") for run in (first, second)]
    for part, is_frozen in (("vision_model", True), ("connector", True), ("text_model", False)):
        names = [name for name in adapters[0] if part in name and "lora_B" in name]
        assert all(adapters[0][name].any() for name in names)
        assert {torch.equal(*(adapter[name] for adapter in adapters)) for name in names} == {is_frozen}
    assert main(["merge-lora", f"merge.adapter={second}", f"run_dir={merged}"]) == 0
    models = {second: PeftModel.from_pretrained(smol.plain(), second / "model"), merged: smol.plain(merged / "model")}
    for run_dir, model in models.items():
        processor = AutoProcessor.from_pretrained(run_dir / "model")
        assert smol.inputs(ROWS[0], None, processor)["pixel_values"].shape[-1] == 8
        assert smol.loss(model, processor).item() == pytest.approx(after["eval_loss"], rel=1e-4)


def test_the_model_card_runs_with_an_image(smol, tmp_path, monkeypatch, capsys):
    smol.run(tmp_path / "run", "sft", SMALLER, "generation.num_prompts=0")
    card = (tmp_path / "run/model/README.md").read_text()
    assert "pipeline_tag: image-text-to-text" in card
    monkeypatch.chdir(tmp_path)
    drawn_image(0).save("image.png")
    names = {}
    exec(re.search("```python(.*?)```", card, re.DOTALL)[1].replace('"MODEL"', '"run/model"'), names)
    assert names["inputs"]["pixel_values"].shape[-1] == 8
    assert "What is this?" in capsys.readouterr().out


@pytest.mark.parametrize("stage", ["dpo", "kto"])
@pytest.mark.exhaustive_cases("kto")
def test_preferences_have_the_logprobs_of_the_plain_model(qwen, tmp_path, stage):
    qwen.run(tmp_path, stage, *ZERO3, "generation.num_prompts=0", ranks=2)
    model = qwen.plain()
    for side, column in (("chosen", 2), ("rejected", 3)):
        expected = sum(qwen.logprobs(model, row, row[column]).sum().item() for row in ROWS) / len(ROWS)
        assert logged(tmp_path, f"logps/{side}")[0] == pytest.approx(expected, rel=1e-5)
        assert logged(tmp_path, f"rewards/{side}")[0] == pytest.approx(0, abs=1e-5), "the reference sees them too"


def test_a_reward_model_scores_as_in_transformers_and_becomes_the_critic(qwen, tmp_path):
    qwen.run(tmp_path / "rm", "rm", f"data.eval_path={qwen.data['rm']}", "train.micro_batch_size=2")
    model = documented_reward_model(tmp_path / "rm/model")
    lines, _ = read_rows(tmp_path / "rm/evaluation/scores_00000003.jsonl", bool)
    for row, line in zip(ROWS, lines, strict=True):
        hidden = model.model(**qwen.inputs(row, row[2])).last_hidden_state
        assert line["chosen_score"] == pytest.approx(model.score(hidden[0, -1]).item(), abs=1e-4)
    qwen.run(tmp_path / "ppo", "ppo", f"reward.sources=[{{path: {tmp_path / 'rm'}}}]", "ppo.critic=reward")
    assert changed(qwen.source, tmp_path / "ppo/model") == {"text"}


def grpo_with_gaps(ranks, run_dir, overrides):
    """For each iteration, how far policy and reference are from the log-probabilities that the engine sampled with."""
    gaps = []

    def measure(passes, samples, *args, **kwargs):
        sampled = torch.nn.utils.rnn.pad_sequence([torch.tensor(s.logprobs) for s in samples], batch_first=True)
        gaps.append([(found - sampled).abs().max().item() for found in passes.policy_and_reference(samples)])
        return measure_rollout(passes, samples, *args, **kwargs)

    with mock.patch("rlhf_cli.stages.ppo.algorithm.measure_rollout", measure):
        run_stage("grpo", ranks, run_dir, overrides)
    return gaps


@pytest.mark.parametrize("part", ["none", "all"])
@pytest.mark.exhaustive_cases("none")
def test_grpo_trains_on_the_distribution_that_it_sampled_from(qwen, tmp_path, run_on_ranks, part):
    options = qwen.options("grpo", "ppo.kl_coef=0", f"model.train_vision={part}", *ZERO3)
    first, second = run_on_ranks(2, f"{__name__}:grpo_with_gaps", run_dir=str(tmp_path), overrides=options)[0]
    assert max(*first, second[0]) < 1e-4 < second[1]
    assert ("tower" in changed(qwen.source, tmp_path / "model")) == (part == "all")


def test_generate_gives_the_greedy_text_of_the_plain_model(qwen, tmp_path):
    qwen.run(tmp_path, "generate", "generation.temperature=0")
    model = qwen.plain()
    reserved = list(our_processor(qwen.source).reserved_ids())
    rows, _ = read_rows(tmp_path / "responses.jsonl", bool)
    for row, found in zip(ROWS, rows, strict=True):
        inputs = qwen.inputs(row)
        tokens = model.generate(**inputs, max_new_tokens=5, do_sample=False, suppress_tokens=reserved)
        assert found["response"] == qwen.processor.decode(tokens[0, inputs["input_ids"].shape[1] :])


def test_an_edited_image_stops_a_resumed_run(smol, tmp_path):
    shutil.copy(smol.folder / "0.png", tmp_path)
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "Hi", "response": "Ay", "image": "0.png"}] * 4)
    options = (f"data.path={data}", "train.save_every=1", "generation.num_prompts=0")
    smol.run(tmp_path / "run", "sft", *options)
    drawn_image(3).save(tmp_path / "0.png")
    assert "changed" in smol.run(tmp_path / "run", "sft", *options, "train.max_steps=4", refused=True)


@pytest.mark.parametrize(
    ("stage", "options", "key"),
    [
        ("sft", ["train.sequence_parallel=2"], "train.sequence_parallel"),
        ("sft", ["data.packing=true"], "data.packing"),
        ("distill", ["distill.teacher=SOURCE"], "rlhf distill"),
        ("distill", ["distill.teacher=SOURCE", "distill.responses=data", "data.path=TEXTS"], "rlhf distill"),
        ("sft", ["data.images=ignore", "model.train_vision=all"], "model.train_vision"),
        ("grpo", ["data.images=ignore", SMALLER], "model.processor_kwargs"),
        ("generate", ["data.images=ignore", SMALLER], "model.processor_kwargs"),
        ("sft", ["model.processor_kwargs={max_pixel: 9}"], "max_pixel"),
        ("grpo", ["ppo.ref=OTHER"], "image processor settings"),
    ],
)
def test_what_does_not_work_with_images_is_rejected_by_name(smol, tmp_path, stage, options, key):
    other = shutil.copytree(smol.source, tmp_path / "other")
    settings = json.loads((other / "preprocessor_config.json").read_text())
    (other / "preprocessor_config.json").write_text(json.dumps(settings | {"image_mean": [0, 0, 0]}))
    options = [option.replace("SOURCE", str(smol.source)).replace("OTHER", str(other)) for option in options]
    options = [option.replace("TEXTS", str(smol.data["sft"])) for option in options]
    with pytest.raises(RlhfError, match=key):
        smol.dry_run(stage, *options)


def test_pretraining_data_with_images_or_their_tokens_is_rejected(smol, tmp_path):
    text = write_rows(tmp_path / "text.jsonl", [{"text": "An <image> tag"}])
    for path, expected in ((smol.data["sft"], "has images"), (text, "<image>")):
        options = ("ppo.ptx.coef=1", f"ppo.ptx.data.path={path}")
        assert expected in smol.run(tmp_path / path.stem, "grpo", *options, refused=True)


def test_ignoring_images_covers_the_files_beside_the_data(smol, tmp_path):
    text = write_rows(tmp_path / "text.jsonl", [{"text": "Speak, speak.", "image": "gone.jpg"}])
    smol.run(tmp_path / "grpo", "grpo", "data.images=ignore", f"eval.tax_path={text}", "ppo.num_iterations=1")
    assert logged(tmp_path / "grpo", "eval_perplexity")
    pairs = write_rows(tmp_path / "pairs.jsonl", [{"prompt": "Q", "chosen": "A", "rejected": "B", "image": "gone.jpg"}])
    options = [f"evaluate.policies=[{smol.source}]", f"data.path={smol.prompts}", f"evaluate.judge.annotations={pairs}"]
    assert len(annotated_pairs(compose_stage("evaluate", [*options, "data.images=ignore"]).config)) == 1


@pytest.mark.parametrize("value", ["<PIL.Image.Image image mode=RGB>", "#VALUE!", [[{"path": "/photos/a.png"}]]])
def test_a_result_renames_an_ignored_column_that_the_reader_would_reject(value):
    assert with_ignored_images(ScoredText("Q", "A", {"image": value})) == {"ignored_image": value}


def sft_without_3d_positions(ranks, run_dir, overrides):
    with mock.patch(
        "rlhf_cli.models.vision.inputs._rope_positions", lambda body, is_image, position_ids, _: position_ids
    ):
        return run_stage("sft", ranks, run_dir, overrides, refused=True)


def test_a_run_stops_if_our_image_inputs_differ_from_the_processors(qwen, tmp_path, run_on_ranks):
    arguments = {"run_dir": str(tmp_path), "overrides": qwen.options("sft")}
    (error,) = run_on_ranks(1, f"{__name__}:sft_without_3d_positions", **arguments)
    assert "transformers" in error


def test_settings_that_give_too_many_tokens_are_rejected(smol, tmp_path):
    error = smol.run(tmp_path, "sft", "model.processor_kwargs={image_seq_len: 5}", refused=True)
    assert "model.processor_kwargs" in error


@pytest.mark.parametrize("stage", ["sft", "grpo"])
def test_the_dry_run_counts_image_tokens_and_the_tower(qwen, capsys, stage):
    qwen.dry_run(stage)
    shown = " ".join(capsys.readouterr().out.replace("│", "").split())
    assert "up to 14 image tokens" in shown
    assert re.search(r"vision tower \d", shown)


@pytest.mark.parametrize("name", [name for name in IMAGE_FAMILIES if "moe" not in name])
def test_the_planned_activations_of_a_trained_tower_are_near_what_autograd_keeps(name, tmp_path):
    folder = write_image_model(tmp_path, name)
    config = type(AutoModelForImageTextToText.from_pretrained(folder).config).from_pretrained(folder)
    config.vision_config.intermediate_size = 256
    config.vision_config.hidden_size = 64
    for setting, value in {"depth": 8, "num_hidden_layers": 8, "head_dim": 32, "embed_dim": 64}.items():
        setattr(config.vision_config, setting, value)
    model = AutoModelForImageTextToText.from_config(config).train()
    with saved_bytes(model.parameters()) as sizes:
        features = run_tower(model.model, our_processor(folder), [drawn_image(0)] * 2)
    planned = tower_bytes(config, LoadedModelConfig(train_vision="all"), torch.float32, 2, features[0].values.shape[1])
    assert planned == pytest.approx(sum(sizes.values()), rel=0.2)
