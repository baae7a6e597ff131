"""The rules for length limits, and for the treatment of responses that reach theirs.

The limits follow from the models. Batches are only as long as their rows, so time and memory follow the data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.facts import (
    CONTEXT,
    GIVEN_RESPONSES,
    HAS_EPISODES,
    HAS_LEARNED_REWARD,
    HAS_TEACHER,
    IS_MEASURED,
    IS_RESUMED,
    LENGTH_SAMPLER,
    LONGEST_ROW,
    OVERLONG_TOKENS,
    RESPONSE_ROOM,
    REWARD_CONTEXT,
    TEMPLATE,
    TRIALS,
)
from rlhf_cli.options.automatic.rule import AutomaticRule, ChosenValues, Inputs, Phase
from rlhf_cli.options.schema import EvaluateConfig, GenerateConfig, RlConfig, SftConfig, SupervisedConfig
from rlhf_cli.options.schema.data import DEFAULT_WINDOW
from rlhf_cli.options.schema.options import known_length

SEQUENCE = "data.max_length"
PROMPT = "data.max_prompt_length"
RESPONSE = "generation.max_new_tokens"
MAX_RESPONSE_LENGTH = 2048  # for a policy that does not reason
MAX_REASONING_LENGTH = 32768
SHORT_LIMIT = 128  # for a policy that does not end its responses
NUM_TRIALS = 32  # responses on which a policy is measured
LEAST_TRIAL_LIMIT = 512  # five chat models' median responses to AlpacaEval have 295 to 470 tokens
# With more truncated responses, ranking them last acts as a length penalty that outweighs the reward: at 19%, a run on
# film reviews reached a quarter of the gain.
MIN_ENDED = 0.9
TRUNCATION_ADVICE = (
    "so training would reward unfinished text. Set it to a number: a higher one if the responses need more, or this one"
    " to train anyway. If memory is the bound, use more GPUs, lora=r16 or train.sequence_parallel. If the model should"
    " have ended, check data.template and generation.stop"
)


class Trials:
    """A few responses of the initial policy, which are generated when a rule first asks for them.

    Args:
        generate: Returns the same samples on every rank, of at most the given number of tokens.
        num_responses: How many the policy generates in the whole run.
        has_reasoning: Tells whether a sample has a reasoning block.
    """

    def __init__(
        self, generate: Callable[[int], Sequence[Any]], num_responses: int, has_reasoning: Callable[[Any], bool]
    ):
        self._generate = generate
        self._has_reasoning = has_reasoning
        self._limit = 0
        self._samples: Sequence[Any] = []
        # If no response ends, a trial of this length adds a quarter to the run's tokens, unless the run is very short.
        self.affordable_limit = max(LEAST_TRIAL_LIMIT, SHORT_LIMIT * num_responses // (4 * NUM_TRIALS))

    def lengths(self, limit: int) -> list[float]:
        """Return the length of each response; infinite if it does not end within `limit` tokens."""
        have_all_ended = bool(self._samples) and all(sample.is_finished for sample in self._samples)
        if limit > self._limit and not have_all_ended:
            self._samples = self._generate(limit)
            self._limit = limit
        lengths = (sample.num_sampled if sample.is_finished else math.inf for sample in self._samples)
        return [length if length <= limit else math.inf for length in lengths]

    def first_lengths(self, limit: int) -> list[float]:
        """As `lengths`, for a trial that is cheap even if no response ends."""
        return self.lengths(min(limit, self.affordable_limit))

    def is_reasoning(self, limit: int) -> bool:
        """Whether most responses have a reasoning block, which their beginnings show."""
        self.first_lengths(limit)
        return 2 * sum(map(self._has_reasoning, self._samples)) > len(self._samples)


def choose_sequence_limit(inputs: Inputs) -> ChosenValues:
    return ChosenValues({SEQUENCE: inputs[CONTEXT]}, "the model's context length")


def restate_window(inputs: Inputs) -> ChosenValues:
    """A typed number is also the length of packed sequences and of windows of text, so the upper limit would differ."""
    length = min(inputs[SEQUENCE], max(DEFAULT_WINDOW, inputs[LONGEST_ROW]))
    return ChosenValues(
        {SEQUENCE: length}, f"the longest row has {inputs[LONGEST_ROW]} tokens, of {inputs[SEQUENCE]} allowed"
    )


def share_context(inputs: Inputs) -> ChosenValues:
    context = inputs[CONTEXT]
    response = _most_response_tokens(inputs, context) if inputs.is_unset(RESPONSE) else inputs[RESPONSE]
    reason = "prompt and response share the model's context length"
    if (
        inputs.is_unset(RESPONSE)
        and not inputs[LENGTH_SAMPLER]
        and response > readable_response(inputs[REWARD_CONTEXT])
    ):
        response = readable_response(inputs[REWARD_CONTEXT])
        reason = f"a reward model has to read the whole response in its {inputs[REWARD_CONTEXT]} tokens"
    prompt = known_length(inputs[PROMPT], context - response)
    if min(prompt, response) < 1:
        key, length, other = (RESPONSE, response, "prompt") if prompt < 1 else (PROMPT, prompt, "response")
        raise ConfigError(Problem(key, f"{length} leaves no room for a {other} in the model's context of {context}"))
    return ChosenValues({PROMPT: prompt, RESPONSE: response}, reason)


def readable_response(context: int) -> int:
    """Return the longest response for a reward model, which shortens a prompt to a quarter of its context length."""
    return context - context // 4


def _most_response_tokens(inputs: Inputs, context: int) -> int:
    if inputs[LENGTH_SAMPLER]:
        return int(max(inputs[LENGTH_SAMPLER]))
    if not inputs[IS_MEASURED]:
        return min(MAX_RESPONSE_LENGTH, context - known_length(inputs[PROMPT], context // 2))
    if inputs[GIVEN_RESPONSES]:
        return SHORT_LIMIT
    # Responses take at most a quarter of the context from prompts whose limit is not set.
    return max(SHORT_LIMIT, min(MAX_RESPONSE_LENGTH, context - known_length(inputs[PROMPT], context - context // 4)))


def choose_generation_limit(inputs: Inputs) -> ChosenValues | None:
    """The limit of one policy in `generate` or `evaluate`."""
    usual = inputs[RESPONSE]
    if inputs[HAS_EPISODES]:
        return _episode_limit(inputs)
    trials: Trials = inputs[TRIALS]
    if trials.is_reasoning(usual):
        return _limit_line(inputs, inputs[RESPONSE_ROOM], "the policy reasons")
    if not inputs[IS_MEASURED] or usual <= SHORT_LIMIT:
        return None
    return _limit_line(inputs, *_measure(trials, usual, inputs[TEMPLATE] == "none"))


def choose_training_limit(inputs: Inputs) -> ChosenValues | None:
    """Raises ConfigError if most responses of a chat model would be truncated, so that a reward cannot judge them."""
    usual = inputs[RESPONSE]
    is_plain_text = inputs[TEMPLATE] == "none"
    if inputs[LENGTH_SAMPLER] or inputs[GIVEN_RESPONSES] or (is_plain_text and not inputs[IS_MEASURED]):
        return None
    room = inputs[RESPONSE_ROOM]
    if room <= SHORT_LIMIT or inputs[IS_RESUMED]:
        return None
    if inputs[HAS_EPISODES]:
        return _episode_limit(inputs)
    trials: Trials = inputs[TRIALS]
    upper = usual
    if trials.is_reasoning(usual):
        upper = room
        lengths = trials.lengths(room)
        limit = max(usual, _twice_the_percentile(lengths, room) or room)
        reason = f"the initial policy reasons, and {_ending(lengths, limit)}"
    elif inputs[IS_MEASURED]:
        limit, reason = _measure(trials, usual, is_plain_text)
    else:
        limit, reason = usual, "the initial policy does not reason"
    needs_endings = not (is_plain_text or inputs[HAS_TEACHER])
    if needs_endings and _is_mostly_cut(trials.first_lengths(upper)) and _is_mostly_cut(trials.lengths(upper)):
        raise ConfigError(Problem(RESPONSE, f"only {_ending(trials.lengths(upper), upper)}, {TRUNCATION_ADVICE}"))
    return _limit_line(inputs, limit, reason)


def _is_mostly_cut(lengths: Sequence[float]) -> bool:
    return 2 * sum(map(math.isinf, lengths)) > len(lengths)


def _episode_limit(inputs: Inputs) -> ChosenValues | None:
    """Episodes get the upper limit without a trial, since the results of tools count towards it."""
    room = inputs[RESPONSE_ROOM]
    return _limit_line(inputs, room, "the policy can reason") if room > inputs[RESPONSE] else None


def _limit_line(inputs: Inputs, limit: int, reason: str) -> ChosenValues:
    """A raised limit stands alone, since the sum with that of the prompts may exceed the context length."""
    prompt = inputs.unset_values(PROMPT) if limit <= inputs[RESPONSE] else {}
    return ChosenValues(prompt | {RESPONSE: int(limit)}, reason)


def _measure(trials: Trials, upper: int, is_plain_text: bool) -> tuple[int, str]:
    """Return the limit of a policy that does not reason, and the reason for it."""
    for trial_limit in (min(upper, trials.affordable_limit), upper):
        lengths = trials.lengths(trial_limit)
        limit = limit_for(lengths, upper, is_plain_text)
        if limit > SHORT_LIMIT or is_plain_text:
            break
    return limit, _ending(lengths, min(limit, trial_limit))


def _twice_the_percentile(lengths: Sequence[float], upper: int) -> int | None:
    percentile = sorted(lengths)[math.ceil(0.9 * len(lengths)) - 1]
    if math.isinf(percentile):
        return None
    return min(upper, max(2 * SHORT_LIMIT, 1 << math.ceil(math.log2(2 * percentile))))


def limit_for(lengths: Sequence[float], upper: int, is_plain_text: bool) -> int:
    """Return twice the 90th percentile as a power of two, so that a rambling response does not hold up each batch.

    Args:
        lengths: The lengths of a few responses; infinite for the truncated ones.
        is_plain_text: There is no chat template. A base model then ends some documents, which does not count.
    """
    if limit := _twice_the_percentile(lengths, upper):
        return limit
    ended = sum(map(math.isfinite, lengths)) / len(lengths)
    return upper if ended > 0.25 and not is_plain_text else SHORT_LIMIT


def choose_missing_eos(option: str, inputs: Inputs) -> ChosenValues:
    if not inputs[HAS_LEARNED_REWARD]:
        return ChosenValues({option: "none"}, "no learned reward is trained on")
    if inputs[LENGTH_SAMPLER] or inputs[OVERLONG_TOKENS]:
        return ChosenValues({option: "none"}, "lengths are sampled or penalized")
    if inputs[HAS_EPISODES]:
        return ChosenValues({option: "none"}, "an episode may be meant to use all of its turns")
    limit = inputs[RESPONSE]
    lengths = inputs[TRIALS].lengths(limit)
    most_end = sum(map(math.isfinite, lengths)) >= MIN_ENDED * len(lengths)
    return ChosenValues({option: "last" if most_end else "none"}, _ending(lengths, limit))


def _ending(lengths: Sequence[float], limit: int) -> str:
    return f"{sum(length <= limit for length in lengths)} of {len(lengths)} first responses end within {limit} tokens"


def choose_truncation_alarm(option: str, inputs: Inputs) -> ChosenValues:
    if inputs[TEMPLATE] == "none":
        return ChosenValues({option: 0.95}, "plain text may run to the limit")
    return ChosenValues({option: float(inputs[option])}, "responses in a chat should end")


SEQUENCE_LIMIT = AutomaticRule(
    "sequence_limit",
    SupervisedConfig,
    Phase.START,
    {SEQUENCE: "the model's context length"},
    reads=(CONTEXT,),
    choose=choose_sequence_limit,
    stored_in="lengths",
)
WINDOW = AutomaticRule(
    "window",
    SftConfig,
    Phase.DATA,
    {SEQUENCE: f"for packing, the longest row but at least {DEFAULT_WINDOW}; for a .txt file, {DEFAULT_WINDOW}"},
    reads=(SEQUENCE, LONGEST_ROW),
    choose=restate_window,
    stored_in=None,
    restates=True,
)
CONTEXT_SHARES = AutomaticRule(
    "context_shares",
    RlConfig | GenerateConfig | EvaluateConfig,
    Phase.START,
    {
        PROMPT: "what the context length leaves after the response",
        RESPONSE: f"auto = {MAX_RESPONSE_LENGTH}, or {MAX_REASONING_LENGTH} for reasoning, as far as contexts allow",
    },
    reads=(PROMPT, RESPONSE, CONTEXT, REWARD_CONTEXT, IS_MEASURED, LENGTH_SAMPLER, GIVEN_RESPONSES),
    choose=share_context,
    stored_in="lengths",
)
MEASURED_LIMIT = f"measured = about twice the initial policy's 90th percentile, or {SHORT_LIMIT} if it seldom ends"
LIMIT_INPUTS = (PROMPT, RESPONSE, IS_MEASURED, HAS_EPISODES, TEMPLATE, TRIALS, RESPONSE_ROOM)
TRAINING_LIMIT = AutomaticRule(
    "response_limit",
    RlConfig,
    Phase.POLICY,
    {RESPONSE: MEASURED_LIMIT},
    reads=(*LIMIT_INPUTS, LENGTH_SAMPLER, GIVEN_RESPONSES, HAS_TEACHER, IS_RESUMED),
    choose=choose_training_limit,
)
GENERATION_LIMIT = AutomaticRule(
    "response_limit",
    GenerateConfig | EvaluateConfig,
    Phase.POLICY,
    {RESPONSE: MEASURED_LIMIT.replace("the initial", "each")},
    reads=LIMIT_INPUTS,
    choose=choose_generation_limit,
)


def missing_eos_rule(config: type[RlConfig]) -> AutomaticRule:
    option = f"{config.stage}.missing_eos"
    return AutomaticRule(
        "missing_eos",
        config,
        Phase.POLICY,
        {option: f"last under a learned reward if {MIN_ENDED:.0%} of the initial policy's responses end"},
        reads=(RESPONSE, HAS_LEARNED_REWARD, LENGTH_SAMPLER, OVERLONG_TOKENS, HAS_EPISODES, TRIALS),
        choose=partial(choose_missing_eos, option),
    )


def truncation_alarm_rule(config: type[RlConfig]) -> AutomaticRule:
    option = f"{config.stage}.alarms.truncated"
    return AutomaticRule(
        "truncation_alarm",
        config,
        Phase.DATA,
        {option: "0.25, or 0.95 without a chat template"},
        reads=(option, TEMPLATE),
        choose=partial(choose_truncation_alarm, option),
        stored_in=None,
    )
