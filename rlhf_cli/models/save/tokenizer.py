"""Save a tokenizer as the files that it was loaded from, plus the run's tokens, pad token and chat template."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer, PreTrainedTokenizerBase

from rlhf_cli.errors import ModelError
from rlhf_cli.models.save.base import (
    copy_files,
    edited,
    find_files,
    read_settings,
    remove_files,
    tokenizer_folder,
    warn_on_failure,
)
from rlhf_cli.models.save.chat_template import add_template_files, named_templates, replace_templates
from rlhf_cli.models.save.code import code_files
from rlhf_cli.models.save.response_template import update_response_template
from rlhf_cli.store.file_names import (
    ADDED_TOKENS,
    MISTRAL_FILES,
    OTHER_VOCABULARY_FILES,
    SPECIAL_TOKENS_MAP,
    TOKENIZER_CONFIG,
    TOKENIZER_FILES,
    TOKENIZER_JSON,
    VOCABULARY_FILES,
)
from rlhf_cli.store.layout import ADAPTER, CONFIG

NOT_INHERITED = "the tokenizer is saved in the layout of the installed transformers, not of its base"
TOKEN_FIELDS = ("content", "single_word", "lstrip", "rstrip", "normalized", "special")
SETTINGS = (
    "padding_side",
    "truncation_side",
    "model_max_length",
    "split_special_tokens",
    "clean_up_tokenization_spaces",
)
EXTRA_TOKENS = "additional_special_tokens"  # extra_special_tokens in transformers 5
Tokens = dict[int, dict[str, Any]]  # added tokens by id, as tokenizer files describe them


def save_tokenizer(tokenizer: PreTrainedTokenizerBase, directory: Path, base: Path | None = None) -> None:
    """Write the tokenizer's files and check that they load back as it. A mismatch fails the run.

    Call it after config.json is written, on which the class of the loaded tokenizer depends.

    Args:
        tokenizer: With the tokens and the chat template of the run.
        directory: Where to write.
        base: The directory of the model's base. Its files are preferred to those of a merged or continued adapter,
            which may have been written by transformers.
    """
    source = None
    with warn_on_failure(NOT_INHERITED):
        source = tokenizer_folder(tokenizer)
    if base is not None and source is not None and os.path.isfile(source / ADAPTER):  # False if it is unreadable
        with suppress(Exception):  # the adapter has a tokenizer of its own
            _inherit(tokenizer, base, directory)
            return
        remove_files(directory, TOKENIZER_FILES)
    if source is not None:
        with warn_on_failure(NOT_INHERITED):
            _inherit(tokenizer, source, directory)
            return
        remove_files(directory, {*TOKENIZER_FILES} - {*VOCABULARY_FILES})
    try:
        save_new_tokenizer(tokenizer, directory)
    except OSError as error:  # some classes copy their vocabulary file; the check below reports the damage
        if error.filename is None or error.filename != getattr(tokenizer, "vocab_file", None) or error.filename2:
            raise
    with warn_on_failure("the saved tokenizer is not the one that was trained with", is_unusable=True):
        _write_added_tokens_file(_added_tokens(tokenizer), tokenizer.vocab_size, directory)
        _check(tokenizer, _load(tokenizer, directory))


def save_new_tokenizer(tokenizer: PreTrainedTokenizerBase, directory: Path) -> None:
    """Let transformers write the tokenizer, in a spelling that version 4 reads too."""
    tokenizer.save_pretrained(directory)
    _set_class(directory, _class_name(tokenizer))
    _respell(directory)


def _respell(directory: Path) -> None:
    """Replace the entries of transformers 5 that version 4 fails on."""
    with edited(directory / TOKENIZER_CONFIG) as settings:
        if settings.get("tokenizer_class") == "TokenizersBackend":
            settings["tokenizer_class"] = "PreTrainedTokenizerFast"
        if isinstance(settings.get("extra_special_tokens"), list):
            settings[EXTRA_TOKENS] = settings.pop("extra_special_tokens")


def _inherit(tokenizer: PreTrainedTokenizerBase, source: Path, directory: Path) -> None:
    own_names = [Path(name).name for name in tokenizer.vocab_files_names.values()]
    copy_files(source, directory, (*TOKENIZER_FILES, *own_names))
    code = code_files(source, [source / TOKENIZER_CONFIG])
    copy_files(source, directory, code, replace=False)  # the model's own code may be there already
    _respell(directory)
    if not read_settings(source / TOKENIZER_CONFIG).get("tokenizer_class") and not _implies_class(source, directory):
        _set_class(directory, _class_name(tokenizer))
    loaded = _load(tokenizer, directory)
    differences = _differences(tokenizer, loaded)
    if "encoding" in differences:
        # transformers also chooses the class by config.json, which an adapter lacks.
        _set_class(directory, _class_name(tokenizer))
        loaded = _load(tokenizer, directory)
        differences = _differences(tokenizer, loaded)
    if "added tokens" in differences:
        _write_added_tokens(tokenizer, loaded, directory)
    if "special tokens" in differences:
        _write_special_tokens(tokenizer, loaded, directory)
    if "settings" in differences:
        _write_settings(tokenizer, loaded, directory)
    if "chat template" in differences:
        replace_templates(directory, named_templates(tokenizer.chat_template))
    if differences & {"added tokens", "chat template"} and (directory / TOKENIZER_JSON).is_file():
        remove_files(directory, MISTRAL_FILES)
    if differences:
        _check(tokenizer, _load(tokenizer, directory))
    add_template_files(directory, named_templates(tokenizer.chat_template))
    update_response_template(directory, tokenizer)


def _write_added_tokens(tokenizer: PreTrainedTokenizerBase, stored: PreTrainedTokenizerBase, directory: Path) -> None:
    """Add the run's tokens to every file that lists added tokens. Vocabulary files such as tokenizer.model never do."""
    before = _added_tokens(stored)
    tokens = _added_tokens(tokenizer)
    for number in before.keys() & tokens.keys():
        tokens[number]["special"] |= before[number]["special"]
    changed = {number: token for number, token in tokens.items() if token != before.get(number)}
    has_json = (directory / TOKENIZER_JSON).is_file()
    if has_json:
        with edited(directory / TOKENIZER_JSON) as backend:
            listed = {token["id"]: token for token in backend["added_tokens"]}
            merged = tokens | listed | changed  # also those that loading adds: the ids must have no gaps
            backend["added_tokens"] = [{"id": number, **merged[number]} for number in sorted(merged)]
    with edited(directory / TOKENIZER_CONFIG) as settings:
        if "added_tokens_decoder" in settings:
            listed = {int(number): token for number, token in settings["added_tokens_decoder"].items()}
            merged = tokens | listed | changed
            settings["added_tokens_decoder"] = {str(number): merged[number] for number in sorted(merged)}
        elif not has_json:  # the only place for their flags; special_tokens_map.json is no longer read then
            settings["added_tokens_decoder"] = {str(number): token for number, token in tokens.items()}
            settings.update(tokenizer.special_tokens_map)
            settings[EXTRA_TOKENS] = _settings(tokenizer)[EXTRA_TOKENS]
    _write_added_tokens_file(tokens, stored.vocab_size, directory)


