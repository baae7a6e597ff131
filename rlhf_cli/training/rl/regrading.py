"""Keep a resumed run from comparing scores from two versions of a reward source, or of its prompts."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.notices import CORRECTED_REWARD, notify
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.source_types import GRADING, regraded_types
from rlhf_cli.reporting.metrics import logged_without_evaluation
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.evaluation.delivery import EARLIER_BEST
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.data.reparse import count_data_changes
from rlhf_cli.training.run.session import Run


def forget_regraded_scores(state: RlState, checkpoint: Path | None, config: RlConfig, run: Run[RlConfig]) -> None:
    """Treat a regraded reward and other prompts like an edited reward, and evaluate again. All ranks call it."""
    num_data_changes = count_data_changes(run)
    has_new_data = state.num_data_changes < num_data_changes
    if has_new_data and any("row_number" in row for row in state.history.probe):
        state.history.probe = []  # its images are those of the old rows
    is_evaluated = bool(state.history.evaluations) or state.history.best_step is None
    if is_evaluated and (state.history.halted or state.history.evaluated >= config.iterations.num_iterations):
        return  # nothing more is scored; the state keeps its versions, in case the run is extended
    # Without a checkpoint, RAFT may have stored the scores of its first iteration.
    stored = state.grading if checkpoint else from_main(lambda: read_manifest(run.run_dir).get("grading", GRADING))
    types = regraded_types(stored, [source.type for source in config.reward.sources])
    state.grading = dict(GRADING)
    run.update_manifest(grading=state.grading)
    causes = [f"sources of type {' and '.join(types)} score differently"] if types else []
    if has_new_data:
        causes.append("the data is parsed differently")
        state.num_data_changes = num_data_changes
        for name in ("eval_kl_per_token", "eval_divergence"):
            state.history.first_eval.pop(name, None)
        state.history.last_eval = {}
    if not causes:
        return
    step = state.num_scored_steps
    message = f"from iteration {step + 1} on, {', and '.join(causes)}"
    message += ". Earlier scores are not comparable, so the reward statistics and the best evaluation are reset"
    if state.history.best_step:
        state.history.earlier_best_step = state.history.best_step
        message += f"; {EARLIER_BEST}/ will hold the best policy so far, from iteration {state.history.best_step}"
    state.forget_scores()
    _request_evaluation(state, run.run_dir)
    run.edited_options.append("reward.sources")
    notify("scoring_changed", message, step=step, subject=CORRECTED_REWARD)


def _request_evaluation(state: RlState, run_dir: Path) -> None:
    """Have the current policy evaluated, so that the run can fall back on it."""
    state.history.needs_evaluation = True
    if state.is_training:
        state.history.evaluated = state.iteration  # these weights belong to no iteration, so the update comes first
        return
    state.history.evaluated = min(state.history.evaluated, state.iteration - 1)
    if state.iteration == 0:
        state.history.first_eval = {}
    elif state.line is None:  # the loop replaces the logged line, so that each iteration has one
        state.line = from_main(lambda: logged_without_evaluation(run_dir, state.iteration)) or None
