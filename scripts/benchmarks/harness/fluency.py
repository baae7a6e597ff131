"""A reward function that measures fluency with a language model."""

from collections.abc import Sequence

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "HuggingFaceTB/SmolLM2-135M"
BATCH_SIZE = 8


@torch.inference_mode()
def response_loss(prompts: Sequence[str], responses: Sequence[str]) -> list[float | None]:
    """Return each response's mean loss after its prompt, in nats per token, or None if it is empty."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="right")
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    texts = [prompt + response for prompt, response in zip(prompts, responses, strict=True)]
    means = []
    for start in range(0, len(texts), BATCH_SIZE):
        rows = slice(start, start + BATCH_SIZE)
        inputs = tokenizer(texts[rows], padding=True, return_offsets_mapping=True, return_tensors="pt")
        logits = model(inputs.input_ids[:, :-1]).logits
        for row, prompt in enumerate(prompts[rows]):
            in_response = inputs.offset_mapping[row, 1:, 1] > len(prompt)
            loss = torch.nn.functional.cross_entropy(logits[row, in_response], inputs.input_ids[row, 1:][in_response])
            means.append(loss.item() if in_response.any() else None)
    return means
