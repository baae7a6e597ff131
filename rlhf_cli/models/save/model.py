"""Write a full model, from a gathered state dict, as transformers' Auto classes read it.

A result differs from its base in these ways:
- `config.json` gets the dtype, a grown vocabulary, untied embeddings, and a reward model's class and labels.
  `use_cache` is turned on.
- `generation_config.json` gets the stop tokens. Its sampling settings stay, so a greedy base stays greedy.
- The tokenizer gets the added tokens. A policy without a pad token uses EOS.
- The run's template goes into `chat_template.jinja`, and wherever the base stores its own.

The saved config and tokenizer are loaded back and compared with those of training. If they differ, the run warns and
saves them as the installed transformers does.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from safetensors.torch import save_file
from torch import Tensor
from transformers import GenerationConfig, PretrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

from rlhf_cli.common.files import directory_aside
from rlhf_cli.common.hidden_package import hidden_package
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.router import restore_router_outputs
from rlhf_cli.models.save.base import copy_files, model_folder, warn_on_failure
from rlhf_cli.models.save.chat_template import update_processor_templates
from rlhf_cli.models.save.code import code_files
from rlhf_cli.models.save.config import inherit_config, is_whole_base
from rlhf_cli.models.save.processor import StoredProcessor, apply_processor
from rlhf_cli.models.save.rope import add_old_rope_keys
from rlhf_cli.models.save.shards import shards_as_in_base, write_shards
from rlhf_cli.models.save.tensors import as_in_base, stored_files
from rlhf_cli.models.save.token_ids import TokenIds, write_generation_config
from rlhf_cli.models.save.tokenizer import save_tokenizer
from rlhf_cli.store.file_names import LICENSE_FILES, PROCESSOR_FILES, PROCESSOR_TEMPLATE
from rlhf_cli.store.layout import CONFIG


def save_model(
    config: PretrainedConfig,
    state_dict: dict[str, Tensor],
    directory: Path,
    tokenizer: PreTrainedTokenizerBase,
    generation_config: GenerationConfig | None = None,
    stop: str | Sequence[str] | None = None,
    max_shard_size: str | None = None,
    reward: Mapping[str, Any] | None = None,
    check: Callable[[Path], None] | None = None,
    processor: StoredProcessor | None = None,
) -> None:
    """Write weights, config, tokenizer, chat template and, of a causal LM, the generation settings.

    The base is what `config` and `tokenizer` were loaded from. The directory appears complete or not at all.

    Args:
        config: The config of the trained model.
        state_dict: Every parameter and buffer by name, unsharded, on the CPU; of tied names one is enough.
        directory: Where to write.
        tokenizer: With the tokens and the chat template of the run.
        generation_config: The settings to save if the base has no generation_config.json.
        stop: The template's stop strings; generation ends at those that are one token.
        max_shard_size: Maximum size of a weight file. None: that of the base's files, or else 5GB.
        reward: Statistics of a reward model's scores (mean, std, labels ...), stored as config.reward.
        check: Called with the directory before it gets its final name; an exception discards it.
        processor: Its settings replace those of the base.
    """
    config = copy.deepcopy(config)
    config.use_cache = True
    restore_router_outputs(config)
    if reward is not None:
        assert is_classifier(config), "only a sequence classifier has scores"
        config.reward = dict(reward)
    rows = config.get_text_config().vocab_size
    assert len(tokenizer) <= rows, f"{len(tokenizer)} tokens for {rows} rows of embeddings"
    base = None
    ids = TokenIds(tokenizer, config, None)
    with warn_on_failure("the base cannot be read, so the result has the layout of the installed transformers"):
        folder = model_folder(config)
        ids = TokenIds(tokenizer, config, folder)
        base = folder
    shell = _checked_shell(config, state_dict)
    ids.update_config(shell.config)
    with directory_aside(directory) as aside:
        _write_weights_and_config(shell, state_dict, base, aside, max_shard_size)
        if not is_classifier(config):
            write_generation_config(aside, base, generation_config, ids, stop)
        save_tokenizer(tokenizer, aside, base)
        if base is not None:
            with warn_on_failure("some of the base's files are missing from the result", is_unusable=True):
                _copy_other_files(shell.config, base, aside)
        if processor is not None:
            apply_processor(processor, aside)
        if check is not None:
            check(aside)


def save_without_weights(
    config: PretrainedConfig,
    directory: Path,
    tokenizer: PreTrainedTokenizerBase,
    processor: StoredProcessor | None = None,
) -> None:
    """Write the files of `save_model` that a dry run reads, and a weight file without tensors."""
    base = model_folder(config)
    config.save_pretrained(directory)
    save_file({}, directory / "model.safetensors")
    save_tokenizer(tokenizer, directory, base)
    if base is not None:
        _copy_other_files(config, base, directory)
    if processor is not None:
        apply_processor(processor, directory)


def _checked_shell(config: PretrainedConfig, state_dict: dict[str, Tensor]) -> PreTrainedModel:
    """The model on the meta device. It knows which names are tied, and how a config names its class."""
    shell = meta_model(config, dtype=next(t.dtype for t in state_dict.values() if t.is_floating_point()))
    expected = shell.state_dict()
    missing = expected.keys() - state_dict.keys() - shell.all_tied_weights_keys.keys()
    assert not missing, f"parameters that were not gathered: {sorted(missing)[:3]}"
    wrong = [name for name, t in state_dict.items() if name not in expected or t.shape != expected[name].shape]
    assert not wrong, f"names or shapes that the model does not have: {wrong[:3]}"
    shell.generation_config = GenerationConfig()  # valid, whatever the config says; it is replaced afterwards
    return shell


def _write_weights_and_config(
    shell: PreTrainedModel,
    state_dict: dict[str, Tensor],
    base: Path | None,
    directory: Path,
    max_shard_size: str | None,
) -> None:
    named = None
    with warn_on_failure("the tensors are saved under the installed transformers' names, not the base's"):
        if base is not None and is_whole_base(shell.config, base):
            named = as_in_base(shell, state_dict, base)
    shards = None
    with warn_on_failure("the tensors are split into other files than the base's"):
        if base is not None and named is not None:
            shards = shards_as_in_base(named, stored_files(base), max_shard_size)
    tensors = dict(state_dict) if named is None else named
    with hidden_package("deepspeed"):  # accelerate would import it, for seconds, to see if `shell` is its engine
        shell.save_pretrained(
            directory,
            state_dict={} if shards else tensors,
            max_shard_size=max_shard_size or "5GB",
            save_original_format=named is None,
        )
    if shards:
        write_shards(shards, directory)
    with warn_on_failure("config.json is saved in the installed transformers' spelling, which older ones may misread"):
        if base is not None and is_whole_base(shell.config, base):
            inherit_config(shell.config, base, directory)
    with warn_on_failure("transformers 4 may misread the rotary settings in config.json"):
        add_old_rope_keys(shell.config, directory)


def _copy_other_files(config: PretrainedConfig, base: Path, directory: Path) -> None:
    """Copy the license, the processor's settings, and the code that the config or the processor refers to."""
    copy_files(base, directory, LICENSE_FILES)
    if is_whole_base(config, base):
        copy_files(base, directory, (*PROCESSOR_FILES, PROCESSOR_TEMPLATE))
        update_processor_templates(base, directory)
    code = code_files(base, [directory / name for name in (CONFIG, *PROCESSOR_FILES)])
    copy_files(base, directory, code, replace=False)
