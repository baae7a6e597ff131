"""Compare vLLM's responses to prompts with images with those of transformers."""

from contextlib import closing
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from transformers import AutoTokenizer

from rlhf_cli.data.images import load_image
from rlhf_cli.models.load import load_policy
from rlhf_cli.options.schema import ReadModelConfig, RolloutConfig
from rlhf_cli.options.schema.generation import RolloutVllmConfig
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.vllm import process as vllm_process
from rlhf_cli.rollout.vllm.client import VllmClient
from rlhf_cli.rollout.vllm.weights import weight_files
from tests.support.generation import generate_all
from tests.support.image_families import IMAGE_FAMILIES, our_processor, plain_processor, write_image
from tests.support.tiny_models import noisy


def compare_with_transformers(model, plain, reserved, text, request, response):
    """The largest gap to the reported log-probabilities, and the most by which another token is likelier."""
    pixels = [[load_image(image) for image in request.images]] if request.images else None
    inputs = dict(plain(text=[text], images=pixels, return_tensors="pt"))
    sampled = torch.from_numpy(response.token_ids).long()
    inputs["input_ids"] = torch.cat([inputs["input_ids"], sampled[None]], 1)
    inputs.pop("attention_mask", None)
    for name in inputs.keys() & {"token_type_ids", "mm_token_type_ids"}:
        inputs[name] = torch.nn.functional.pad(inputs[name], (0, len(sampled)))
    with torch.no_grad():
        logits = model(**inputs).logits[0, len(request.prompt) - 1 : -1].float()
    logits[:, list(reserved)] = -torch.inf
    logprobs = logits.log_softmax(-1)
    chosen = logprobs.gather(1, sampled[:, None])[:, 0]
    return float(np.abs(chosen.numpy() - response.logprobs).max()), float((logprobs.amax(1) - chosen).max())


@mock.patch.object(vllm_process, "launch_timeout", mock.Mock(return_value=280.0))  # a first start is slow
def check_greedy_responses(ranks, path, family, dtype, tensor_parallel, tolerance):
    """Compare with transformers, before and after all weights change. Returns the largest gap."""
    folder = Path(path)
    model = load_policy(ReadModelConfig(), path, getattr(torch, dtype)).eval()
    processor = our_processor(folder)
    plain = plain_processor(folder, family)
    (folder / str(ranks.rank)).mkdir()
    first, same_size, wide = (write_image(folder / str(ranks.rank), seed + 6 * ranks.rank) for seed in (0, 3, 1))
    cases = [(first,), (same_size,), (first,), (wide, first, wide), ()]
    question = "What light through yonder window breaks, and what else is there to see in it today?"
    texts = [f"u:{(IMAGE_FAMILIES[family]['placeholder'] + 'and') * len(images)}{question}" for images in cases]
    requests = []
    for text, images in zip(texts, cases, strict=True):
        ids = plain(text=[text], images=[[load_image(image) for image in images]] if images else None)["input_ids"]
        requests.append(Request(np.array(ids[0], np.int32), len(requests), 8, images=images))
    config = RolloutConfig(temperature=0, batch_size=3, vllm=RolloutVllmConfig(tensor_parallel=tensor_parallel))
    tokenizer = AutoTokenizer.from_pretrained(path)
    reserved = processor.reserved_ids()
    gaps = []
    with closing(VllmClient(model, tokenizer, config, ranks, folder / "vllm", 400, [0], processor)) as client:
        for seed in (1, 2):
            with weight_files(noisy(model, seed, scale=0.1), ranks, with_towers=True) as files:
                client.load_weights(files)
            responses = generate_all(client, requests, config, [])
            for case in zip(texts, requests, responses, strict=True):
                gaps += compare_with_transformers(model, plain, reserved, *case)
            assert responses[0].logprobs[0] != responses[1].logprobs[0], "the same tokens with another image"
    assert max(gaps) < tolerance, gaps
    return max(gaps)
