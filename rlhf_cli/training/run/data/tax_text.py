"""Load the held-out text on which a run measures its alignment tax (`eval.tax_path`)."""

from __future__ import annotations

import numpy as np

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import PromptDataConfig, TrainingSourceConfig
from rlhf_cli.options.schema.sections import TaxConfig
from rlhf_cli.training.run.data.images import load_text
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.data.overlap import TaxDataConfig
from rlhf_cli.training.run.session import Run

TAX_LENGTH = 1024  # tokens of a row that count. It is the same in all stages, so that their taxes are comparable.


def load_tax_text(
    settings: TaxConfig,
    own: TrainingSourceConfig | PromptDataConfig,
    bundle: TokenizerBundle,
    context_length: int,
    run: Run | None,
) -> TokenRows | None:
    """Return the tokens of `eval.tax_path`, or None if it is unset. Must be called on all ranks.

    Args:
        own: The options of the run's own data.
        run: None in a dry run.

    Raises:
        DataError: The text cannot be used.
    """
    if settings.tax_path is None:
        return None
    data = TaxDataConfig(
        path=settings.tax_path,
        limit=settings.tax_rows,
        template=own.template,
        max_length=min(context_length, TAX_LENGTH),
        overlong="truncate",
        images=own.images,
        cache_dir=own.cache_dir,
    )
    try:
        return load_text(data, "eval.tax_path", bundle, run).train
    except DataError as error:
        raise DataError(
            "eval.tax_path: cannot be read as SFT data. The data.* options do not apply to it, so correct the file."
            f" The reader reports: {error}"
        ) from error


def describe_tax_text(rows: TokenRows | None) -> list[tuple[str, str]]:
    """Return the dry run's line, if there is such text."""
    if rows is None:
        return []
    size = f"{len(np.unique(rows.row_digests))} rows with {rows.num_trained(range(len(rows))):,} tokens in the loss"
    return [("alignment tax", f"on {size}, before training and at each evaluation")]