def _write_added_tokens_file(tokens: Tokens, vocab_size: int, directory: Path) -> None:
    """List the tokens beyond a vocabulary file in added_tokens.json, where llama.cpp's converter looks for them."""
    if find_files(directory, (ADDED_TOKENS, *VOCABULARY_FILES, *OTHER_VOCABULARY_FILES)):
        with edited(directory / ADDED_TOKENS) as listed:
            listed.update({token["content"]: number for number, token in tokens.items() if number >= vocab_size})


def _write_special_tokens(tokenizer: PreTrainedTokenizerBase, stored: PreTrainedTokenizerBase, directory: Path) -> None:
    before = stored.special_tokens_map
    changed = {role: token for role, token in tokenizer.special_tokens_map.items() if token != before.get(role)}
    for path in (directory / TOKENIZER_CONFIG, *find_files(directory, [SPECIAL_TOKENS_MAP])):
        with edited(path) as settings:
            settings.update(changed)


def _write_settings(tokenizer: PreTrainedTokenizerBase, stored: PreTrainedTokenizerBase, directory: Path) -> None:
    before = _settings(stored)
    changed = {name: value for name, value in _settings(tokenizer).items() if value != before[name]}
    with edited(directory / TOKENIZER_CONFIG) as settings:
        settings.update(changed)
        if EXTRA_TOKENS in changed and not settings.get("extra_special_tokens"):
            settings.pop("extra_special_tokens", None)  # even an empty one hides the list
    with edited(directory / SPECIAL_TOKENS_MAP) as roles:
        roles.update({name: changed[name] for name in changed.keys() & roles.keys()})


