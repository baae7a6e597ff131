"""The tokens, the mask and the saved template under each rule for the scored token."""

import pytest

from rlhf_cli.data.render.score_token import ScoreToken, scored_ending, tokenize_for_training
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.render.tokenize import make_encoder
from rlhf_cli.data.rows import DialogueRow, Message
from tests.support.handoff_models import ENDINGS, TOKENS, Variant, make_tokenizer


@pytest.mark.parametrize(
    ("token", "ending", "expected"),
    [
        (ScoreToken(), "newline", "<eos>"),
        (ScoreToken(), "mark", "<|end|>\n<eos>"),
        (ScoreToken("transformers"), "newline", "<eos>\n"),
        (ScoreToken("transformers", TOKENS.index("<eos>")), "eos", ""),
        (ScoreToken("before_pad", TOKENS.index("\n")), "mark", "<|end|>"),
        (ScoreToken("eos"), "newline", "<eos>"),
        (ScoreToken("eos"), "mark", "<|end|> <eos>"),
        (ScoreToken("last"), "mark", "<|end|>\n"),
        (ScoreToken("as_given"), "newline", "<eos>\n"),
    ],
)
def test_training_and_the_saved_template_end_at_the_scored_token(token, ending, expected):
    tokenizer = make_tokenizer(Variant("transformers", ending))
    encoder = make_encoder(tokenizer)
    template = resolve_template("auto", None, tokenizer)
    messages = (Message("user", "hi"), Message("assistant", "good"))
    (row,) = tokenize_for_training(encoder, template, token, [DialogueRow(messages, "row")])
    ((ids, is_response),) = row.sequences
    assert tokenizer.decode(ids[~is_response]) == f"<|turn|>uhi{ENDINGS[ending]}<|turn|>a"
    assert tokenizer.decode(ids[is_response]) == "good" + expected
    assert tokenizer.decode(scored_ending(encoder, template, token)) == expected

    tokenizer.chat_template = token.saved_templates(template, tokenizer.special_tokens_map) or template.jinja
    chat = [{"role": message.role, "content": message.content} for message in messages]
    skipped = [] if token.pad_id is None else [token.pad_id]
    assert tokenizer.apply_chat_template(chat, return_dict=False) == [*ids, *skipped]
