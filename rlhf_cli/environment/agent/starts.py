"""Stop a run whose agent keeps failing before its first request. A few such episodes only count as crashed.

Every rank checks the episodes of all ranks, so the decision depends neither on their number nor on timing.

The run stops if whole batches fail like this for 4 prompts in a row (2 at the start; 64 in `generate` and `evaluate`),
or for all prompts.

An episode whose requests were all oversized or malformed has crashed too. It has no response to train on, so the policy
samples one token after the row's prompt, only to carry the episode's score. That token's expected gradient is zero.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from rlhf_cli.data.sample import Sample
from rlhf_cli.rollout.jobs import JobFailed

# The number of prompts whose episodes must all fail, one after the other.
LIMIT_AT_START = 2
LIMIT_IN_TRAINING = 4
LIMIT_IN_FILE_ORDER = 64  # neighboring rows are often alike
SETUP_ADVICE = (
    ". If it sends requests elsewhere, its client must take the address and the key from OPENAI_BASE_URL and"
    " OPENAI_API_KEY. They change with each episode, so an installed package must not create the client on import"
)


def start_failure(sample: Sample) -> str | None:
    """Return why the sample's agent never sent a request, or None."""
    return sample.episode.agent.failure if sample.episode and sample.episode.agent else None


class StartCheck:
    """Watches the batches of a training run on `num_prompts` prompts."""

    def __init__(self, num_prompts: int, has_worked: bool = False):
        self.num_prompts = num_prompts
        self.has_worked = has_worked
        self.failed_rows: set[str] = set()

    def check(self, samples: Collection[Sample]) -> None:
        """Take a batch. Raises JobFailed if no episode of the latest batches has reached the policy."""
        failures = [start_failure(sample) for sample in samples]
        if None in failures:
            self.has_worked = True
            self.failed_rows.clear()
        elif failures:
            self.failed_rows |= {sample.prompt.source for sample in samples}
            if len(self.failed_rows) >= min(self.num_prompts, LIMIT_IN_TRAINING if self.has_worked else LIMIT_AT_START):
                raise _persistent(str(failures[0]), len(self.failed_rows), self.has_worked)


def check_in_file_order(failures: Mapping[int, str], num_prompts: int, per_prompt: int) -> None:
    """Raise JobFailed if too many consecutive responses have a failure. `failures` is keyed by their numbers."""
    limit = min(num_prompts, LIMIT_IN_FILE_ORDER)
    first = 0
    for number in sorted(failures):
        first = first if number - 1 in failures else number
        if number - first + 1 >= limit * per_prompt:
            raise _persistent(failures[first], limit, has_worked=first > 0)


def _persistent(failure: str, num_prompts: int, has_worked: bool) -> JobFailed:
    extent = f". All episodes of the last {num_prompts} prompts failed before a request" if num_prompts > 1 else ""
    return JobFailed(failure + extent + ("" if has_worked else SETUP_ADVICE))
