"""Decide whether a model can be trained on packed rows.

Positions restart with each document. A model keeps the documents apart by the layout of documents.py, or because
transformers reads them off the positions. Otherwise they see each other without any warning, so a run probes the model
(models/layout/probes.py). This file has the obstacles that show without weights.
"""

from __future__ import annotations

import inspect

from torch import nn

from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture
from rlhf_cli.models.layout.row_layout import why_not_probed

UNPACKED = "reads_unpacked_rows"  # the attribute of a model


def why_not_packed(model: nn.Module) -> str | None:
    """Why a model's architecture rules out packing. None is not sufficient: probe it as well."""
    if (reason := why_not_probed(model)) is not None:
        return reason
    if "position_ids" not in inspect.signature(architecture.decoder(model).forward).parameters:
        return "takes no positions"
    return None


def check_packing(model: nn.Module, key: str) -> None:
    """Raise ModelError for the option `key` if `why_not_packed` has a reason. The model may be on the meta device."""
    if (reason := why_not_packed(model)) is not None:
        raise ModelError(f"{key}: the model {reason}, so packed rows could affect each other; set {key}=false")


def disable_packing(model: nn.Module) -> None:
    setattr(architecture.plain_model(model), UNPACKED, True)


def may_pack(model: nn.Module) -> bool:
    """False if the model has failed its probe. Each row then gets its own sequence, which gives the same loss."""
    return not hasattr(architecture.plain_model(model), UNPACKED)
