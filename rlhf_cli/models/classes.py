"""Choose the transformers class that loads and saves a config: causal LM, multimodal wrapper or sequence classifier."""

from __future__ import annotations

import copy
from contextlib import suppress
from functools import cache
from typing import Any, ClassVar

import transformers
from transformers import PretrainedConfig, PreTrainedModel
from transformers.conversion_mapping import get_checkpoint_conversion_mapping
from transformers.core_model_loading import WeightRenaming
from transformers.modeling_layers import GenericForSequenceClassification
from transformers.models.auto import modeling_auto as auto

from rlhf_cli.models.architecture import is_wrapper, text_config
from rlhf_cli.models.heads.pooled_head import is_pooled, widen_head
from rlhf_cli.models.internals.of_transformers import COMMIT_HASH, IGNORED_TENSORS, build_model, ignored_tensors

CLASSIFIER = "ForSequenceClassification"
AUTO_CAUSAL_LM = "AutoModelForCausalLM"
AUTO_CLASSIFIER = "AutoModelForSequenceClassification"


def remote_class(config: PretrainedConfig, auto_name: str) -> str | None:
    """The class in the model's own code that the config registers for an Auto class, if any."""
    return (getattr(config, "auto_map", None) or {}).get(auto_name)


def is_classifier(config: PretrainedConfig) -> bool:
    """Whether the config is that of a reward model or classifier."""
    own = (remote_class(config, AUTO_CLASSIFIER) or "").rpartition(".")[2]
    return any(name.endswith(CLASSIFIER) or name == own for name in config.architectures or [])


def has_language_model(config: PretrainedConfig) -> bool:
    """Whether the config describes a decoder-only model that generates text."""
    if remote_class(config, AUTO_CAUSAL_LM):
        return True
    if config.is_encoder_decoder or text_config(config).is_encoder_decoder:
        return False
    return _is_multimodal_lm(config) or config.model_type in auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES


def auto_class(config: PretrainedConfig) -> Any:
    """The class whose `from_pretrained` and `from_config` build this config's model."""
    if is_classifier(config) and is_pooled(config):
        own = auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING.get(type(config), None)
        plain: Any = own or _generic_classifier(_language_model_class(config))
        return _pooled_classifier(plain)
    if is_classifier(config):
        if _has_own_classifier(config) or not has_language_model(config):
            return transformers.AutoModelForSequenceClassification
        return _generic_classifier(_language_model_class(config))
    if _is_multimodal_lm(config) and not remote_class(config, AUTO_CAUSAL_LM):
        return transformers.AutoModelForMultimodalLM  # AutoModelForCausalLM would drop the towers of some
    return transformers.AutoModelForCausalLM


def import_part_classes(config: PretrainedConfig) -> None:
    """Import the classes of a wrapper's language model and towers, which transformers would import while building it.

    A class that is imported inside DeepSpeed's zero.Init afterwards loses what its decorators added to `__init__`.
    """
    for name in config.sub_configs:
        if isinstance(part := getattr(config, name, None), PretrainedConfig):
            with suppress(KeyError, ValueError):  # transformers lists no class for the part, or cannot import it
                auto.MODEL_MAPPING[type(part)]
            import_part_classes(part)


def classifier_name(config: PretrainedConfig) -> str | None:
    """Name of the sequence classifier on this config's backbone, or None if none can be built."""
    if remote := remote_class(config, AUTO_CLASSIFIER):
        return remote.rsplit(".", 1)[-1]
    if _has_own_classifier(config):
        return str(auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES[config.model_type])
    if type(config) not in auto.MODEL_MAPPING or not has_language_model(config):
        return None
    language_model = _language_model_class(config)
    has_backbone_class = auto.MODEL_MAPPING[type(config)] is not language_model
    return _generic_classifier(language_model).__name__ if has_backbone_class else None


def without_towers(config: PretrainedConfig) -> PretrainedConfig:
    """The config that AutoModelForCausalLM loads: of some wrappers, such as Qwen3.5, only the language model."""
    if not is_wrapper(config) or type(config) not in auto.MODEL_FOR_CAUSAL_LM_MAPPING:
        return config
    causal_lm = auto.MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    if causal_lm.config_class is not type(text_config(config)):
        return config
    text = copy.deepcopy(text_config(config))
    text.name_or_path = config.name_or_path
    for name in ("quantization_config", COMMIT_HASH):
        if getattr(config, name, None) is not None:
            setattr(text, name, getattr(config, name))
    return text


def _is_multimodal_lm(config: PretrainedConfig) -> bool:
    """Whether the config is a wrapper's, and its checkpoint was not saved from the text-only class."""
    name = auto.MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES.get(config.model_type)
    is_text_only = any(saved != name and saved.endswith("ForCausalLM") for saved in config.architectures or [])
    return is_wrapper(config) and name is not None and not is_text_only


def _has_own_classifier(config: PretrainedConfig) -> bool:
    is_known = config.model_type in auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES
    return is_known or remote_class(config, AUTO_CLASSIFIER) is not None


def _language_model_class(config: PretrainedConfig) -> Any:
    mapping = auto.MODEL_FOR_MULTIMODAL_LM_MAPPING if _is_multimodal_lm(config) else auto.MODEL_FOR_CAUSAL_LM_MAPPING
    return mapping[type(config)]


class _GenericClassifier(GenericForSequenceClassification):
    """Adds what transformers' Auto classes and tables do for the classifiers that they know."""

    renamings: ClassVar[dict[str, str]] = {}  # of checkpoint tensors, registered for the language model's class

    @classmethod
    def from_pretrained(cls, path: str, **options: Any) -> Any:
        key_mapping = options.pop("key_mapping", {}) | cls.renamings
        return super().from_pretrained(path, key_mapping=key_mapping or None, **options)

    @classmethod
    def from_config(cls, config: PretrainedConfig, **options: Any) -> PreTrainedModel:
        options.pop("trust_remote_code", None)
        return build_model(cls, config, **options)


@cache
def _pooled_classifier(plain: type[PreTrainedModel]) -> type[PreTrainedModel]:
    """The same class with a pooled head. Its name and module stay, since transformers looks up conversions by them."""

    def initialize(self: PreTrainedModel, config: PretrainedConfig) -> None:
        plain.__init__(self, config)
        widen_head(self)

    from_config = vars(_GenericClassifier)["from_config"]
    attributes = {"__init__": initialize, "from_config": from_config, "__module__": plain.__module__}
    return type(plain.__name__, (plain,), attributes)


@cache
def _generic_classifier(language_model: type[PreTrainedModel]) -> type[PreTrainedModel]:
    """The classifier that transformers would define for this family: its backbone and a linear head `score`."""
    family = next(base for base in language_model.__mro__[1:] if issubclass(base, PreTrainedModel))
    name = language_model.__name__.rpartition("For")[0] or language_model.__name__.removesuffix("LMHeadModel")
    conversions = get_checkpoint_conversion_mapping(language_model.__name__) or []
    renamings = [conversion for conversion in conversions if isinstance(conversion, WeightRenaming)]
    attributes = {
        "renamings": {renaming.source_patterns[0]: renaming.target_patterns[0] for renaming in renamings},
        "base_model_prefix": language_model.base_model_prefix or "model",
        "config_class": language_model.config_class,
        IGNORED_TENSORS: ignored_tensors(language_model),  # draft layers, say
        # transformers renames a family's checkpoint tensors only for classes from its own modules.
        "__module__": language_model.__module__,
    }
    return type(name + CLASSIFIER, (_GenericClassifier, family), attributes)