def _settings(tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    extra = sorted({str(token) for token in tokenizer.extra_special_tokens})
    return {name: getattr(tokenizer, name) for name in SETTINGS} | {EXTRA_TOKENS: extra}


def _implies_class(source: Path, directory: Path) -> bool:
    """Whether the result's config.json selects the same tokenizer class as the source's, in every version."""
    before = read_settings(source / CONFIG)
    after = read_settings(directory / CONFIG)
    return bool(after) and all(before.get(key) == after.get(key) for key in ("model_type", "tokenizer_class"))


def _set_class(directory: Path, name: str) -> None:
    with edited(directory / TOKENIZER_CONFIG) as settings:
        settings["tokenizer_class"] = name


def _class_name(tokenizer: PreTrainedTokenizerBase) -> str:
    name = type(tokenizer).__name__
    return "PreTrainedTokenizerFast" if name == "TokenizersBackend" else name


def _load(like: PreTrainedTokenizerBase, directory: Path) -> PreTrainedTokenizerBase:
    """Load as a user will. Code in the directory runs only if the run's tokenizer is made of it."""
    is_remote_code = type(like).__module__.startswith("transformers_modules.")
    loaded: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(str(directory), trust_remote_code=is_remote_code)
    return loaded


def _check(tokenizer: PreTrainedTokenizerBase, loaded: PreTrainedTokenizerBase) -> None:
    if differences := _differences(tokenizer, loaded):
        raise ModelError(f"when it is loaded again, it differs in its {' and '.join(sorted(differences))}")


def _differences(tokenizer: PreTrainedTokenizerBase, loaded: PreTrainedTokenizerBase) -> set[str]:
    ours = _describe(tokenizer, tokenizer)
    theirs = _describe(loaded, tokenizer)
    return {part for part in ours if ours[part] != theirs[part]}


def _describe(tokenizer: PreTrainedTokenizerBase, trained: PreTrainedTokenizerBase) -> dict[str, Any]:
    """Everything that decides which ids a conversation gets."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is not None:
        stored = json.loads(backend.to_str())
        encoding = [stored[part] for part in ("normalizer", "pre_tokenizer", "model", "post_processor", "decoder")]
    else:
        encoding = [type(tokenizer).__name__, tokenizer.vocab_size]
    # Loading makes every named token a special, added one, even a pad token from the ordinary vocabulary.
    added = {number: token | {"special": None} for number, token in _added_tokens(tokenizer).items()}
    if trained.pad_token_id is not None and trained.pad_token_id < trained.vocab_size:
        added.pop(trained.pad_token_id, None)
    return {
        "encoding": encoding,
        "added tokens": added,
        "special tokens": tokenizer.special_tokens_map,
        "settings": _settings(tokenizer),
        "chat template": named_templates(tokenizer.chat_template),
    }


def _added_tokens(tokenizer: PreTrainedTokenizerBase) -> Tokens:
    tokens = sorted(tokenizer.added_tokens_decoder.items())
    return {number: {field: getattr(token, field) for field in TOKEN_FIELDS} for number, token in tokens}
