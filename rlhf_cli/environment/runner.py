"""Run many episodes with one generation engine.

Each episode advances by itself: a tool starts as soon as its turn is complete, and the next turn joins whatever the
engine is generating then.
"""

from __future__ import annotations

import math
import time
import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import replace
from typing import Any, NamedTuple

from rlhf_cli.common.notices import notify
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.distributed.process import discarded_after_signal, is_stopping
from rlhf_cli.environment.agent.episode import AgentEpisode, AgentSetup
from rlhf_cli.environment.agent.starts import StartCheck
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.episode import RunningEpisode, ToolProtocol
from rlhf_cli.environment.sessions import ToolServer
from rlhf_cli.environment.toolbox import Toolbox
from rlhf_cli.errors import RlhfError, RunFailed
from rlhf_cli.options.schema import EnvironmentConfig, RolloutConfig
from rlhf_cli.rollout.driver import run_jobs
from rlhf_cli.rollout.engine import RolloutEngine
from rlhf_cli.rollout.generation import Generation
from rlhf_cli.rollout.jobs import Job, JobFailed, Progress
from rlhf_cli.rollout.request import Request

# The built-in engine takes a tool's result at the first multiple of JOIN_STEPS decode steps that is at least as many
# after the call, or as soon as it has nothing else to do. It then waits until PATIENCE_SECONDS after the call. So with
# faster tools nothing depends on timing. After a slower call it stops waiting, and takes results as they arrive.
JOIN_STEPS = 32
PATIENCE_SECONDS = 2.0
AGENT_PATIENCE_SECONDS = 5.0  # its libraries need more CPU time than a tool
AGENT_START_SECONDS = 0.5  # added, when an agent starts, for each episode that it may have to wait for
POLL_SECONDS = 0.1
MAX_RESTARTS = 3  # of an agent's episode, within one generation


class Waiting(NamedTuple):
    """A step of an episode that runs in a thread, and what follows it in the main thread; None after the last."""

    future: Future[None]
    then: Callable[[], None] | None
    deadline: float
    due_step: int


class EpisodeRunner:
    """Generates responses that may call tools."""

    def __init__(self, toolbox: Toolbox, tokenizer: Any, template: Template, seed: int, terms: Terms | None = None):
        """Raises ModelError if the template does not support tools. An agent needs `terms`."""
        self.toolbox = toolbox
        self.protocol = ToolProtocol(tokenizer, template)
        self.seed = seed
        self.agent: AgentSetup | None = None
        if toolbox.config.agent:
            assert terms is not None
            self.agent = AgentSetup(toolbox.config, terms, self.protocol, seed)
        else:
            self.protocol.check_calls()
        self._idle_servers: list[ToolServer] = []
        weakref.finalize(self, _close_all, self._idle_servers)

    def take_server(self) -> ToolServer:
        return self._idle_servers.pop() if self._idle_servers else ToolServer(self.toolbox.config)

    def release_server(self, server: ToolServer) -> None:
        """Keep an agent's server for the next batch, since importing its libraries takes seconds."""
        if self.agent is None:
            server.close()
        else:
            self._idle_servers.append(server)

    def new_episode(
        self, prompt: Prompt, request: Request, server: ToolServer, generation: Generation
    ) -> RunningEpisode | AgentEpisode:
        if self.agent is None:
            return RunningEpisode(prompt, request, self.toolbox, self.protocol, server, self.seed)
        return AgentEpisode(prompt, request, self.agent, server, generation.context_length)

    def generate(
        self,
        engine: RolloutEngine,
        prompts: Sequence[Prompt],
        requests: Sequence[Request],
        sampling: RolloutConfig,
        *,
        on_sample: Callable[[int, Sample], None],
        should_stop: Callable[[], bool],
    ) -> list[Sample]:
        """Run an episode for each request and its prompt to its end. See `run_jobs`."""
        jobs = dict(enumerate(map(Job, prompts, requests, strict=True)))
        stop = self.protocol.template.stop
        with closing(Episodes(self)) as episodes:
            outcome = run_jobs(engine, episodes, jobs, sampling, stop, on_sample=on_sample, should_stop=should_stop)
        samples = [outcome.samples[key] for key in jobs]
        StartCheck(len(prompts)).check(samples)
        return samples


