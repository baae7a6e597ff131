"""Probe the models of a run for shared prompts and the other layouts (distributed/layout_probes.py)."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from rlhf_cli.distributed.layout_probes import Call, sharing_obstacle
from rlhf_cli.models import router
from rlhf_cli.models.layout.documents import documents_min_length, use_documents
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.training.rl.micro_batches import Batching
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.run.model.attention import prepare_attention


def prepare_models(models: Models) -> None:
    """`prepare_attention` for each model. All ranks call it."""

    def prepare(model: nn.Module, call: Call, name: str) -> None:
        is_packed = name == "policy" and models.config.packs_rows
        prepare_attention(model, call, models.run, name, is_packed, "ppo.ptx.data.packing")

    _probe_each(models, prepare)
    if models.config.models.reference is None:  # a copy of the policy, with which it has to round alike
        use_documents(models.reference.module, documents_min_length(models.policy.module))


def choose_batching(models: Models) -> Batching:
    """The micro-batch settings of a run. Logs whether prompts are shared, where they could be. All ranks call it."""
    config = models.config
    train = config.train
    has_router_loss = router.has_router_loss(models.policy.module)
    unshared = Batching(train.micro_batch_size, train.token_budget, read_last_token=has_router_loss)
    one_at_a_time = train.micro_batch_size == 1 and train.token_budget is None
    is_allowed = fast_paths.are_on and train.share_prompts != "never"
    if not is_allowed or config.models.has_teacher or one_at_a_time:  # a teacher gets no layout
        return unshared

    def obstacle(model: nn.Module, call: Call, name: str) -> str | None:
        found = sharing_obstacle(model, call, models.run.ranks)
        return None if found is None else f"the {name} {found}"

    reason = _probe_each(models, obstacle)  # all models share or none does, so that policy and reference round alike
    has_groups = config.iterations.group_size > 1
    if reason is not None:
        cost = "prompts are computed again for each response" if has_groups else "micro-batches are padded"
        models.run.say(f"{cost}: {reason}")
        return unshared
    if has_groups:
        models.run.detail("prompts are computed once for all of their responses in a micro-batch, where that is faster")
    return Batching(train.micro_batch_size, train.token_budget, share_prompts=True)


def _probe_each(models: Models, probe: Callable[..., str | None]) -> str | None:
    """The first objection of `probe(model, call, name=...)`."""
    reason = probe(models.policy.module, models.policy.forward, name="policy")
    if reason is None and models.critic is not None:
        reason = probe(models.critic.module, models.critic.forward, name="critic")
    if reason is None and models.config.models.reference is not None:  # otherwise it has the policy's architecture
        with models.reference.gathered() as call:
            reason = probe(models.reference.module, call, name="reference")
    return reason
