"""Find the format in which a reward model reads its training rows, so that its files state that format."""

from __future__ import annotations

from typing import Any

import numpy as np

from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.render.templates import TEMPLATES, Template
from rlhf_cli.data.trained_format import MOSTLY, Format, rendered_fraction, turn_marks
from rlhf_cli.models.heads.reward_head import continues_head
from rlhf_cli.options.schema import SupervisedConfig
from rlhf_cli.reward.model.unrecorded_format import with_trained_format
from rlhf_cli.store.artifacts import find
from rlhf_cli.training.run.data.first_template import has_unused_template

NUM_SAMPLED = 64


def format_of(data: PreparedComparisons, template: Template, tokenizer: Any) -> Format:
    """Texts that are already rendered in the template count as conversations."""
    train = data.labelled
    if data.templated or train.prompt_lengths.any():
        return "conversations"
    sequences = np.linspace(0, len(train.ranks) - 1, NUM_SAMPLED, dtype=int)
    texts = [tokenizer.decode(train.ids(sequence).tolist()) for sequence in sequences]
    return "conversations" if rendered_fraction(texts, turn_marks(template, tokenizer)) >= MOSTLY else "text"


def applied_template(config: SupervisedConfig, format: Format, template: Template, tokenizer: Any) -> Template:
    """Return `none` for a head that has read only plain text."""
    if format == "conversations" or template.name == "none":
        return template
    model = config.model
    has_head = model.init != "scratch" and continues_head(str(model.path), model.revision, model.trust_remote_code)
    has_template = has_head and with_trained_format(find(str(model.path)), tokenizer).template != "none"
    return template if has_template and not has_unused_template(config, tokenizer) else TEMPLATES["none"]
