"""Whether stored models fit together and fit their options, judged from their files alone."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.files import digest_tree
from rlhf_cli.common.presence import is_dir
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema import RewardSourceConfig, RlConfig
from rlhf_cli.store.artifacts import (
    Artifact,
)


def choose_label(source: RewardSourceConfig, labels: list[str]) -> int | None:
    """Which of a classifier's labels a reward source means; None for a model with one score (labels is empty).

    Raises ModelError when it names none of them.
    """
    if not labels:
        if source.label is None and source.measure in ("log_prob", "logit"):
            return None
        raise ModelError(f"{source.path} gives one score and has no labels; remove label and measure (type: model)")
    listed = ", ".join(f"{i} {name}" for i, name in enumerate(labels))
    if source.label is None:
        raw = "If its outputs are separate scores, also set measure: logit"
        raise ModelError(f"is required, since {source.path} has several labels; choose one of: {listed}. {raw}")
    wanted = str(source.label)
    exact = [i for i, name in enumerate(labels) if name == wanted]
    alike = [i for i, name in enumerate(labels) if name.lower() == wanted.lower()]
    if exact or len(alike) == 1:
        return (exact or alike)[0]
    if wanted.isdecimal() and int(wanted) < len(labels):
        return int(wanted)
    raise ModelError(f"{source.path} has no label {wanted!r}; choose one of: {listed}")


def why_no_critic(found: Artifact, config: RlConfig) -> str | None:
    """Why the critic cannot start from a reward model; None when nothing in its files speaks against it."""
    if found.is_adapter and not config.lora.enabled:
        merge = f"rlhf merge-lora merge.adapter={found.named}"
        return f"is an adapter; merge it first ({merge}), or train adapters (lora.enabled=true)"
    if found.is_local and not found.is_adapter and config.models.shares_base:
        return "is a full model, which ppo.sharing=hydra cannot share"
    if found.kind == "reward" and found.labels:
        return f"has {len(found.labels)} labels ({', '.join(found.labels)}); a critic has one score"
    return None


def is_trained_on(adapter: Artifact, model: str) -> bool:
    """Whether an adapter belongs to the very weights at `model`, a directory or hub id. The same place is enough;
    another one is compared by content, which takes a minute for 7B."""
    base, other = Path(str(adapter.base)).expanduser(), Path(model).expanduser()
    if not (is_dir(base) and is_dir(other)):
        return adapter.base == model
    return base.resolve() == other.resolve() or digest_tree(other) == (adapter.base_digest or digest_tree(base))


def differ_by_rows(reward_template: str | None, policy_template: str | None) -> bool:
    """Whether the training rows alone can give these templates to a reward model and a policy of the same base.

    If the base has none, plain text gets none either, transcripts get their own marks, and messages get ChatML.
    """
    as_written = ("none", "transcript")
    return reward_template in as_written or (policy_template in as_written and reward_template in ("chatml", "hh"))


def token_mismatch(ours: Artifact, theirs: Artifact) -> str | None:
    """How the ids of two models' tokens differ, in words; None when they do not, or when the files do not tell."""
    left, right = ours.vocabulary, theirs.vocabulary
    if left is None or right is None or left == right:
        return None
    token = min((t for t in left.keys() | right.keys() if left.get(t) != right.get(t)), key=lambda t: (len(t), t))
    ids = [str(v.get(token, "none")) for v in (left, right)]
    return f"{len(left)} and {len(right)} tokens; {token!r} is {ids[0]} in one and {ids[1]} in the other"
