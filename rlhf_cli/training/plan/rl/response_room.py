"""The lengths for which an RL run plans its memory, before it has measured any response."""

from __future__ import annotations

from collections.abc import Callable

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.options.automatic.facts import CONTEXT, IS_RESUMED, RESPONSE_ROOM, REWARD_CONTEXT
from rlhf_cli.options.automatic.lengths import MAX_REASONING_LENGTH, PROMPT, RESPONSE, readable_response
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rule import Facts
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.edits import with_values
from rlhf_cli.options.schema.options import AutoLength
from rlhf_cli.reward.source import response_format
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.choice import ChosenPlan
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.response_limit import can_reason

# vLLM is started for prompts of at least this length, since an environment or a teacher's template may add to them.
LEAST_PROMPT_ROOM = 4096


def with_planned_lengths[ConfigT: RlConfig](
    config: ConfigT,
    resolver: Resolver,
    bundle: TokenizerBundle,
    prompt: Prompt,
    longest: int,
    is_resumed: bool,
    fits: Callable[[ConfigT], bool],
) -> ConfigT:
    """Return the config with the limits to plan for. All ranks call it.

    An automatic prompt limit shrinks to the data. An automatic response limit grows for a policy that can reason: to
    the most that the context allows, halved until it fits.

    Args:
        prompt: Any of the run.
        longest: The result of `longest_context`.
        fits: Tells whether the GPUs have room for a config.
    """
    usual = config.generation.max_new_tokens
    prompt_limit = config.data.max_prompt_length
    is_prompt_automatic = isinstance(prompt_limit, AutoLength)

    def with_room(room: int) -> ConfigT:
        values = {RESPONSE: AutoLength(room)} if room > usual else {}
        if is_prompt_automatic:
            most = min(prompt_limit, resolver.fact(CONTEXT) - room)
            values[PROMPT] = AutoLength(min(most, max(longest, LEAST_PROMPT_ROOM)))
        return with_values(config, values)

    room = usual
    is_sampled = config.iterations.is_generated and not config.generation.length_sampler
    if isinstance(usual, AutoLength) and is_sampled:
        if (measured := resolver.record.values["derived"].get(RESPONSE)) is not None:
            room = max(usual, measured)
        elif not is_resumed and can_reason(response_format(bundle.tokenizer, bundle.template), prompt):
            taken = longest if is_prompt_automatic else max(longest, prompt_limit)
            readable = readable_response(resolver.fact(REWARD_CONTEXT))
            room = min(MAX_REASONING_LENGTH, resolver.fact(CONTEXT) - taken, readable)
            inherited = resolver.parent.record.values["derived"].get(RESPONSE, 0) if resolver.parent else 0
            least = max(usual, min(room, inherited))
            while room > least and not fits(with_room(room)):
                room //= 2
            room = max(least, room)
    return with_room(room)


def room_facts(planned: RlConfig, is_resumed: bool) -> Facts:
    """Return what the rule for the response limit reads about the result of `with_planned_lengths`."""
    return {RESPONSE_ROOM: lambda: planned.generation.max_new_tokens, IS_RESUMED: lambda: is_resumed}


def has_room(choice: ChosenPlan) -> bool:
    """Whether a plan keeps its margin on the GPUs without falling back to the built-in engine."""
    gpu_bytes = choice.search.hardware.gpu_bytes
    if choice.plan is None or gpu_bytes is None:
        return True
    needs = choice.plan.needs
    peak = max(map(fit.with_margin, needs.phases.values()))
    return not choice.engine and needs.problem is None and peak <= fit.usable_bytes(gpu_bytes)
