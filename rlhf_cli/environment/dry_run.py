"""Try an environment in a dry run, so that a wrong signature or call format fails before a model is loaded."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any

import numpy as np

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.environment.agent.episode import AgentEpisode, AgentSetup
from rlhf_cli.environment.agent.starts import SETUP_ADVICE
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.episode import RunningEpisode, ToolProtocol
from rlhf_cli.environment.sessions import ToolServer
from rlhf_cli.environment.toolbox import Toolbox
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.options.schema import EvaluateConfig, GenerateConfig, RlConfig
from rlhf_cli.reward.dry_run import PLACEHOLDER
from rlhf_cli.rollout.request import Request


def try_episode(
    toolbox: Toolbox | None,
    prompts: Sequence[Prompt],
    tokenizer: Any,
    template: Template,
    stage: RlConfig | GenerateConfig | EvaluateConfig,
) -> tuple[list[tuple[str, str]], Sample | None]:
    """Run an episode with a placeholder response on the first prompt.

    Returns:
        Rows for the dry run's table, and the episode for the trial of the reward sources. Neither without tools.
    """
    if toolbox is None:
        return [], None
    protocol = ToolProtocol(tokenizer, template)
    config = toolbox.config
    max_new_tokens = stage.generation.max_new_tokens
    request = Request(prompts[0].token_ids, 0, max_new_tokens)
    ids = np.array([*tokenizer.encode(PLACEHOLDER, add_special_tokens=False), tokenizer.eos_token_id], np.int32)
    turn = Response(ids, PLACEHOLDER, len(ids) - 1, "eos")
    if config.agent:
        return _try_agent(
            AgentSetup(config, Terms.of(stage), protocol, seed=0, is_trial=True), prompts[0], request, turn
        )
    protocol.check_calls()
    with closing(ToolServer(config)) as server:
        episode = RunningEpisode(prompts[0], request, toolbox, protocol, server, seed=0)
        try:
            episode.reset()
            episode.add_observation()
            episode.add_turn(turn)
            episode.finish()
        except RunFailed as error:
            raise DataError(str(error)) from error
    rows = [
        (f"tools of {environment.class_name}" if environment.class_name else "tools", ", ".join(environment.tool_names))
        for environment in toolbox.environments.values()
    ]
    limits = (
        f"at most {config.max_turns} turns and {max_new_tokens} tokens, results included;"
        f" {config.timeout:g} s and {config.max_output_chars} characters per call"
    )
    return [*rows, ("tool call format", protocol.format.name), ("episodes", limits)], episode.sample()


def _try_agent(
    setup: AgentSetup, prompt: Prompt, request: Request, turn: Response
) -> tuple[list[tuple[str, str]], Sample]:
    """Give the agent `turn` for every request. Raises DataError, also for any request that gets an error."""
    config = setup.config
    with closing(ToolServer(config)) as server:
        episode = AgentEpisode(prompt, request, setup, server, setup.terms.context_length)
        try:
            episode.reset()
            episode.add_observation()
            while episode.ending is None and not (episode.must_restart or episode.is_empty):
                if not episode.is_rejecting:
                    episode.add_turn(turn)
                episode.call_tools()
                episode.add_results()
        except RunFailed as error:
            raise DataError(str(error)) from error
        finally:
            episode.finish()
    if episode.failure:
        raise DataError(episode.failure + SETUP_ADVICE)
    problems = [f"its request was rejected: {rejection['message']}" for rejection in episode.rejections]
    if problems or episode.must_restart:
        problem = problems[0] if problems else "its client stopped waiting for the policy; raise the client's timeout"
        raise DataError(f"environment.agent: {config.agent} failed for {prompt.source}: {problem}")
    sample = episode.sample()
    names = dict.fromkeys(tool["function"]["name"] for sequence in episode.sequences for tool in sequence.tools)
    num_added = max(len(sequence.prompt_ids) for sequence in episode.sequences) - len(request.prompt)
    rows = [
        ("agent", str(config.agent)),
        ("agent's tools", f"{', '.join(names)}; calls are parsed as {setup.protocol.format.name}" if names else "none"),
        ("agent's prompt", f"{num_added} tokens more than the row's, of {config.extra_prompt_tokens} allowed"),
        (
            "agent's trial",
            f"turns: {len(episode.turns)}, sequences: {len(episode.sequences)}; with placeholder responses, it"
            f" {_describe_outcome(episode)}",
        ),
        (
            "episodes",
            f"at most {config.max_turns} turns and {request.max_new_tokens} tokens, results included;"
            f" {config.timeout:g} s between requests",
        ),
    ]
    return rows, sample


def _describe_outcome(episode: AgentEpisode) -> str:
    event = episode.event
    if "error" in event:
        return f"failed: {event['error']}"
    if event["reward"] is not None:
        return f"returned the reward {event['reward']:g}"
    return "returned nothing" if event["answer"] is None else f"returned the answer {event['answer']!r:.60}"
