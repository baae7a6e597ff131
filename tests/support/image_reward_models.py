"""Tiny reward models that read images, and their scores computed with transformers."""

import shutil

import torch

from rlhf_cli.data.images import load_image
from rlhf_cli.models.heads.reward_head import load_reward_model
from rlhf_cli.options.schema import ReadModelConfig
from tests.support.image_families import plain_processor, write_image_model


class Family:
    """A tiny policy, a reward model on it, and the plain computation of its scores."""

    def __init__(self, folder, name):
        self.policy = write_image_model(folder / "policy", name)
        self.model = load_reward_model(ReadModelConfig(), self.policy, torch.float32, None, seed=1).eval()
        self.path = shutil.copytree(self.policy, folder / "rm")
        self.model.save_pretrained(self.path)
        self.processor = plain_processor(self.path, name)

    def inputs(self, text):
        messages = [message.as_dict() for message in text.conversation.messages]
        rendered = self.processor.tokenizer.apply_chat_template(messages, tokenize=False)
        images = [[load_image(image) for image in text.images]] if text.images else None
        return self.processor(text=[rendered], images=images, return_tensors="pt")

    @torch.no_grad()
    def score(self, inputs):
        return self.model.score(self.model.base_model(**inputs).last_hidden_state[0, -1]).item()
