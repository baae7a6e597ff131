"""Generate responses with any rollout engine, without the driver that the stages use."""

from collections.abc import Sequence

from rlhf_cli.data.sample import Response
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.engine import Demand, RolloutEngine
from rlhf_cli.rollout.request import Request


def generate_all(
    engine: RolloutEngine, requests: Sequence[Request], sampling: RolloutConfig, stop: Sequence[str]
) -> list[Response]:
    """The responses to this rank's requests, in order."""
    responses: dict[int, Response] = {}
    with engine.open(sampling, stop, Demand(list(requests))) as generation:
        generation.submit(dict(enumerate(requests)))
        while generation.is_busy:
            responses.update(generation.collect())
        generation.pause()
    return [responses[number] for number in range(len(requests))]
