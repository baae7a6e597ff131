"""Load the held-out text on which a run measures its alignment tax (`eval.tax_path`)."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.errors import DataError
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.schema import DataConfig, PromptDataConfig, TrainingSourceConfig
from rlhf_cli.options.schema.sections import TaxConfig
from rlhf_cli.training.run.data.images import load_text
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS
from rlhf_cli.training.run.data.overlap import report_dropped
from rlhf_cli.training.run.data.record import read_record
from rlhf_cli.training.run.session import Run

TAX_LENGTH = 1024  # tokens of a row that count. It is the same in all stages, so that their taxes are comparable.


@dataclass
class TaxDataConfig(DataConfig):
    LENGTH_KEY = ""


def load_tax_text(
    settings: TaxConfig,
    own: TrainingSourceConfig | PromptDataConfig,
    bundle: TokenizerBundle,
    context_length: int,
    run: Run | None,
    trained: np.ndarray | None = None,
) -> TokenRows | None:
    """Return the untrained rows of `eval.tax_path`, or None if it is unset. Must be called on all ranks.

    Args:
        own: The options of the run's own data.
        run, trained: A run has stored the digests of its training rows, and a dry run gives them instead.

    Raises:
        DataError: The text cannot be used.
    """
    if settings.tax_path is None:
        return None
    data = TaxDataConfig(
        path=settings.tax_path,
        limit=settings.tax_rows,
        strict=False,  # no option could turn it off, and the text is never trained on
        template=own.template,
        max_length=min(context_length, TAX_LENGTH),
        overlong="truncate",
        images=own.images,
        cache_dir=own.cache_dir,
    )
    try:
        rows: TokenRows = load_text(data, "eval.tax_path", bundle, run).train
    except DataError as error:
        raise DataError(
            "eval.tax_path: cannot be read as SFT data. The data.* options do not apply to it, so correct the file."
            f" The reader reports: {error}"
        ) from error
    known = trained if run is None else from_main(lambda: np.load(run.run_dir / TRAINED_ROWS))
    assert known is not None
    is_trained = np.isin(rows.row_digests, known)
    if is_trained.all():
        problem = f"eval.tax_path: all {len(rows):,} rows are also trained on"
        planned = planned_command.get(PlannedCommand())
        if not (planned.resumed if run is None else from_main(lambda: read_record(run.run_dir, "data"))):
            raise DataError(f"{problem}. Set it to other text, or remove it")
        notify("no_held_out", f"{problem}, so the resumed run no longer measures the alignment tax")
        return None
    if is_trained.any():
        report_dropped(is_trained, "rows of eval.tax_path", print_wrapped if run is None else run.say)
    return rows.select(~is_trained)


def describe_tax_text(rows: TokenRows | None) -> list[tuple[str, str]]:
    """Return the dry run's line, if there is such text."""
    if rows is None:
        return []
    size = f"{len(np.unique(rows.row_digests))} rows with {rows.num_trained(range(len(rows))):,} tokens in the loss"
    return [("alignment tax", f"on {size}, before training and at each evaluation")]
