"""Reward models score prompts with images as the plain model does, or reject them by name."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from rlhf_cli.data.images import image_ref
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import Message, PlacedImage
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.distributed.frozen import load_frozen
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.models.policy import open_tokenizer
from rlhf_cli.options.schema import ReadModelConfig, RewardConfig, build
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.model.source import load_classifier
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText, response_format, scored_response
from tests.support.image_families import our_processor, write_image
from tests.support.image_reward_models import Family
from tests.support.reward_models import write_decoder

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def family(tmp_path_factory):
    return Family(tmp_path_factory.mktemp("idefics3"), "idefics3")


def text(*images, question="What is it?", response="A cat."):
    message = Message("user", question, images=tuple(PlacedImage(0, image) for image in images))
    return ScoredText((message,), response, source="rows.jsonl:3")


def config(path, **options):
    return build(RewardConfig, {"sources": [{"path": str(path), **options}]})


def scores(path, texts, **options):
    return open_rewards(config(path, **options), CPU).score(texts).total.tolist()


@pytest.mark.parametrize("name", ["idefics3", "qwen3_vl", "gemma3", "gemma4", "qwen2_5_vl", "glm4v", "llava"])
@pytest.mark.exhaustive_cases("gemma3", "qwen2_5_vl", "glm4v", "llava")
def test_scores_equal_those_of_the_plain_model(tmp_path, name):
    family = Family(tmp_path, name)
    a, b, c = (write_image(tmp_path, seed) for seed in (0, 3, 1))
    texts = [text(a), text(b), text(), text(c, a, question="Which of the two?")]
    texts += [text(c, a, question="Which of the two?", response=response) for response in ("The first.", "A cow.")]
    expected = [family.score(family.inputs(each)) for each in texts]
    assert abs(expected[0] - expected[1]) > 1e-4
    assert scores(family.path, texts) == pytest.approx(expected, abs=1e-5)


def test_a_sampled_response_follows_the_prompt_of_the_reward_models_own_processor(tmp_path):
    family = Family(tmp_path, "qwen3_vl")
    tokenizer, template = open_tokenizer(ReadModelConfig(path=str(family.policy)), "auto")
    asked = text(write_image(tmp_path, 1), response="the")
    larger = our_processor(family.policy, size={"shortest_edge": 2048, "longest_edge": 4096})
    prompt_ids = encode_prompt(make_encoder(tokenizer, larger), template, asked.prompt)
    letters = np.array(tokenizer.convert_tokens_to_ids(list("the")), np.int32)
    sample = Sample.from_response(Prompt(prompt_ids, asked.prompt, "", {}, ""), Response(letters, "the", 3, "length"))
    inputs = family.inputs(asked)
    assert inputs["input_ids"].shape[1] < len(prompt_ids)
    expected = family.score(inputs)
    texts = [scored_response(sample, response_format(tokenizer, template))]
    family.model.config.reward = {"mean": 0.0, "std": 1.0}  # as a model of `rlhf rm`
    family.model.config.save_pretrained(family.path)
    assert scores(family.path, texts) == pytest.approx([expected], abs=1e-5)


def test_truncation_drops_text_and_keeps_the_image(family, tmp_path):
    long = text(write_image(tmp_path, 0), question="ab" + "x" * 60 + "cd", response="no")
    inputs = family.inputs(text(*long.images, question="abcd", response="no"))
    max_length = inputs["input_ids"].shape[1]
    assert scores(family.path, [long], max_length=max_length) == pytest.approx([family.score(inputs)], abs=1e-5)
    with pytest.raises(DataError, match=r"rows.jsonl:3: .* 7 tokens.*sources\[0\].max_length"):
        scores(family.path, [long], max_length=7)


def test_an_image_token_in_a_response_is_read_as_text(family, tmp_path):
    image = write_image(tmp_path, 0)
    spelled = [text(image, response="an <image>"), text(response="an <image>"), ScoredText("an <ima", "ge>")]
    ordinary = [text(image, response="an _image>"), text(response="an _image>"), ScoredText("an _ima", "ge>")]
    assert scores(family.path, spelled) == scores(family.path, ordinary)


def test_a_model_that_cannot_read_images_is_rejected_unless_it_gets_none(family, tmp_path):
    write_decoder(tmp_path / "rm")
    with_image = [text(write_image(tmp_path, 0))]
    checks = [
        lambda: open_rewards(config(tmp_path / "rm"), None).expect_data((), has_images=True),
        lambda: scores(tmp_path / "rm", with_image),
    ]
    for check in checks:
        with pytest.raises(ModelError, match=r"llama.*reward.sources\[0\].images=ignore"):
            check()
    with pytest.raises(ModelError, match=r"sources\[0\].template.*chatml"):
        open_rewards(config(family.path, template="chatml"), None).expect_data((), has_images=True)
    for options in ({"images": "ignore"}, {"sees": "response"}):
        open_rewards(config(tmp_path / "rm", **options), None).expect_data((), has_images=True)
        assert scores(tmp_path / "rm", with_image, **options) == scores(tmp_path / "rm", [text()], **options)


def test_python_callers_give_image_parts(family, tmp_path):
    image = write_image(tmp_path, 0)
    scorer = open_reward(family.path, device="cpu")
    expected = family.score(family.inputs(text(image)))
    assert scorer.score([[text(image).prompt[0].as_dict()]], ["A cat."]) == pytest.approx([expected], abs=1e-5)
    with pytest.raises(DataError, match=r"prompts\[0\]"):
        scorer.score([[{"role": "user", "content": [{"type": "image"}]}]], ["A cat."])


def sharded_scores(ranks, path, image):
    """Rank 0 scores two batches with images, and rank 1 one batch without."""
    frozen = []

    def load(source, info, device):
        frozen.append(load_frozen(lambda place: load_classifier(source, info, place), "shard", ranks))
        return frozen[0].module

    rewards = open_rewards(replace(config(path), batch_size=1), CPU, load)
    rewards.expect_data((), has_images=True)
    with frozen[0].gathered():
        return rewards.score([text()] if ranks.rank else [text(image_ref(Path(image)))] * 2).total.tolist()


@pytest.mark.distributed
def test_a_sharded_model_scores_images_on_one_rank_only(family, tmp_path, run_on_ranks):
    image = write_image(tmp_path, 0)
    first, second = run_on_ranks(2, f"{__name__}:sharded_scores", path=str(family.path), image=image.path)
    expected = [family.score(family.inputs(each)) for each in (text(image), text(image), text())]
    assert first + second == pytest.approx(expected, abs=1e-5)
