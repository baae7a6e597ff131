"""vLLM generates from prompts with images. The server is the real one, around tests/support/stand_in_vllm.py."""

import base64
import json
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file

from rlhf_cli.commands import install_vllm as installer
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.images import image_ref
from rlhf_cli.errors import ConfigError, DataError, RunFailed
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.options.schema import LoraConfig, ReadModelConfig, RolloutConfig
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.rollout.request import NOTHING, Request
from rlhf_cli.rollout.stops import make_stops
from rlhf_cli.rollout.vllm import process as vllm_process
from rlhf_cli.rollout.vllm.client import open_vllm
from rlhf_cli.rollout.vllm.generation import VllmGeneration
from rlhf_cli.rollout.vllm.images import check_images, encoded_pixels
from rlhf_cli.rollout.vllm.memory import VllmNeeds
from rlhf_cli.rollout.vllm.weights import tied_head_name
from tests.support.generation import generate_all
from tests.support.image_families import our_processor, plain_processor, write_image, write_image_model
from tests.support.image_vllm import check_greedy_responses
from tests.support.installed_vllm import write_planned_python
from tests.support.rl_cases import COMMON, function
from tests.support.stage_cases import run_stage
from tests.support.stand_in_vllm import ForkedServer, write_python
from tests.support.tiny_models import noisy
from tests.support.vllm_cases import sent_weights

with_stand_in = mock.patch.object(vllm_process, "subprocess", SimpleNamespace(Popen=ForkedServer, DEVNULL=None))


@pytest.fixture(scope="module")
def policy(tmp_path_factory):
    return write_image_model(tmp_path_factory.mktemp("policy"))


@with_stand_in
def greedy_with_stand_in(ranks, path):
    check_greedy_responses(ranks, path, "idefics3", "float32", 1, 1e-5)


@pytest.mark.distributed
def test_responses_are_those_of_transformers_after_each_change_of_weights(policy, run_on_ranks):
    run_on_ranks(1, f"{__name__}:greedy_with_stand_in", path=str(policy))


@with_stand_in
def run_with_stand_in(ranks, stage, run_dir, words):
    run_stage(stage, ranks, run_dir, words)


def engine_words(folder):
    return ["generation.engine=vllm", f"generation.vllm.python={write_python(folder / 'python')}"]


@pytest.fixture
def words(policy, tmp_path):
    rows = [
        {"prompt": [{"role": "user", "content": "What?"}], "images": [write_image(tmp_path, i).path]} for i in range(5)
    ]
    rows.append({"prompt": [{"role": "user", "content": "And without?"}]})
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return [
        f"model.path={policy}",
        f"data.path={tmp_path / 'prompts.jsonl'}",
        "model.processor_kwargs={size: {longest_edge: 16}}",
        "generation.max_new_tokens=5",
        "generation.batch_size=3",
        "logging.progress=none",
    ]


@pytest.mark.distributed
def test_generate_gives_the_greedy_responses_of_the_built_in_engine(words, run_on_ranks, tmp_path):
    responses = {}
    for engine in ("own", "vllm"):
        case = [*words, "generation.temperature=0", *(engine_words(tmp_path) if engine == "vllm" else ())]
        run_on_ranks(1, f"{__name__}:run_with_stand_in", stage="generate", run_dir=str(tmp_path / engine), words=case)
        lines = (tmp_path / engine / "responses.jsonl").read_text().splitlines()
        responses[engine] = [json.loads(line)["response"] for line in lines]
    assert responses["vllm"] == responses["own"]
    assert len(set(map(str, responses["own"]))) > 2


@pytest.mark.distributed
def test_grpo_agrees_with_vllm_while_the_tower_is_trained(words, run_on_ranks, tmp_path):
    reward = function(tmp_path / "reward.py", "float(sum(map(ord, str(response))) % 7)")
    words += [*COMMON, f"reward.sources=[{reward}]", *engine_words(tmp_path), "optim.lr=0.01"]
    words += ["grpo.num_iterations=3", "grpo.rollout_batch_size=8", "grpo.samples_per_prompt=2"]
    words += ["lora=r16", "model.train_vision=all"]
    run_on_ranks(1, f"{__name__}:run_with_stand_in", stage="grpo", run_dir=str(tmp_path / "run"), words=words)
    gaps = [line["rollout/logprob_gap"] for line in read_metrics(tmp_path / "run") if "rollout/logprob_gap" in line]
    assert len(gaps) == 3
    assert max(gaps) < 1e-5


