"""Jobs, each of which becomes one sample, and the workloads that turn them into requests to an engine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple, Protocol

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.errors import RunFailed
from rlhf_cli.rollout.generation import Generation
from rlhf_cli.rollout.request import NOTHING, Request, Sampled


class JobFailed(RunFailed):
    """A sample cannot be made, although the engine works: an environment could not be reset or scored."""


class Progress(NamedTuple):
    """What an unfinished job has sampled.

    Attributes:
        begun: The tokens of the response or turn that was being generated.
        turns: The finished turns of an episode.
        contexts: A hash of the tokens before each of those turns, and before `begun` if that has any.
    """

    begun: Sampled = NOTHING
    turns: tuple[Response, ...] = ()
    contexts: tuple[int, ...] = ()


class Job(NamedTuple):
    """`progress` is None until the job has started."""

    prompt: Prompt
    request: Request
    progress: Progress | None = None

    def continued(self) -> Request:
        """The request with the tokens that its response has so far."""
        return self.request if self.progress is None else replace(self.request, begun=self.progress.begun)


def request_for(prompt: Prompt, sample: int, max_new_tokens: int) -> Request:
    return Request(prompt.token_ids, sample, max_new_tokens, images=prompt.images)


class Workload(Protocol):
    """One rank's jobs, by key. `begin`, `advance` and `pause` may be repeated with one generation after the other."""

    max_episodes: int  # see `Demand`
    num_extra_tokens: int  # by which a sequence may exceed its job's prompt and maximum length

    @property
    def has_work(self) -> bool:
        """Whether a job is unfinished."""

    def begin(self, generation: Generation, jobs: Mapping[int, Job]) -> dict[int, Sample]:
        """Take all unfinished jobs. Returns those that turn out to need no further token. Raises JobFailed."""

    def advance(self) -> dict[int, Sample]:
        """Work for a moment, and return what has finished. Raises JobFailed."""

    def pause(self) -> dict[int, Sample | Progress]:
        """Pause the generation. Returns how far the started jobs have come."""

    def close(self) -> None:
        """Give up the unfinished jobs."""


class Responses:
    """The workload without tools: a job is one request."""

    max_episodes = 0
    num_extra_tokens = 0
    generation: Generation
    jobs: Mapping[int, Job]

    @property
    def has_work(self) -> bool:
        return self.generation.is_busy

    def begin(self, generation: Generation, jobs: Mapping[int, Job]) -> dict[int, Sample]:
        self.generation = generation
        self.jobs = jobs
        generation.submit({key: job.continued() for key, job in jobs.items()})
        return {}

    def advance(self) -> dict[int, Sample]:
        return {key: self._sample(key, response) for key, response in self.generation.collect()}

    def pause(self) -> dict[int, Sample | Progress]:
        return {
            key: self._sample(key, found) if isinstance(found, Response) else Progress(found)
            for key, found in self.generation.pause().items()
            if len(found.token_ids)
        }

    def close(self) -> None:
        """Nothing is held."""

    def _sample(self, key: int, response: Response) -> Sample:
        return Sample.from_response(self.jobs[key].prompt, response)
