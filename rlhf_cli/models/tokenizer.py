"""Tokenizers: load one or train one on the data, add the tokens that training needs, tell two apart."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal

from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoTokenizer, PreTrainedTokenizerBase, PreTrainedTokenizerFast

from rlhf_cli.common.presence import is_dir
from rlhf_cli.errors import ModelError
from rlhf_cli.models.load import check_depth, explain_load_error
from rlhf_cli.store.artifacts import Artifact, has_tokenizer, is_hub_id
from rlhf_cli.store.hub_models import HubModel, fetch_model

PAD, EOS, UNK = "<|pad|>", "<|endoftext|>", "<unk>"
SPECIAL_TOKENS = [PAD, EOS, UNK]

# A word with its inner apostrophes (don't), one white-space character, or one other character: nothing is left out, so
# the concatenated tokens are the text.
WORD_OR_CHARACTER = Regex(r"\w+(?:['’]\w+)*|\s|[^\w\s]")
ANY_CHARACTER = Regex(r"[\s\S]")


def train_tokenizer(
    kind: Literal["bpe", "word", "char"], texts: Iterable[str], vocab_size: int
) -> PreTrainedTokenizerFast:
    """Learn a vocabulary of at most `vocab_size` tokens, the special ones included.

    bpe: byte-level, decodes every text exactly. word: words, single white-space and other characters; unknown ones
    become <unk>, other text is decoded exactly. char: the same with characters.
    Raises ModelError when the vocabulary cannot be made.
    """
    options: dict[str, Any] = {"vocab_size": vocab_size, "special_tokens": SPECIAL_TOKENS, "show_progress": False}
    if kind == "bpe":
        alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
        smallest = len(alphabet) + len(SPECIAL_TOKENS)
        if vocab_size < smallest:
            raise ModelError(
                f"model.tokenizer.vocab_size: got {vocab_size}; byte-level bpe needs at least {smallest}"
                f" ({len(alphabet)} bytes and {len(SPECIAL_TOKENS)} special tokens); or use model.tokenizer.train=char"
            )
        tokenizer = Tokenizer(models.BPE())
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
        trainer: Any = trainers.BpeTrainer(initial_alphabet=alphabet, **options)
    else:
        tokenizer = Tokenizer(models.WordLevel(unk_token=UNK))
        split = WORD_OR_CHARACTER if kind == "word" else ANY_CHARACTER
        tokenizer.pre_tokenizer = pre_tokenizers.Split(split, "isolated")
        tokenizer.decoder = decoders.Fuse()
        trainer = trainers.WordLevelTrainer(**options)
    tokenizer.train_from_iterator(texts, trainer)
    if tokenizer.get_vocab_size() == len(SPECIAL_TOKENS):
        raise ModelError(f"model.tokenizer.train={kind}: the data has no text to train a vocabulary on")
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        pad_token=PAD,
        eos_token=EOS,
        unk_token=UNK,
        clean_up_tokenization_spaces=False,
        padding_side="right",
    )


def load_tokenizer(
    path: Path | str, revision: str | None = None, trust_remote_code: bool = False
) -> PreTrainedTokenizerBase:
    """The tokenizer of a local directory or hub id. Raises ModelError with what to do when there is none."""
    empty = ModelError(f"{path}: has no tokenizer files (tokenizer.json); set model.tokenizer.path to a tokenizer")
    local = Path(path).expanduser()
    if is_dir(local) and not has_tokenizer(local):
        raise empty
    try:
        folder = str(path)
        if is_hub_id(folder) and not is_dir(local):  # by name, transformers misses named templates when it is offline
            folder = str(fetch_model(HubModel(folder, revision, needs_weights=False)))
        check_depth(folder, None)  # transformers looks at the model's config, too
        tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(folder, trust_remote_code=trust_remote_code)
    except Exception as error:
        raise explain_load_error(error, path, "tokenizer") from error
    if len(tokenizer) == 0:
        raise empty
    tokenizer.name_or_path = str(path)
    tokenizer.loaded_revision = revision  # a result inherits the files of this revision
    return tokenizer


def tokenizer_of(found: Artifact, revision: str | None, trust_remote_code: bool) -> PreTrainedTokenizerBase:
    """The tokenizer of a model, or of an adapter, which may leave it to its base. revision: of a hub id."""
    if found.base is not None and has_tokenizer(Path(found.path)):
        return load_tokenizer(found.path, None, trust_remote_code)
    return load_tokenizer(*found.weights(revision), trust_remote_code)


def ensure_pad(tokenizer: PreTrainedTokenizerBase, apart: bool = False) -> bool:
    """Give the tokenizer a pad token if it has none: the eos token, since our code finds padding by lengths and masks.
    Returns whether a token was added to the vocabulary.

    apart: pad with another token than eos. For reward models, whose score transformers reads at the last token that is
    not padding. An unused token of the vocabulary is taken, so that an adapter's tokenizer still fits its base; only
    where there is none, a new one is added.
    """
    eos = tokenizer.eos_token
    if eos is None:
        raise ModelError(
            f"{tokenizer.name_or_path or 'the tokenizer'}: has no EOS token, so generation could never stop;"
            " set eos_token in its tokenizer_config.json"
        )
    if tokenizer.pad_token is None:
        tokenizer.pad_token = eos
    if not apart or tokenizer.pad_token != eos:
        return False
    unused = _unused_token(tokenizer)
    if unused is None:
        return add_pad(tokenizer)
    tokenizer.pad_token = unused
    return False


def add_pad(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Make <|pad|> the pad token unless there is one that is not eos. Returns whether the vocabulary grew."""
    if tokenizer.pad_token not in (None, tokenizer.eos_token):
        return False
    before = len(tokenizer)
    tokenizer.add_special_tokens({"pad_token": PAD})
    return len(tokenizer) > before