@with_stand_in
def with_other_tokens(ranks, path, num_tokens):
    """The error for a prompt that has this many image tokens, where the processor makes 4."""
    folder = Path(path)
    processor = our_processor(folder)
    prompt = np.array([5, *[processor.token_id] * num_tokens, 6], np.int32)
    request = Request(prompt, 0, 2, images=(write_image(folder, 1),))
    config = RolloutConfig()
    tokenizer = plain_processor(folder, "idefics3").tokenizer

    def load():
        return load_policy(ReadModelConfig(), path, torch.float32)

    engine = open_vllm(load, tokenizer, config, ranks, folder / "vllm", 64, [0], processor)
    with pytest.raises(RunFailed) as raised, engine as client, closing(client):
        generate_all(client, [request], config, [])
    return str(raised.value)


@pytest.mark.distributed
@pytest.mark.parametrize("num_tokens", [3, 5])
def test_other_image_tokens_than_ours_end_the_run(num_tokens, policy, run_on_ranks):
    (error,) = run_on_ranks(1, f"{__name__}:with_other_tokens", path=str(policy), num_tokens=num_tokens)
    assert "4 image tokens" in error
    assert "32x16" in error


@pytest.mark.parametrize("family", ["qwen3_vl_moe", "gemma3", "gemma4", "mistral3", "qwen2_5_vl", "llava"])
def test_with_images_the_weights_are_those_of_the_published_class(family, tmp_path):
    model = load_policy(ReadModelConfig(), write_image_model(tmp_path / "base", family), torch.float32)
    model = noisy(add_lora(model, LoraConfig(enabled=True, r=4)), seed=1)
    sent = sent_weights(model, with_towers=True)
    if tied_head := tied_head_name(model, with_towers=True):
        del sent[tied_head]
    model.merge_and_unload().save_pretrained(tmp_path / "saved")
    saved = load_file(tmp_path / "saved" / "model.safetensors")
    # transformers saves CLIP and SigLIP towers and Qwen3-VL's experts as it holds them, and not as they are published.
    if family in ("gemma3", "llava"):
        saved = {name.replace("vision_tower.", "vision_tower.vision_model."): tensor for name, tensor in saved.items()}
    saved |= {name: tensor.mT for name, tensor in saved.items() if ".experts." in name}
    torch.testing.assert_close(sent, saved)


