"""Every family that reads images, against its own processor and the plain model of transformers."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from transformers import AutoModelForImageTextToText, AutoTokenizer

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.data.images import load_image
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.rows import Message, PlacedImage
from rlhf_cli.data.sample import Sample
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.probes import why_not_shared
from rlhf_cli.models.lora import add_lora
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.models.save import save_model
from rlhf_cli.models.save.processor import apply_processor
from rlhf_cli.models.trainable import apply_trainable
from rlhf_cli.models.vision import features as image_features
from rlhf_cli.models.vision.features import probe_image
from rlhf_cli.models.vision.inputs import enable_images
from rlhf_cli.models.vision.processor import TESTED_MODELS
from rlhf_cli.options.schema import LoraConfig, RolloutConfig, TrainableConfig
from rlhf_cli.rollout.builtin import kernels, sampler
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import NOTHING, Request
from rlhf_cli.training.rl.forward import collate_responses, collate_shared, predict_tokens
from tests.support.image_families import IMAGE_FAMILIES, our_processor, plain_processor, write_image, write_image_model
from tests.support.rollout_cases import run_ahead, use_small_cache

CPU = torch.device("cpu")
# The parts of each prompt: a text, or the seed of an image. The first two differ in their image alone.
PROMPTS = [[0, "What?"], [3, "What?"], ["No image here"], ["A", 1, "and", 2]]
NEW_TOKENS = 6
IN_CI = ("gemma3", "idefics3", "qwen3_5", "qwen3_vl")


class Family:
    def __init__(self, name, folder):
        self.name = name
        self.folder = write_image_model(folder, name)
        self.processor = plain_processor(folder, name)
        self.plain = self.load()
        self.reserved = list(our_processor(folder).reserved_ids())
        self.prompts = [self.prompt(parts) for parts in PROMPTS]

    def load(self):
        return AutoModelForImageTextToText.from_pretrained(self.folder, dtype=torch.float32)

    def ours(self, **options):
        model = self.load()
        enable_loss(model)
        enable_images(model, our_processor(self.folder), **options)
        return model

    def prompt(self, parts):
        """The prompt, and the processor's outputs for it."""
        images = {part: write_image(self.folder, part) for part in parts if isinstance(part, int)}
        content = [
            {"type": "image", "image": load_image(images[part])} if part in images else {"type": "text", "text": part}
            for part in parts
        ]
        options = {"add_generation_prompt": True, "tokenize": True, "return_dict": True, "return_tensors": "pt"}
        inputs = self.processor.apply_chat_template([{"role": "user", "content": content}], **options)
        message = Message("user", "", images=tuple(PlacedImage(0, image) for image in images.values()))
        return Prompt(inputs["input_ids"][0].numpy().astype(np.int32), (message,), "", {}, ""), dict(inputs)

    def samples(self):
        """Two responses of different lengths to each prompt, each with the processor's outputs for the prompt."""
        rng = np.random.default_rng(0)
        responses = [rng.integers(10, 200, length).astype(np.int32) for length in (3, 5)]
        return [
            (replace(Sample.from_tokens(prompt.token_ids, response), prompt=prompt), inputs)
            for prompt, inputs in self.prompts
            for response in responses
        ]

    def plain_logprobs(self, inputs, response, suppressed=()):
        response = torch.as_tensor(response, dtype=torch.int64)[None]
        inputs = dict(inputs)
        inputs["input_ids"] = torch.cat([inputs["input_ids"], response], 1)
        del inputs["attention_mask"]
        for name in {"token_type_ids", "mm_token_type_ids"} & inputs.keys():
            inputs[name] = F.pad(inputs[name], (0, response.shape[1]))
        logits = self.plain(**inputs).logits[0, -response.shape[1] - 1 : -1]
        logits = logits.index_fill(1, torch.tensor(suppressed, dtype=torch.int64), float("-inf"))
        return logits.log_softmax(-1).gather(1, response.T)[:, 0]


def family_case(name):
    return pytest.param(name, marks=[] if name in IN_CI else pytest.mark.exhaustive)


@pytest.fixture(scope="module", params=[family_case(name) for name in (*TESTED_MODELS, "llava_next")])
def family(request, tmp_path_factory):
    return Family(request.param, tmp_path_factory.mktemp(request.param))


def test_every_supported_family_has_a_tiny_model():
    assert set(IMAGE_FAMILIES) == set(TESTED_MODELS)


