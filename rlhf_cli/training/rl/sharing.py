"""Choose the micro-batches of an RL run: whether its models compute a prompt once for all of its responses."""

from __future__ import annotations

from collections.abc import Mapping

from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.frozen import FrozenModel
from rlhf_cli.models import router
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.rl.micro_batches import Batching
from rlhf_cli.training.run.model.attention import sharing_obstacle
from rlhf_cli.training.run.session import Run


def choose_batching(run: Run[RlConfig], trained: Mapping[str, Engine], reference: FrozenModel) -> Batching:
    """The micro-batch settings of a run. Logs whether prompts are shared, where they could be. All ranks call it."""
    config = run.config
    train = config.train
    has_router_loss = any(router.has_router_loss(engine.module) for engine in trained.values())
    unshared = Batching(train.micro_batch_size, run.budget, read_last_token=has_router_loss)
    one_at_a_time = train.micro_batch_size == 1 and run.budget is None
    is_allowed = fast_paths.are_on and train.share_prompts != "never"
    if not is_allowed or config.models.has_teacher or one_at_a_time:  # a teacher gets no layout
        return unshared
    has_groups = config.iterations.group_size > 1
    if (reason := _first_obstacle(run, trained, reference)) is not None:
        cost = "prompts are computed again for each response" if has_groups else "micro-batches are padded"
        run.say(f"{cost}: {reason}")
        return unshared
    if has_groups:
        run.detail("prompts are computed once for all of their responses in a micro-batch, where that is faster")
    return Batching(train.micro_batch_size, run.budget, share_prompts=True)


def _first_obstacle(run: Run[RlConfig], trained: Mapping[str, Engine], reference: FrozenModel) -> str | None:
    """All models share prompts or none does, so that the policy and the reference round alike."""
    for name, engine in trained.items():
        if reason := sharing_obstacle(engine.module, engine.forward, run.ranks):
            return f"the {name} {reason}"
    if run.config.models.reference is not None:  # otherwise it has the policy's architecture
        with reference.gathered() as model:
            if reason := sharing_obstacle(model, model, run.ranks):
                return f"the reference {reason}"
    return None