def _close_all(servers: Sequence[ToolServer]) -> None:
    for server in servers:
        server.close()


def open_episodes(
    config: EnvironmentConfig, tokenizer: Any, template: Template, seed: int, terms: Terms | None = None
) -> EpisodeRunner | None:
    """None if the config has neither tools nor an agent."""
    return EpisodeRunner(Toolbox(config), tokenizer, template, seed, terms) if config.is_enabled else None


class Episodes:
    """The `Workload` with tools. Episodes and their tool processes stay alive over a pause.

    A job with progress but no live episode comes from a checkpoint. Its environment is rebuilt by repeating its tool
    calls. If a result differs from the one that the policy saw, the episode starts again.
    """

    generation: Generation
    jobs: Mapping[int, Job]

    def __init__(self, runner: EpisodeRunner):
        self.runner = runner
        self.max_episodes = runner.toolbox.config.max_concurrent
        self.num_extra_tokens = runner.toolbox.config.num_extra_tokens
        self.pool = ThreadPoolExecutor(self.max_episodes)
        self.server: ToolServer | None = None
        self.queued: list[int] = []
        self.active: dict[int, RunningEpisode | AgentEpisode] = {}
        self.num_restarts: Counter[int] = Counter()
        self.replays: dict[int, Progress] = {}
        self.waiting: dict[int, Waiting] = {}
        self.ready: list[int] = []
        self.is_patient = True

    @property
    def has_work(self) -> bool:
        return bool(self.active or self.queued)

    def begin(self, generation: Generation, jobs: Mapping[int, Job]) -> dict[int, Sample]:
        self.generation = generation
        self.jobs = jobs
        self.num_restarts.clear()
        self.is_patient = True

        def urgency(key: int) -> tuple[bool, int, int]:
            return jobs[key].progress is None, jobs[key].request.priority, key

        self.queued = sorted(jobs.keys() - self.active.keys(), key=urgency)
        self.ready = list(self.active.keys() - self.waiting.keys())
        self.waiting = {key: step._replace(due_step=0) for key, step in self.waiting.items()}
        return self._join()

    def advance(self) -> dict[int, Sample]:
        samples = self._join()
        if self.generation.is_busy:
            for key, turn in self.generation.collect():
                self._add_turn(key, turn)
        elif not samples:
            wait([step.future for step in self.waiting.values()], POLL_SECONDS, FIRST_COMPLETED)
        return samples

    def pause(self) -> dict[int, Sample | Progress]:
        if is_stopping():  # each call returns now or is interrupted, and then tells where it was
            wait([step.future for step in self.waiting.values()])
        for key, found in self.generation.pause().items():
            if isinstance(found, Response):
                self._add_turn(key, found)
            else:
                self.active[key].begun = found
        return {key: self.replays.get(key) or episode.progress() for key, episode in self.active.items()}

    def close(self) -> None:
        if self.server is not None and self.active:
            self.server.close()  # which ends every call that a thread waits for
        elif self.server is not None:
            self.runner.release_server(self.server)
        self.server = None
        self.pool.shutdown(cancel_futures=True)
        for episode in self.active.values():
            episode.session.close()

    @discarded_after_signal()
    def _join(self) -> dict[int, Sample]:
        """Start episodes where there is room, continue those whose tools have answered, and submit their turns."""
        samples: dict[int, Sample] = {}
        try:
            self._admit()
            while answered := [key for key, step in sorted(self.waiting.items()) if self._has_answered(step)]:
                for key in answered:
                    samples |= self._continue(key)
                self._admit()
        except RlhfError as error:
            raise JobFailed(str(error)) from error
        if self.ready:
            self.generation.submit({key: self._next_request(key) for key in sorted(self.ready)})
            self.ready = []
        return samples

    def _has_answered(self, step: Waiting) -> bool:
        generation = self.generation
        if not (generation.is_repeatable and self.is_patient):
            return step.future.done()
        if not generation.is_idle and generation.counts.decode_steps < step.due_step:
            return False
        self.is_patient = bool(wait([step.future], max(0.0, step.deadline - time.monotonic())).done)
        return self.is_patient

    def _next_request(self, key: int) -> Request:
        return replace(self.active[key].next_request(), priority=self.jobs[key].request.priority)

    def _admit(self) -> None:
        while self.queued and len(self.active) < self.max_episodes:
            key = self.queued.pop(0)
            if (progress := self.jobs[key].progress) is not None:
                self.replays[key] = progress
            self._reset(key)

    def _reset(self, key: int) -> None:
        runner = self.runner
        job = self.jobs[key]
        self.server = self.server or runner.take_server()
        episode = runner.new_episode(job.prompt, job.request, self.server, self.generation)
        self.active[key] = episode
        self._start(key, episode.reset, episode.add_observation)

    def _continue(self, key: int) -> dict[int, Sample]:
        """Take the result of an episode's step, and start its next one. Returns its sample if there is none."""
        episode = self.active[key]
        step = self.waiting.pop(key)
        step.future.result()
        if step.then is None:
            return {key: self.active.pop(key).sample()}
        step.then()
        if episode.must_restart:
            self._restart(key)
            return {}
        if episode.is_rejecting:
            self._start(key, episode.call_tools, episode.add_results)
            return {}
        if key in self.replays and self._replay(key):
            return {}
        if episode.ending is None:
            self.ready.append(key)
        else:
            self._finish(key)
        return {}

    def _restart(self, key: int) -> None:
        """Start an agent's episode from its first turn. Raises RunFailed if that keeps happening."""
        episode = self.active[key]
        self.num_restarts[key] += 1
        if self.num_restarts[key] > MAX_RESTARTS:
            raise RunFailed(
                f"environment.agent: the episode of {episode.prompt.source} started {MAX_RESTARTS + 1} times, and each"
                " time its client stopped waiting for the policy; raise the client's timeout"
            )
        self.replays.pop(key, None)
        episode.session.close()
        self._reset(key)

    def _replay(self, key: int) -> bool:
        """Take the next step toward the stored progress. Returns False if the episode has reached it."""
        episode = self.active[key]
        stored = self.replays[key]
        number = len(episode.turns)
        if number < len(stored.contexts) and (episode.ending or episode.context_hash != stored.contexts[number]):
            message = f"an episode of {episode.prompt.source} starts again: its tools or agent now give other results"
            notify("environment", message, subject="replay")
            del self.replays[key]
            episode.session.close()
            self._reset(key)
            return True
        if number < len(stored.turns):
            self._add_turn(key, stored.turns[number])
            return True
        episode.begun = self.replays.pop(key).begun
        return False

    def _add_turn(self, key: int, turn: Response) -> None:
        episode = self.active[key]
        episode.add_turn(turn)
        if episode.ending is None:
            self._start(key, episode.call_tools, episode.add_results)
        else:
            self._finish(key)

    def _finish(self, key: int) -> None:
        self.replays.pop(key, None)
        self.generation.forget(key)
        self._start(key, self.active[key].finish, None)

    def _start(self, key: int, work: Callable[[], None], then: Callable[[], None] | None) -> None:
        due_step = math.ceil(self.generation.counts.decode_steps / JOIN_STEPS + 1) * JOIN_STEPS
        patience = PATIENCE_SECONDS
        if self.runner.agent is not None:
            num_starting = 0 if self.active[key].turns else sum(not each.turns for each in self.active.values())
            patience = AGENT_PATIENCE_SECONDS + AGENT_START_SECONDS * num_starting
        self.waiting[key] = Waiting(self.pool.submit(work), then, time.monotonic() + patience, due_step)