@pytest.mark.parametrize("trains_tower", [False, True])
def test_logprobs_and_gradients_are_those_of_the_plain_model(family, trains_tower):
    samples, inputs = zip(*family.samples(), strict=True)
    suppressed = family.reserved if trains_tower else []
    expected = [family.plain_logprobs(x, s.response_ids, suppressed) for s, x in zip(samples, inputs, strict=True)]
    family.plain.zero_grad()
    torch.cat(expected).sum().backward()
    assert (expected[0] - expected[2]).abs().max() > 1e-3, "another image must matter"

    model = family.ours(trains_tower=trains_tower, is_sampled=trains_tower)
    rows = range(len(samples))
    batches = [collate_responses(samples, rows, pad_id=0)]
    obstacle = why_not_shared(model, model, CPU)
    assert (obstacle is None) == (not family.name.startswith(("gemma", "qwen3_5")))
    if obstacle is None:
        batches += [collate_shared(samples, rows), collate_responses(samples, rows, pad_id=0, flat=True)]
    for batch in batches:
        model.zero_grad()
        found = predict_tokens(model, batch, 1.0).logprobs
        torch.testing.assert_close(found, torch.cat(expected), atol=1e-4, rtol=0)
        found.sum().backward()
        for (name, ours), theirs in zip(model.named_parameters(), family.plain.parameters(), strict=True):
            is_text = any(part in name for part in ("language_model", "text_model", "lm_head"))
            if theirs.grad is None or not (is_text or trains_tower):
                assert ours.grad is None, name
            else:
                torch.testing.assert_close(ours.grad, theirs.grad, atol=1e-3 * theirs.grad.abs().max() + 1e-4, rtol=0)


def test_a_hybrid_keeps_packed_rows_with_images_apart(tmp_path):
    family = Family("qwen3_5", tmp_path)
    samples, inputs = zip(*family.samples()[::2], strict=True)
    batch = collate_responses(samples, range(len(samples)), pad_id=0, flat=True)
    packed = {name: getattr(batch, name) for name in ("input_ids", "position_ids", "targets", "images")}
    expected = [family.plain_logprobs(x, s.response_ids) for s, x in zip(samples, inputs, strict=True)]
    torch.testing.assert_close(family.ours()(**packed, logprobs=True).logprobs, torch.cat(expected))


def test_greedy_tokens_and_their_logprobs_are_those_of_the_plain_model(family):
    check_generation(family)


def test_queued_steps_continue_the_positions_after_an_image(qwen, monkeypatch):
    run_ahead(monkeypatch)
    check_generation(qwen)


def test_positions_after_an_image_survive_in_a_small_cache(qwen, monkeypatch):
    use_small_cache(monkeypatch, 2 * max(len(prompt.token_ids) for prompt, _ in qwen.prompts))
    check_generation(qwen, batch_size="auto")


