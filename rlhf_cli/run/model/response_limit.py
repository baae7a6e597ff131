"""Choose the length limit of responses, and the treatment of truncated ones, by a few responses of the policy."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from rlhf_cli import schema
from rlhf_cli.notices import notify
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.run.lengths import RESPONSE, SHORT_LIMIT, is_measured, with_values
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.distributed import from_main
from rlhf_cli.schema.options import AUTO, Unset, check
from rlhf_cli.store.manifest import read_manifest

NUM_TRIALS = 32  # responses on which a policy is measured
# With more truncated responses, ranking them last acts as a length penalty that outweighs the reward: at 19%, a run on
# film reviews reached a quarter of the gain.
MIN_ENDED = 0.9
LEAST_TRIAL_LIMIT = 512  # five chat models' median responses to AlpacaEval have 295 to 470 tokens


def measure_limit(run: Run[Any], template: str, num_responses: int, generate: Callable[[int], list[Sample]]) -> None:
    """Set the options in `run.config` that depend on how the initial policy ends its responses. All ranks call it.

    They are generation.max_new_tokens=measured and missing_eos=auto. The manifest keeps their values under `derived`.

    Args:
        template: The name of the policy's chat template.
        num_responses: How many the policy generates in the whole run.
        generate: Returns the same few responses on every rank, of at most the given number of tokens.
    """
    config = run.config
    upper = config.generation.max_new_tokens
    is_default = isinstance(run.requested.generation.max_new_tokens, Unset)
    is_open = is_default and is_measured(config, upper)
    missing_eos = f"{config.stage}.missing_eos"
    keys = [RESPONSE] if is_default else []
    keys += [missing_eos] if dict(schema.flatten(schema.to_dict(config))).get(missing_eos) == AUTO else []
    derived = from_main(lambda: read_manifest(run.run_dir).get("derived") or {})
    if not derived.keys() >= set(keys):
        may_rank = missing_eos in keys and config.has_learned_reward
        may_rank = may_rank and not (config.generation.length_sampler or config.scoring.overlong_tokens)
        may_rank = may_rank and not config.environment.is_enabled  # an episode may be meant to use all of its turns
        limit = upper
        ends = False
        # If no response ends, the first trial adds a quarter to the run's tokens, unless the run is very short.
        affordable = min(upper, max(LEAST_TRIAL_LIMIT, SHORT_LIMIT * num_responses // (4 * NUM_TRIALS)))
        trial_limits = [affordable, upper] if is_open else [upper] * may_rank
        for trial_limit in dict.fromkeys(trial_limits):
            run.announce("measuring the length of responses")
            samples = generate(trial_limit)
            lengths = [sample.num_sampled if sample.is_finished else math.inf for sample in samples]
            num_ended = sum(sample.is_finished for sample in samples)
            run.detail(f"initial policy: {num_ended} of {len(samples)} responses end within {trial_limit} tokens")
            is_reasoning = 2 * sum(sample.text.lstrip().startswith("<think>") for sample in samples) > len(samples)
            limit = choose_limit(lengths, upper, template == "none") if is_open and not is_reasoning else upper
            is_early = trial_limit < upper and limit == upper and not is_reasoning  # the others will end later
            ends = is_early or sum(length <= limit for length in lengths) >= MIN_ENDED * len(samples)
            if limit > SHORT_LIMIT or template == "none":
                break
        chosen = {RESPONSE: int(limit), missing_eos: "last" if may_rank and ends else "none"}
        derived |= {key: chosen[key] for key in keys}
        run.update_manifest(derived=derived)
    values = {key: derived[key] for key in keys}
    if is_default:
        values[RESPONSE] = min(upper, values[RESPONSE])  # `evaluate` may have been given a policy with less context
    if is_open or values.get(missing_eos) == "last":
        run.say("chosen for the initial policy: " + " ".join(f"{key}={value}" for key, value in values.items()))
    if is_open and values[RESPONSE] == SHORT_LIMIT:
        notify(
            "short_responses",
            f"the initial policy seldom ends a response, as is usual for a base model, so {RESPONSE} is {SHORT_LIMIT}."
            " Set it if responses need more, as those of a reasoning model may",
        )
    run.config = with_values(config, values)
    if is_open:
        check(with_values(run.requested, values))


def choose_limit(lengths: Sequence[float], upper: int, is_plain_text: bool) -> int:
    """Return twice the 90th percentile as a power of two, so that a rambling response does not hold up each batch.

    Args:
        lengths: Of a few responses; infinite for the truncated ones.
        is_plain_text: There is no chat template. A base model then ends some documents, which does not count.
    """
    percentile = sorted(lengths)[math.ceil(0.9 * len(lengths)) - 1]
    if math.isfinite(percentile):
        return min(upper, max(2 * SHORT_LIMIT, 1 << math.ceil(math.log2(2 * percentile))))
    ended = sum(map(math.isfinite, lengths)) / len(lengths)
    return upper if ended > 0.25 and not is_plain_text else SHORT_LIMIT
