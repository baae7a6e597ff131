"""Apply a source's options and its model's template to the texts that it scores. This needs no weights."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from transformers import PreTrainedModel

from rlhf_cli.data.prepare.conversations import conversation_kind, missing_marks
from rlhf_cli.data.render.builtin_templates import NONE, Template
from rlhf_cli.data.render.control_tokens import as_spelled, response_escaper
from rlhf_cli.data.render.score_token import TOKEN
from rlhf_cli.data.render.tokenize import make_encoder
from rlhf_cli.data.rows import PROMPT_ROW, Message, half_character
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.models.architecture import is_causal
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.heads.foreign_head import SCORE_TOKENS
from rlhf_cli.models.heads.pooled_head import is_pooled
from rlhf_cli.models.heads.reward_head import reads_last_token, reward_config
from rlhf_cli.models.heads.score_token import trained_on
from rlhf_cli.models.load import meta_model, num_positions
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.model.image_inputs import reserved_texts, without_reserved
from rlhf_cli.reward.model.info import (
    RewardModelInfo,
    check_reads_images,
    expected_marks,
    gets_images,
    image_template,
    inspect_model,
    score_token_of,
    source_errors,
)
from rlhf_cli.reward.model.inputs import Inputs, as_conversation, decoder_inputs, encoder_inputs
from rlhf_cli.reward.model.truncation import ImagesTooLong
from rlhf_cli.reward.source import ScoredText, describe_text


class ModelReader:
    """Turns scored texts into the inputs of one reward model.

    Args:
        model: Without its adapter. It may be on the meta device.

    Attributes:
        encoder: None for a model that pools by itself, rather than scoring at its last token.
        has_images: The data is known to have images, and the model gets them.

    Raises:
        ModelError: The tokenizer has no EOS, or the model does not fit its stored head or its options.
    """

    def __init__(self, config: RewardSourceConfig, name: str, info: RewardModelInfo, model: PreTrainedModel):
        self.config = config
        self.name = name
        self.info = info
        self.template = info.template
        self.marks = expected_marks(config, info)
        self.is_text_model = trained_on(info.found) == "text"
        self.max_length = min(info.max_length, _max_positions(model))
        self.is_pooled = is_pooled(model.config)
        self.has_images = False
        self.score_token = score_token_of(config, info)
        self.encoder = None
        # load_reward_model checks the base of an adapter, whose head may be wrapped by now.
        if is_causal(model.config) and (info.found.base is not None or reads_last_token(model)):
            self.encoder = make_encoder(info.tokenizer)
        elif getattr(info.architecture, TOKEN, None) in SCORE_TOKENS.values():
            raise ModelError(f"{config.path} is bidirectional; another tool's head is supported on causal models only")
        elif config.append_eos is not None:
            raise ModelError(f"append_eos: {config.path} does not score at its last token; remove the option")

    def expect_images(self) -> None:
        """Render images from now on, unless the source is set to get none. Raises ModelError if the model cannot."""
        if self.has_images or not gets_images(self.config):
            return
        check_reads_images(self.config, self.info)
        with source_errors(self.info.key):
            if self.encoder is None:
                raise ModelError(f"the prompts have images, but {self.config.path} does not score at its last token")
            self.template = image_template(self.config, self.info)
        self.score_token = score_token_of(self.config, self.info)  # it may now have its processor's template
        self.encoder = make_encoder(self.info.tokenizer, self.info.processor)
        self.has_images = True

    def inputs(self, texts: Sequence[ScoredText]) -> Inputs:
        """Raises DataError for text that no tokenizer takes, and for conversations that the template rejects."""
        for index, text in enumerate(texts):
            prompt = [text.prompt] if isinstance(text.prompt, str) else [message.text for message in text.prompt]
            if any(half_character(content) is not None for content in (text.response, *prompt)):
                raise DataError(
                    f"reward source {self.name!r}: invalid Unicode (half a surrogate pair) in"
                    f" {describe_text(text, index)}; correct the row or remove it"
                )
        if any(text.images for text in texts):
            self.expect_images()
        reserved = reserved_texts(self.encoder) if self.encoder and self.has_images else []
        texts = [self._as_read(text, reserved) for text in texts]
        strict_option = f"{self.info.key}.strict_template" if self.config.strict_template else ""
        template = self.template._replace(strict_option=strict_option)
        self._check_marks(template, texts)
        keeps_response = self.config.max_length is None
        try:
            if self.encoder is None:
                as_pair = self.config.type == "model"
                return encoder_inputs(self.info.tokenizer, template, texts, self.max_length, as_pair, keeps_response)
            return decoder_inputs(
                self.encoder, template, texts, self.max_length, self.score_token, self.is_pooled, keeps_response
            )
        except ImagesTooLong as error:
            key = self.info.key
            raise DataError(f"{error}; raise {key}.max_length, or shrink them with {key}.processor_kwargs") from error
        except DataError as error:
            raise DataError(f"{error}; choose another template with the reward source's `template`") from error

    def _check_marks(self, template: Template, texts: Sequence[ScoredText]) -> None:
        prompts = [text.prompt for text in texts if text.prompt and not isinstance(text.prompt, str)]
        if self.encoder is None or self.config.template != "auto" or not prompts:  # an encoder's input names the roles
            return
        if problem := missing_marks(template, set(map(conversation_kind, prompts)), f"{self.info.key}.template"):
            raise DataError(f"reward source {self.name!r}: {problem}")

    def _as_read(self, text: ScoredText, reserved: Sequence[str]) -> ScoredText:
        text = as_conversation(text, self.marks)
        if self.config.show_reasoning is False:
            text = text.without_reasoning()
        if self.config.images == "ignore":
            text = text.without_images()
        if self.is_text_model and self.template.jinja == NONE and self.encoder:
            text = text.with_messages(_with_calls_as_text)
        if reserved:
            text = without_reserved(text, reserved)
        text = self._escaped(text)
        return replace(text, prompt="") if self.config.sees == "response" else text

    def _escaped(self, text: ScoredText) -> ScoredText:
        """A dataset's text may be in the model's format, with real special tokens. A policy's never is."""
        escaper = response_escaper(self.info.tokenizer, self.template)
        if text.format is not None and text.response_ids is not None and text.message is None:
            sampled = as_spelled(text.response.removeprefix(text.opening), text.format.tokenizer, text.response_ids)
            text = replace(text, response=text.opening + sampled)
        is_generated = text.response_ids is not None or PROMPT_ROW in text.columns
        if isinstance(text.prompt, str):
            if not is_generated:
                return text
            return replace(text, response=escaper.text(text.response), opening=escaper.text(text.opening))
        if not is_generated and escaper.is_rendered(text.conversation.messages):
            return text
        return text.with_messages(escaper.message)


def reader_without_weights(config: RewardSourceConfig, name: str, number: int) -> ModelReader:
    """Return the reader of `reward.sources[number]`, from its model's config and tokenizer. Raises ModelError."""
    info = inspect_model(config, f"reward.sources[{number}]", normalize=False)
    architecture = info.architecture if is_classifier(info.architecture) else reward_config(info.architecture, None)
    options = {"trust_remote_code": True} if config.trust_remote_code else {}
    return ModelReader(config, name, info, meta_model(architecture, **options))


def _with_calls_as_text(message: Message) -> Message:
    return message._replace(content=message.text, reasoning=None, tool_calls=()) if message.tool_calls else message


def _max_positions(model: PreTrainedModel) -> int:
    """The longest input that a model has positions for, in tokens."""
    # RoBERTa and its kin count positions from behind the padding's.
    learnt = getattr(getattr(model.base_model, "embeddings", None), "position_embeddings", None)
    reserved = getattr(learnt, "padding_idx", None)
    return num_positions(model.config) - (0 if reserved is None else reserved + 1)