def _unused_token(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """A token to pad with: a special one other than bos and eos and not in the chat template, preferably one with "pad"
    in its name. Else, as for GPT-2, the last ordinary one, which is the rarest."""
    used = (tokenizer.eos_token, tokenizer.bos_token)
    special = [token.content for _, token in sorted(tokenizer.added_tokens_decoder.items()) if token.special]
    unused = [token for token in special if token not in used and token not in str(tokenizer.chat_template)]
    if unused:
        return min(unused, key=lambda token: "pad" not in token.lower())
    ordinary = (str(tokenizer.convert_ids_to_tokens(i)) for i in reversed(range(len(tokenizer))))
    return next((token for token in ordinary if _is_never_text(tokenizer, token)), None)


def _is_never_text(tokenizer: PreTrainedTokenizerBase, token: str) -> bool:
    """Whether a token's name differs from its text, as `Ġthe` does. Then the name occurs in no text, and the token can
    become a special one without changing how any text is encoded."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    return backend is not None and backend.decoder is not None and backend.decoder.decode([token]) != token


def add_extra_tokens(tokenizer: PreTrainedTokenizerBase, extra_tokens: list[str]) -> int:
    """Add tokens such as runs of white-space for code; returns how many are new.

    Raises ModelError for one that is not encoded as itself, or not decoded to itself.
    """
    added = tokenizer.add_tokens(
        [AddedToken(t, normalized=False, lstrip=False, rstrip=False, single_word=False) for t in extra_tokens if t]
    )
    for token in extra_tokens:
        # Between letters, as in a text; a tokenizer of words or characters may not know the letters themselves.
        text = f"a{token}b"
        ids = tokenizer(text, add_special_tokens=False).input_ids
        own = tokenizer.convert_tokens_to_ids(token)
        back = tokenizer.decode([own], clean_up_tokenization_spaces=False)
        if own not in ids or back != token:
            raise ModelError(
                f"model.tokenizer.extra_tokens: {token!r} does not survive this tokenizer:"
                f" {text!r} is encoded as {tokenizer.convert_ids_to_tokens(ids)}, and the token comes back as {back!r};"
                " remove it"
            )
    return int(added)


def tokenizer_digest(tokenizer: PreTrainedTokenizerBase, with_pad: bool = True, with_roles: bool = True) -> str:
    """Hex digest, equal for tokenizers that encode every text the same and have the same special tokens.
    with_pad=False: except for the pad token, which occurs in no text. with_roles=False: whichever of the special
    tokens are EOS, BOS and so on."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    special = dict(tokenizer.special_tokens_map)
    if backend is None:
        core = {"class": type(tokenizer).__name__, "vocab": tokenizer.get_vocab()}
    else:
        # Padding and truncation are settings that the last call left behind.
        core = {k: v for k, v in json.loads(backend.to_str()).items() if k not in ("padding", "truncation")}
    if not with_pad:
        special.pop("pad_token", None)
        if backend is None:
            core["vocab"].pop(PAD, None)
        else:
            core["added_tokens"] = [
                token
                for token in core["added_tokens"]
                if token["content"] != PAD and not _is_never_text(tokenizer, token["content"])
            ]
    listed = sorted((k, str(v)) for k, v in special.items()) if with_roles else []
    return hashlib.sha256(json.dumps([core, listed], sort_keys=True).encode()).hexdigest()
