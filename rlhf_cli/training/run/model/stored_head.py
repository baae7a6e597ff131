"""Continue the head in `model.path` with the scores that it gives as a reward source, or tell the user why not."""

from __future__ import annotations

from typing import Any

from transformers import PretrainedConfig

from rlhf_cli.common.notices import notify
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import is_causal
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.heads.score_token import read_scoring_config
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.store.artifacts import find_readable
from rlhf_cli.training.run.data.as_started import conventions_of
from rlhf_cli.training.run.session import Run


def check_start(model: ReadModelConfig, architecture: PretrainedConfig) -> None:
    """Warn of a stored head that training discards. Raises ModelError for a model that would attend to its padding."""
    if not is_causal(architecture):
        raise ModelError(
            f"model.path: {model.path} has bidirectional attention, but `rlhf rm` trains only causal models;"
            " use it unchanged as a reward source, or start from a causal model"
        )
    head = reward_head.stored_head(str(model.path), model.revision)
    if head is not None and head.is_policy:
        notify(
            "changed_head",
            f"model.path: the value head {head.name} of {model.path} is not used. A new head is trained, so its scores"
            " differ from those of `rlhf score`. To keep them, use the model unchanged as a reward source",
        )


def keep_score_scale(model: ReadModelConfig, architecture: PretrainedConfig, run: Run[Any]) -> None:
    """Give the trained model's config the factor and the bias of the head that it continues. All ranks call it."""
    if conventions_of(run).get("drops_head_scale"):
        return
    if reward_head.continues_head(str(model.path), model.revision, model.trust_remote_code):
        found = find_readable(str(model.path), "policy", "reward", weights=False)
        stored = read_scoring_config(found, model.revision, model.trust_remote_code)
        reward_head.set_score_scale(architecture, reward_head.score_scale(stored))
