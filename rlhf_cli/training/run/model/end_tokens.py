"""Find the tokens with which a policy and another model, its teacher or reference, end a turn.

A base model ends with its EOS where its instruction-tuned version ends with the chat template's mark. Compared token by
token, the policy would be penalized for ending at all. So the tokens that stop it count as one outcome.

A token that only ends a tool call stays distinct. If the teacher ends a turn with a token that would not stop the
student, the student's end token gets the larger of the two probabilities.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from transformers import GenerationConfig

from rlhf_cli.data.render.renderer import ANSWER, ASKED, renderer_for
from rlhf_cli.data.render.templates import Template, resolve_template
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Sample
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.start import Start, find_start, policy_config


class EndTokens(NamedTuple):
    """The end tokens of two models. The default is for models that can be compared token by token.

    Attributes:
        policy: Those that end the policy's response and count as one outcome, with the chat template's first.
        reference_only: Those that end the reference's response, but would not stop the policy.
        unexpected: Those of `policy` that neither the template nor the reference puts between two turns.
    """

    policy: tuple[int, ...] = ()
    reference_only: tuple[int, ...] = ()
    unexpected: tuple[int, ...] = ()

    @property
    def ids(self) -> tuple[int, ...]:
        return self.policy + self.reference_only

    def for_reference(self, sample: Sample) -> Sample:
        """An episode with the template's end of turn, since the reference may take another for a document's end."""
        if sample.episode is None or not self.unexpected:
            return sample
        ids = sample.response_ids.copy()
        ids[sample.loss_mask & np.isin(ids, self.unexpected)] = self.policy[0]
        return replace(sample, response_ids=ids)


def find_end_tokens(config: RlConfig, bundle: TokenizerBundle, say: Callable[[str], None]) -> EndTokens:
    """Find and report the end tokens from tokenizers and configs. The models must have the same vocabulary."""
    named = config.models.reference
    if named is None:
        return EndTokens()
    artifact = find(named)
    tokenizer = tokenizer_of(artifact, None, config.model.trust_remote_code)
    template = bundle.template
    if config.models.has_teacher:  # only a teacher may have another template
        template = resolve_template("auto", artifact.manifest or None, tokenizer)
    ours = _stop_ids(find_start(config.model.path, config.model.revision), config, bundle.tokenizer, bundle.template)
    theirs = _stop_ids(find_start(named, None), config, tokenizer, template)
    if len(ours | theirs) == 1:
        return EndTokens()
    rendered, others = _response_ends(ours, bundle)
    unexpected = [token for token in others if rendered and token != tokenizer.eos_token_id]
    ends = EndTokens((*rendered, *others), tuple(sorted(theirs - ours)), tuple(unexpected))
    _report(ends, config, bundle.tokenizer, say)
    return ends


def _stop_ids(start: Start, config: RlConfig, tokenizer: Any, template: Template) -> set[int]:
    """The tokens at which a model's generation stops, also once it is saved; see `rollout.stops.find_stops`."""
    try:
        generation = GenerationConfig.from_pretrained(start.path, revision=start.revision)
    except OSError:  # the file is optional
        generation = GenerationConfig.from_model_config(policy_config(start, config.model))
    declared = generation.eos_token_id if isinstance(generation.eos_token_id, list) else [generation.eos_token_id]
    added = tokenizer.get_added_vocab()
    ids = {tokenizer.eos_token_id, *declared, *(added.get(text) for text in template.stop)}
    return {token for token in ids if token is not None and 0 <= token < len(tokenizer)}


def _response_ends(stop_ids: set[int], bundle: TokenizerBundle) -> tuple[list[int], list[int]]:
    """The stop tokens that the template renders after a response, in that order, and the others, with EOS first.

    A token that the template keeps for tool calls is in neither list: it asks for a result, so it has to be learned.
    """
    tokenizer = bundle.tokenizer
    template = bundle.template
    eos = tokenizer.eos_token_id
    renderer = renderer_for(template, tokenizer.special_tokens_map)
    before, _, after = renderer.probe(Message("assistant", ANSWER), ASKED).partition(ANSWER)
    after += renderer.frame.closing
    source = "".join([template.jinja, template.tool_use_jinja or "", *template.stop])
    positions = {}
    others = []
    for token in [eos, *sorted(stop_ids - {eos})]:
        text = tokenizer.convert_ids_to_tokens(token)
        if text in after:
            positions[token] = after.index(text)
        elif token == eos or renderer.call_style is None or text in before or text not in source:
            others.append(token)
    return sorted(positions, key=positions.__getitem__), others


def _report(ends: EndTokens, config: RlConfig, tokenizer: Any, say: Callable[[str], None]) -> None:
    policy = "student" if config.models.has_teacher else "policy"
    reference = config.models.reference_role
    own = " or ".join(tokenizer.convert_ids_to_tokens(list(ends.policy)))
    if len(ends.policy) > 1:
        say(f"end of turn: the {policy} stops at {own}, which are compared with the {reference} as one outcome")
    if others := ", ".join(tokenizer.convert_ids_to_tokens(list(ends.reference_only))):
        say(
            f"end of turn: the {reference} also ends with {others}, which would not stop the {policy}, so it counts"
            f" as {own}"
        )
