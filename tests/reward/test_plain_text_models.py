"""Published reward models read plain text as `tokenizer(text)`, and stored ones as they were trained."""

import pytest
import torch
from tokenizers import processors

from rlhf_cli.common.files import CARD_MARK
from rlhf_cli.errors import ModelError
from rlhf_cli.reward import open_reward
from tests.support.data_tokenizers import sentencepiece_like
from tests.support.handoff_models import Variant, edit_config, load_classifier, make_tokenizer, write_reward_model
from tests.support.reward_models import write_decoder, write_encoder

TEXTS = ["a floor", "a room \n"]


@torch.no_grad()
def outputs(path, tokenizer, texts, end=()):
    model = load_classifier(path)
    return torch.cat([model(torch.tensor([[*tokenizer(text).input_ids, *end]])).logits for text in texts])


def scores(path, tokenizer, texts, end=()):
    return pytest.approx(outputs(path, tokenizer, texts, end)[:, 0].tolist(), abs=1e-5)


@pytest.mark.parametrize("pattern", ["$A", "<s> $A", "<s> $A </s>"])
@pytest.mark.parametrize("jinja", [None, "{% for m in messages %}{{ m.content }}</s>{% endfor %}"])
def test_plain_text_has_the_tokens_of_the_tokenizer(tmp_path, pattern, jinja):
    tokenizer = sentencepiece_like()
    ends = [("<s>", 1), ("</s>", 2)]
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(pattern, special_tokens=ends)
    path = tmp_path / "rm"
    write_decoder(path, tokenizer=tokenizer, jinja=jinja, is_published=True)
    assert open_reward(path).score(None, TEXTS) == scores(path, tokenizer, TEXTS)
    reward = open_reward(path, template="hh")
    assert reward.score(["a"], ["b"]) == scores(path, tokenizer, ["###Human: a###Assistant: b"])
    assert "without an appended EOS" in reward.rewards.describe()["reward model"]


@pytest.mark.parametrize("append_eos", [None, False, True])
@pytest.mark.parametrize("stored", [{}, {"reward": {"mean": 0}}, {"score_token": "transformers"}], ids=str)
def test_the_option_overrides_what_the_files_show(tmp_path, stored, append_eos):
    tokenizer = sentencepiece_like()
    path = tmp_path / "rm"
    write_decoder(path, tokenizer=tokenizer, jinja="{% for m in messages %}{{ m.content }}</s>{% endfor %}")
    edit_config(path, **stored)
    has_eos = bool(stored) if append_eos is None else append_eos
    reward = open_reward(path, append_eos=append_eos)
    assert reward.score(None, TEXTS) == scores(path, tokenizer, TEXTS, [2] * has_eos)
    assert reward.score(["a"], ["b"]) == open_reward(path).score(["a"], ["b"])


@pytest.mark.parametrize("is_ours", [False, True])
def test_a_copy_of_an_earlier_adapter_is_known_by_its_card(tmp_path, is_ours):
    variant = Variant("peft", "eos")
    path = tmp_path / "rm"
    write_reward_model(path, variant)
    (path / "chat_template.jinja").unlink()
    (path / "README.md").write_text(CARD_MARK * is_ours)
    assert open_reward(path).score(None, TEXTS) == scores(path, make_tokenizer(variant), TEXTS, [1] * is_ours)


def test_an_encoder_rejects_the_option(tmp_path):
    write_encoder(tmp_path / "rm", ["bad", "good"])
    with pytest.raises(ModelError, match="append_eos"):
        open_reward(tmp_path / "rm", label="good", append_eos=True)


def test_each_output_of_a_head_can_be_read_raw(tmp_path):
    tokenizer = sentencepiece_like()
    write_decoder(tmp_path / "rm", labels=["helpful", "honest"], tokenizer=tokenizer, is_published=True)
    for label, expected in enumerate(outputs(tmp_path / "rm", tokenizer, TEXTS).T.tolist()):
        found = open_reward(tmp_path / "rm", label=label, measure="logit").score(None, TEXTS)
        assert found == pytest.approx(expected, abs=1e-5)