def test_prompts_wait_for_room_in_vllm_and_keep_their_tokens_over_a_pause(tmp_path):
    images = [write_image(tmp_path, seed) for seed in range(3)]
    begun = NOTHING.extended([1], [-0.5], 3)
    requests = {
        key: Request(np.array([2]), key, 9, begun, priority=key // 2, images=(images[key // 2],)) for key in range(6)
    }
    process = mock.Mock()
    generation = VllmGeneration(process, make_stops((b"a", b"b", b"c"), (), frozenset([0])), 64, 4, window=2)

    def sent():
        calls = [call.kwargs for call in process.send.call_args_list if call.kwargs]
        return [(call["requests"], call["images"], list(call["pixels"])) for call in calls]

    def group(number):
        digests = [images[number].digest]
        return [(key, [2, 1], 8, number) for key in (2 * number, 2 * number + 1)], digests, digests

    def message(key, is_finished):
        return {
            "key": key,
            "token_ids": [int(not is_finished)],
            "logprobs": [-1.0],
            "num_cached": 0,
            "is_finished": is_finished,
        }

    generation.submit(requests)
    assert sent() == [group(0)]
    process.receive.side_effect = [message(0, True), {}]
    assert [key for key, _ in generation.collect()] == [0]
    assert sent() == [group(0), group(1)]
    process.receive.side_effect = [*(message(key, False) for key in (1, 2, 3)), {"done": True, "weight_loads": 1}]
    paused = {key: sampled.token_ids.tolist() for key, sampled in generation.pause().items()}
    assert paused == {1: [1, 1], 2: [1, 1], 3: [1, 1], 4: [1], 5: [1]}


def test_pixels_are_upright_and_opaque_and_an_edited_file_is_noticed(tmp_path):
    pixels = Image.frombytes("RGBA", (2, 1), bytes([9, 8, 7, 255, 0, 0, 0, 0]))
    exif = Image.Exif()
    exif[0x0112] = 6  # to be turned clockwise
    pixels.save(tmp_path / "a.png", exif=exif)
    image = image_ref(tmp_path / "a.png")
    assert encoded_pixels([image]) == {image.digest: (1, 2, base64.b64encode(bytes([9, 8, 7, 255, 255, 255])).decode())}
    pixels.save(tmp_path / "a.png")
    with pytest.raises(DataError, match=r"a\.png"):
        encoded_pixels([image])


def python_that_exits(path, code):
    path.write_text(f"#!/bin/sh\nexit {code}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(
    ("family", "kwargs", "on_gpu", "has_torchvision", "named"),
    [
        ("mistral3", {}, True, False, "torchvision"),
        ("mistral3", {}, False, True, None),
        ("gemma3", {}, False, True, "CPU"),
        ("gemma3", {}, True, True, None),
        ("idefics3", {}, False, False, None),
        ("gemma4", {}, False, True, "CPU"),
        ("llava_next", {}, True, True, "llava_next"),
        ("idefics3", {"max_image_size": {"longest_edge": 8}}, True, True, "max_image_size is 8"),
    ],
)
def test_what_vllm_cannot_read_is_rejected(family, kwargs, on_gpu, has_torchvision, named, tmp_path):
    processor = our_processor(write_image_model(tmp_path, family), **kwargs)
    settings = VllmConfig(python=python_that_exits(tmp_path / "python", int(not has_torchvision)))
    if named is None:
        assert check_images(settings, processor, on_gpu) is None
        return
    with pytest.raises(ConfigError, match=named) as raised:
        check_images(settings, processor, on_gpu)
    assert [problem.key for problem in raised.value.problems] == ["generation.engine"]


def test_the_memory_plan_counts_the_tower_and_its_activations(policy):
    config = transformers.AutoConfig.from_pretrained(policy)
    text, images = (VllmNeeds(VllmConfig(), config, torch.bfloat16, 64, has_images=flag) for flag in (False, True))
    stored = load_file(policy / "model.safetensors")
    tower = 2 * sum(tensor.numel() for name, tensor in stored.items() if "vision" in name or "connector" in name)
    assert images.weights == text.weights + tower
    # 65,536 patches with 4 x 16 values for attention and 2 x 16 for the MLP, and 8,192 features of width 32.
    assert images.minimum == text.minimum + tower + 2 * (65536 * 96 + 8192 * 32)


@pytest.mark.parametrize(
    ("imports", "is_emptied", "is_removed"),
    [("true", False, False), ('grep -qv "^#" "$MODULE" && exit 1', True, False), ("exit 1", True, True)],
    ids=["works", "repaired", "broken"],
)
def test_install_vllm_keeps_a_torchvision_that_imports(imports, is_emptied, is_removed, tmp_path, monkeypatch):
    module = tmp_path / "lib/python3.12/site-packages/torchvision/_meta_registrations.py"
    module.parent.mkdir(parents=True)
    module.write_text("register()\n")
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(
        f'#!/bin/sh\necho "$*" >> {tmp_path}/calls\ncase "$*" in *"import torchvision"*) {imports} ;; esac\nexit 0'
    )
    python.chmod(0o755)
    monkeypatch.setenv("MODULE", str(module))
    installer._install(str(python), tmp_path, installer.BUILDS["cpu"])
    assert ("register()" not in module.read_text()) == is_emptied
    removed = [line for line in (tmp_path / "calls").read_text().splitlines() if "uninstall" in line]
    assert any("torchvision" in line for line in removed) == is_removed


def test_auto_chooses_the_built_in_engine_where_vllm_cannot_read_the_images(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # or the stand-in for Python would need build tools
    processor = our_processor(write_image_model(tmp_path, "qwen3_vl"))
    python = write_planned_python(tmp_path / "python")
    words = [f"model.path={tmp_path}", "data.path=prompts.jsonl", "generation.engine=auto"]
    config = compose_stage("generate", [*words, f"generation.vllm.python={python}"]).config
    assert choose_engine(config, True, [None])[0] == "vllm"
    engine, why = choose_engine(config, True, [processor])
    assert engine == "own"
    assert "torchvision" in why
