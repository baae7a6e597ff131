"""Give each evaluation of `rlhf rm` its verdict.

Shapes: G evaluation rows, S sequences, C scores per sequence.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from rlhf_cli.common.stats.intervals import Estimate
from rlhf_cli.common.stats.means import accuracy_of
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema.reward import file_names
from rlhf_cli.reward.quality.verdict import BAG_OF_WORDS, LENGTH, Baseline, make_verdict
from rlhf_cli.stages.rm.baselines import fit_baselines, row_accuracies
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.row_prompts import HeldOutUnits, held_out_units

MOST_SEEN = 0.02  # of the evaluation rows; memorizing that many lowers the held-out loss by about 0.01
# The pooled head is advised only as far as it was measured, and where accuracy has room to rise.
MOST_ROWS_TO_POOL = 2000
HIGH_ACCURACY = 0.85


def rows_seen_before(run_dir: Path) -> dict[Path, int]:
    """Return how many evaluation rows each earlier stage of the model was trained on, if any."""
    leaks = read_manifest(run_dir).get("eval_rows_seen") or []
    return {Path(leak["run_dir"]): leak["rows"] for leak in leaks if leak["rows"] and leak["run_dir"] != str(run_dir)}


def knows_held_out_rows(run_dir: Path, num_rows: int) -> bool:
    """Whether earlier reward models in the chain were trained on enough evaluation rows to win by memory."""
    num_seen = 0
    for earlier, count in rows_seen_before(run_dir).items():
        with suppress(ModelError):  # without a manifest, nothing says that it saw the labels
            if (read_manifest(earlier).get("output") or {}).get("task") == "sequence_classification":
                num_seen += count
    return num_seen > MOST_SEEN * num_rows


@dataclass
class Examiner:
    """Holds what the verdicts of one run have in common.

    Attributes:
        num_candidates: The evaluations among which the best one is chosen.
        num_seen: The most evaluation rows that one earlier stage was trained on.
        is_one_dataset: The evaluation rows were split off the training rows.
        may_pool: The same run could use a pooled head instead.
    """

    data: PreparedComparisons
    bundle: TokenizerBundle
    run: Run
    class_weights: Tensor | None
    num_candidates: int
    num_seen: int
    is_one_dataset: bool
    may_pool: bool = False

    @property
    def units(self) -> np.ndarray:
        return self._held_out.units

    def add_verdict(self, report: dict[str, Any], scores: np.ndarray) -> None:
        """Add the verdict and its metrics to the report of these scores (S, C). Only rank 0 gets the full verdict."""
        data = self.data
        assert data.eval is not None
        correct = row_accuracies(data.eval, scores, bool(data.labels))
        report["reward"]["verdict"] = make_verdict(
            correct,
            self.units,
            self._baselines,
            "texts" if data.labels else data.kind,
            self.num_candidates,
            None if self.class_weights is None else self.class_weights.numpy()[data.eval.labels],
            self._cross_validated(),
            [*self._caveats(), *self._advice(correct)],
        )
        accuracy = accuracy_of(correct, self.units)
        if accuracy.stderr is None:  # several rows of one prompt
            report["figures"].pop("accuracy_stderr", None)
        else:
            report["figures"]["accuracy_stderr"] = accuracy.stderr
        report["figures"] |= {
            "length_baseline": float(self._baselines[LENGTH].correct.mean()),
            "bag_of_words": float(self._baselines[BAG_OF_WORDS].correct.mean()),
        }
        names = file_names(data.eval.paths[source] for source in np.unique(data.eval.sources))
        for path, name in names.items() if len(names) > 1 else ():
            is_own = np.array(data.eval.paths)[data.eval.sources] == path
            own = accuracy_of(correct[is_own], self.units[is_own])
            report["figures"] |= own.metrics(f"by_file/{name}/accuracy")

    @cached_property
    def _held_out(self) -> HeldOutUnits:
        return held_out_units(self.data)

    @cached_property
    def _baselines(self) -> dict[str, Baseline]:
        return fit_baselines(self.data, self.bundle.tokenizer, self.class_weights)

    def _cross_validated(self) -> Estimate | None:
        """Return the accuracy of the fitted head, if its chance level is that of the evaluation rows."""
        if self.data.labels or not (self.is_one_dataset and self.run.ranks.is_main):
            return None
        accuracy = (read_manifest(self.run.run_dir).get("fitted_head") or {}).get("accuracy")
        return Estimate(**accuracy) if accuracy else None

    def _advice(self, correct: np.ndarray) -> list[str]:
        has_few_pairs = not self.data.labels and len(self.data.labelled) <= MOST_ROWS_TO_POOL
        if self.may_pool and has_few_pairs and correct.mean() < HIGH_ACCURACY:
            return ["With so few labels, a new run with rm.pooled_head=true may be more accurate."]
        return []

    def _caveats(self) -> list[str]:
        caveats = []
        if self.num_seen:
            caveats.append(f"An earlier stage was trained on {self.num_seen:,} of these rows, which may flatter it.")
        if count := self._held_out.num_trained_prompts:
            caveats.append(f"It was trained on {count:,} of their prompts, and may do worse on new ones.")
        return caveats