def check_generation(family, batch_size=9):
    model = family.ours()
    options = {"max_new_tokens": NEW_TOKENS, "do_sample": False, "suppress_tokens": family.reserved}
    expected = [family.plain.generate(**x, **options)[0, len(p.token_ids) :].tolist() for p, x in family.prompts]
    requests = []
    for (prompt, _), tokens in zip(family.prompts, expected, strict=True):
        # Two are continued after a pause, and share the prompt's cache.
        for begun in (tokens[:0], tokens[:1], tokens[:2]):
            paused = NOTHING.extended(begun, [0.0] * len(begun), 0)
            requests.append(Request(prompt.token_ids, len(requests), NEW_TOKENS, paused, images=prompt.images))
    sampling = RolloutConfig(temperature=0, batch_size=batch_size)
    responses = {}
    with sampler.open_slots(model, family.processor.tokenizer, sampling, (), 0, Demand(requests, version=0)) as slots:
        slots.submit(dict(enumerate(requests)))
        while slots.is_busy:
            responses.update(slots.collect())
    for number, request in enumerate(requests):
        tokens = expected[number // 3]
        assert responses[number].token_ids.tolist() == tokens
        logprobs = family.plain_logprobs(family.prompts[number // 3][1], tokens, family.reserved).detach().numpy()
        new = slice(len(request.begun.token_ids), None)
        np.testing.assert_allclose(responses[number].logprobs[new], logprobs[new], atol=1e-4)


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return Family("qwen3_vl", tmp_path_factory.mktemp("qwen"))


def test_an_image_token_is_never_sampled(qwen):
    model = qwen.ours()

    def favor_reserved(module, inputs, logits):
        logits[..., qwen.reserved] += 100

    model.lm_head.register_forward_hook(favor_reserved)
    prompt, _ = qwen.prompts[2]
    requests = [Request(prompt.token_ids, number, NEW_TOKENS) for number in range(4)]
    responses = sampler.generate(model, qwen.processor.tokenizer, requests, RolloutConfig(), (), 0)
    assert not np.isin(np.concatenate([response.token_ids for response in responses]), qwen.reserved).any()


@pytest.mark.parametrize("chosen", [(), (0,), (0, 1, 2, 0), (1, 0, 2)], ids=["none", "few", "many", "other row's"])
def test_images_that_do_not_match_the_tokens_are_an_error(qwen, chosen):
    samples = [sample for sample, _ in qwen.samples()]
    batch = collate_responses(samples, [0, 6], pad_id=0)
    with pytest.raises(RunFailed):
        predict_tokens(qwen.ours(), batch._replace(images=tuple(batch.images[i] for i in chosen)), 1.0)


def test_a_trained_tower_gets_zero_gradients_from_a_batch_without_images(qwen):
    model = qwen.ours(trains_tower=True)
    ids = torch.arange(10, 15)[None]
    model(input_ids=ids, targets=torch.full_like(ids, IGNORED).index_fill(1, torch.tensor(3), 20)).backward()
    assert all(p.grad is not None and not p.grad.any() for p in model.model.visual.parameters())


def test_equal_frozen_towers_compute_an_image_once_and_others_do_not_share_it(qwen, monkeypatch):
    monkeypatch.setattr(image_features, "CACHE", image_features.FeatureCache(1 << 20))
    batch = collate_responses([sample for sample, _ in qwen.samples()], range(8), pad_id=0)
    policy, reference, other = (qwen.ours() for _ in range(3))
    with torch.no_grad():
        other.model.visual.merger.linear_fc2.bias += 0.5
    calls = []
    for model in (policy, reference, other):
        model.model.visual.register_forward_hook(lambda *_, model=model: calls.append(model))
    first, again, shared, own = (predict_tokens(m, batch, 1.0).logprobs for m in (policy, policy, reference, other))
    # Each tower also computes the probe image.
    assert [calls.count(model) for model in (policy, reference, other)] == [1 + 4, 1, 1 + 4]
    assert torch.equal(first, again)
    assert torch.equal(first, shared)
    assert not torch.allclose(first, own)


def test_a_frozen_tower_is_not_differentiated_under_gradient_checkpointing(tmp_path):
    family = Family("idefics3", tmp_path)
    model = family.load().train()
    enable_gradient_checkpointing(model)
    apply_trainable(model, TrainableConfig(), train_vision="connector")
    enable_loss(model)
    enable_images(model, our_processor(tmp_path), trains_tower=True)
    outputs = []
    model.model.vision_model.register_forward_hook(lambda module, inputs, output: outputs.append(output[0]))
    predict_tokens(model, collate_responses([family.samples()[0][0]], [0], pad_id=0), 1.0)
    assert [output.requires_grad for output in outputs] == [False]


def test_generation_leaves_the_adapters_and_the_kernel_of_the_tower_alone(qwen):
    model = add_lora(qwen.load(), LoraConfig(enabled=True), train_vision="all")
    enable_images(model, our_processor(qwen.folder))
    base = model.get_base_model()
    base.config._attn_implementation = "flash_attention_2"
    with kernels._merged(base), kernels.fast_decoding_attention(base):
        assert base.model.language_model.layers[0].mlp.up_proj.merged
        assert not base.model.visual.merger.linear_fc1.merged
        assert base.config.text_config._attn_implementation == "sdpa"
        assert base.config.vision_config._attn_implementation == "flash_attention_2"


def test_a_saved_size_is_not_hidden_by_the_pixel_limits_of_the_base(tmp_path):
    base = write_image_model(tmp_path / "base", "qwen3_vl")
    settings = json.loads((base / "preprocessor_config.json").read_text())
    (base / "preprocessor_config.json").write_text(json.dumps(settings | {"min_pixels": 64, "max_pixels": 4096}))
    processor = our_processor(base, size={"shortest_edge": 256, "longest_edge": 768})
    apply_processor(processor, shutil.copytree(base, tmp_path / "result"))
    assert our_processor(tmp_path / "result").num_tokens(probe_image()) == processor.num_tokens(probe_image()) <= 12


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("gemma3", {"do_pan_and_scan": True}),
        ("llava", {"crop_size": 8}),
        ("llava_next", {"do_pad": False}),
        ("qwen3_vl", {"patch_size": 8}),
        ("qwen3_vl", {"size": {"longest_edge": 9}}),
    ],
)
def test_processor_settings_that_cannot_work_are_rejected(tmp_path, name, settings):
    with pytest.raises(ModelError, match="processor_kwargs"):
        our_processor(write_image_model(tmp_path, name), **settings).expansion(probe_image())


def test_experts_that_the_base_stores_transposed_are_saved_so(tmp_path):
    base = write_image_model(tmp_path / "base", "qwen3_vl_moe", moe_intermediate_size=24)
    stored = load_file(base / "model.safetensors")
    stored = {
        name: (tensor.mT if ".experts." in name else tensor).contiguous().clone() for name, tensor in stored.items()
    }
    save_file(stored, base / "model.safetensors", {"format": "pt"})
    model = AutoModelForImageTextToText.from_pretrained(base)
    save_model(model.config, model.state_dict(), tmp_path / "result", AutoTokenizer.from_pretrained(base))
    torch.testing.assert_close(load_file(tmp_path / "result/model.safetensors"), stored, rtol=0, atol=0)


def test_a_full_cache_changes_nothing(qwen, monkeypatch):
    batch = collate_responses([sample for sample, _ in qwen.samples()], range(8), pad_id=0)
    expected = predict_tokens(qwen.ours(), batch, 1.0).logprobs
    cache = image_features.FeatureCache(2500)
    monkeypatch.setattr(image_features, "CACHE", cache)
    assert torch.equal(predict_tokens(qwen.ours(), batch, 1.0).logprobs, expected)
    assert 0 < cache.num_bytes <= 2500
