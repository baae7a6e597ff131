"""The parts of a supervised stage around its loop: prepare the data, build or resume the model, and save the result.

A stage calls `prepare_run`, and then `train_model` with its `Objective`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.checkpoint import CheckpointPart, Parts
from rlhf_cli.distributed.engine import Engine, gathered_state_dict
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models.architecture import context_length, plain_model
from rlhf_cli.models.load import resolve_dtype
from rlhf_cli.models.trainable import count_parameters, find_blocks, lisa_apply, lisa_draw, multiplied_parameters
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schedule import learning_rate
from rlhf_cli.options.schema import SupervisedConfig
from rlhf_cli.reporting.closing import describe_metrics
from rlhf_cli.reporting.metrics import PeakFlops, flops_per_token, logged_without_evaluation, measured_peak_flops
from rlhf_cli.store.layout import LAST_MODEL
from rlhf_cli.training.plan.supervised import RowSizes, data_facts, plan_memory
from rlhf_cli.training.run.data.images import for_data
from rlhf_cli.training.run.data.inputs import AddRows, Dataset, TokenizerBundle, load_data
from rlhf_cli.training.run.data.reparse import count_data_changes
from rlhf_cli.training.run.data.tax_text import load_tax_text
from rlhf_cli.training.run.model.build import OPTIMIZER, WEIGHTS, model_config, model_spec
from rlhf_cli.training.run.model.prepare import new_engine, prepare_trained
from rlhf_cli.training.run.model.trial import try_largest_pass
from rlhf_cli.training.run.model.writer import MODEL, ModelWriter
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.saving.contents import Output, Weights, engine_part, engine_weights, with_replaced
from rlhf_cli.training.run.session import Run, TrainingConfig
from rlhf_cli.training.supervised.loop import Loop, LoopState, Objective
from rlhf_cli.training.supervised.outcome import check_outcome
from rlhf_cli.training.supervised.tax import TaxMeter, within_training_memory
from rlhf_cli.training.supervised.text import TextReader

EARLIER_BEST = "earlier_best_model"
SUMMARY = (
    "loss",
    "accuracy",
    "rewards/accuracies",
    "rewards/margins",
    "perf/tokens_per_s",
    "perf/samples_per_s",
    "perf/peak_memory_gb",
    "perf/mfu",
)


def prepare_run[SupervisedT: SupervisedConfig](
    config: SupervisedT, run: Run[SupervisedT], add_rows: AddRows | None = None
) -> tuple[SupervisedT, TokenizerBundle, Any]:
    """Load the data, derive the unset options from it, and choose the memory plan. Must be called on all ranks.

    Returns:
        The config with its automatic values, the tokenizer, and the prepared data.
    """
    bundle, data = load_data(config, run)
    if config.train.early_stopping.patience and data.eval is None and not count_data_changes(run):
        advice = "needs evaluation data, but there are too few rows to hold any out by default"
        raise ConfigError(Problem("train.early_stopping.patience", f"{advice}; set data.validation_split_percentage"))
    bundle = for_data(bundle, data, config)
    data = data if add_rows is None else add_rows(data, bundle)
    config = run.resolve(Phase.DATA, data_facts(config, bundle, data, run.ranks.world_size))
    return plan_memory(config, bundle, data, run), bundle, data


def prepare_tax_text(config: SupervisedConfig, bundle: TokenizerBundle, data: Dataset, run: Run) -> TextReader | None:
    """Load the text of `eval.tax_path`, if it is set, before any long work. Must be called on all ranks."""
    rows = load_tax_text(config.tax, config.data, bundle, context_length(model_config(config, bundle)), run)
    if rows is None:
        return None
    text = TextReader(rows, bundle.tokenizer.pad_token_id, config.train.micro_batch_size, budget=run.budget)
    return within_training_memory(text, int(data.train.lengths.max()))


def train_model(
    config: SupervisedConfig,
    run: Run[TrainingConfig],
    bundle: TokenizerBundle,
    labels: tuple[str, ...] | None,
    make_objective: Callable[[Engine], Objective],
    data: Dataset,
    tax_text: TextReader | None = None,
) -> dict[str, float]:
    """Build or resume the model, train it, and save it. Must be called on all ranks.

    Args:
        labels: The labels of a classifier; None for any other model.
        make_objective: Creates the stage's objective once the engine exists.
        tax_text: The result of `prepare_tax_text`.

    Returns:
        The final metrics, which are also in the manifest; {} if the run was interrupted.
    """
    uses_lisa = config.model.trainable.mode == "lisa"
    dtype = resolve_dtype(config.model.dtype, run.ranks.device)
    state = LoopState(data_digest=data.digest)
    checkpointer = Checkpointer(run, state)
    checkpoint = checkpointer.restore(needs_weights=config.keeps_best)
    if labels:
        run.update_manifest(labels=list(labels))  # for training/checkpoint_model.py
    run.announce("loading the model")
    spec = model_spec(config, bundle, data.train, labels, run, checkpoint)

    def adjust(model: nn.Module) -> None:
        spec.adjust(model)
        if checkpoint is not None and uses_lisa:
            lisa_apply(plain_model(model), lisa_blocks(config, model, max(0, state.step - 1)))

    engine, writer, _ = prepare_trained(spec._replace(adjust=adjust), bundle, run)
    result_bytes = _result_bytes(config, engine)
    if not checkpointer.attach(lambda: checkpoint_parts(engine, writer, uses_lisa), lambda: result_bytes):
        run.say("the number of ranks has changed, so dropout masks differ from those of an uninterrupted run")

    try_largest_pass([engine], RowSizes.of(config, data).largest_pass(config), run, per_token=config.HAS_REFERENCE)
    objective = make_objective(engine)
    tax_meter = None if tax_text is None else TaxMeter(tax_text, state, run)
    num_data_changes = count_data_changes(run)
    if state.step and state.num_data_changes < num_data_changes:
        _evaluate_anew(state, run, config.keeps_best)
    state.num_data_changes = num_data_changes
    if state.step == 0:
        _record_start(state, objective, engine)

    def next_engine(current: Engine, step: int) -> Engine:
        nonlocal engine  # the checkpointer must save the new one
        engine = redraw_lisa(current, step, config, run) if uses_lisa else current
        return engine

    def save_best(current: Engine) -> None:
        if config.keeps_best:
            state.best_probe = objective.probe(current)
            objective.examine(current, state.step)
            checkpointer.keep_weights(engine_weights(current, only_trainable=not uses_lisa), state.step)

    rewrites_last_line = state.step == 0 or state.unevaluated is not None
    log = run.open_log(state.step - 1 if rewrites_last_line else state.step)
    loop = Loop(
        run,
        engine,
        objective,
        state,
        config.train,
        learning_rate=lambda step: learning_rate(config.optim, step, objective.total_steps),
        write_line=(lambda line: None) if log is None else log.write,
        next_engine=next_engine,
        checkpointer=checkpointer,
        save_best=save_best,
        measure_tax=None if tax_meter is None else tax_meter.evaluate,
        flops_per_token=flops_per_token(*multiplied_parameters(engine.module)),
        peak=PeakFlops(lambda: measured_peak_flops(run.ranks.device, dtype)),
    )
    run.watch.loop_started()
    ending = loop.train()
    if log is not None:
        log.close(interrupted=ending == "interrupted")
    if ending == "interrupted":
        return run.interrupted(f"step {state.step}")
    if ending == "early_stopped":
        run.say(f"stopped early after step {state.step}; the best evaluation was after step {state.best_step}")
    else:
        checkpointer.after_training()
    return finish(config, loop, writer, checkpointer)


def _record_start(state: LoopState, objective: Objective, engine: Engine) -> None:
    """Probe and sample the untrained model, for comparison with the trained one."""
    state.first_probe = objective.probe(engine)
    objective.begin(engine)
    if objective.samples is not None and not objective.evaluates_first:
        objective.samples.write(engine, 0)


def _evaluate_anew(state: LoopState, run: Run, keeps_best: bool) -> None:
    """Drop what was measured on other tokens, and have the current weights evaluated as the first candidate."""
    if keeps_best and state.best_step not in (None, state.step):
        state.earlier_best_step = state.best_step
        run.say(f"{EARLIER_BEST}/ will hold step {state.best_step}, the best on the data as it was parsed before")
    state.forget_scores()
    state.first_probe = []
    logged = from_main(lambda: logged_without_evaluation(run.run_dir, state.step))
    state.unevaluated = state.unevaluated or logged or {"step": state.step}


def _result_bytes(config: SupervisedConfig, engine: Engine) -> int:
    """Return the most disk space that the results need, including the best weights and a last reward model."""
    num_copies = 1
    if config.keeps_best:
        num_copies += 2 if config.HAS_SCORE_HEAD else 1
    return num_copies * engine_weights(engine, only_trainable=config.lora.enabled).num_bytes


def finish(config: SupervisedConfig, loop: Loop, writer: ModelWriter, checkpointer: Checkpointer) -> dict[str, float]:
    """Save the model (the best one if the stage keeps it), plot the metrics, print the summary and close the manifest.

    Raises:
        RunFailed: On all ranks, if a result cannot be written. A checkpoint then preserves the training.
    """
    run = loop.run
    engine = loop.engine
    state = loop.state
    engine.module.eval()
    best_step = state.best_step if config.keeps_best else None
    kept_step = state.step if best_step is None else best_step
    run.stop_progress()
    with checkpointer.saving_on_failure():
        if best_step is None:
            loop.objective.examine(engine, kept_step)
    with checkpointer.saving_on_failure():
        evaluation = loop.objective.conclude(engine, kept_step)
    with checkpointer.saving_on_failure():  # a failure must not precede a collective
        check_outcome(config, loop, kept_step, evaluation)
    reward = evaluation.get("reward") if writer.is_reward_model else None
    metrics = dict(state.last_eval) if best_step is None else state.best_eval | {"best_step": float(best_step)}
    for name in ("eval_loss", "eval_tax_loss"):
        if name in state.first_eval:
            metrics[f"{name}_before"] = state.first_eval[name]
    metrics |= {"steps": float(state.step), "tokens": float(state.tokens), "seconds": round(state.seconds, 3)}
    last_reward = None if kept_step == state.step else from_main(lambda: loop.objective.last_reward(state.step))

    def write_model(step: int | None, reward: dict[str, Any] | None, directory: Path, weights: Weights) -> None:
        best = {} if step is None else checkpointer.load_weights(step)  # from the disk, without a collective
        writer.write(directory, with_replaced(weights, best), engine.module, reward)

    def describe(written: list[str]) -> dict[str, Any]:
        run.show_results(metrics, SUMMARY, evaluation)
        entries = {"output": writer.output(), "reward": reward, "metrics": metrics}
        if LAST_MODEL in written:
            last_metrics = state.last_eval | {"steps": float(state.step)}
            output = writer.output() | {"path": LAST_MODEL}
            entries[LAST_MODEL] = {"reward": last_reward, "metrics": last_metrics, "output": output}
        return entries

    gather = engine_weights(engine, only_trainable=config.lora.enabled).gather
    outputs = {MODEL: Output(gather, partial(write_model, best_step, reward))}
    if last_reward:
        outputs[LAST_MODEL] = Output(gather, partial(write_model, None, last_reward))
    if (earlier_step := state.earlier_best_step) is not None:
        earlier_reward = from_main(lambda: loop.objective.last_reward(earlier_step))
        outputs[EARLIER_BEST] = Output(gather, partial(write_model, earlier_step, earlier_reward))
    written = checkpointer.finalize(outputs, describe, outdated=[LAST_MODEL] if writer.is_reward_model else [])
    if run.ranks.is_main:
        _show_closing_lines(loop, metrics, kept_step, (reward or {}).get("verdict"), LAST_MODEL in written)
    return metrics


def _show_closing_lines(
    loop: Loop, metrics: dict[str, float], kept_step: int, verdict: dict[str, Any] | None, has_last: bool
) -> None:
    run = loop.run
    model = f"{run.run_dir / MODEL} is from step {kept_step}"
    model += f", and {LAST_MODEL}/ from step {loop.state.step}." if has_last else f" of {loop.state.step}."
    samples = loop.objective.samples
    comparison = samples.comparison(kept_step) if samples else []
    if comparison:
        run.detail("\n\n".join(comparison))
    result = [model, f"verdict: {verdict['text']}"] if verdict else [describe_metrics(metrics), model]
    run.show_closing_lines(result, comparison[1:2])


def checkpoint_parts(engine: Engine, writer: ModelWriter, with_weights: bool) -> Parts:
    """Return the contents of a checkpoint, apart from the loop's state.

    Args:
        with_weights: Also save the full model. LISA needs it, since parameters that are frozen now were trained before.
    """
    parts = {OPTIMIZER: engine_part(engine)}
    if with_weights:

        def write(directory: Path) -> None:
            weights = gathered_state_dict(engine)
            if weights:  # rank 0
                writer.write(directory / MODEL, weights, engine.module)

        parts[WEIGHTS] = CheckpointPart(write, lambda directory: None, 4 * count_parameters(engine.module).total)
    return parts


def lisa_blocks(config: SupervisedConfig, model: nn.Module, step: int) -> list[int]:
    """Return the indices of the blocks that LISA trains in a step."""
    settings = config.model.trainable
    num_blocks = len(find_blocks(plain_model(model)))
    return lisa_draw(num_blocks, settings.lisa_layers, config.train.seed, step // settings.lisa_interval)


def redraw_lisa(engine: Engine, step: int, config: SupervisedConfig, run: Run[TrainingConfig]) -> Engine:
    """Return the engine for a step: a new one if LISA samples other blocks for it.

    Changing `requires_grad` alone would not stop the optimizer from updating the old blocks.
    """
    model = engine.module
    blocks = lisa_blocks(config, model, step)
    if step == 0 or blocks == lisa_blocks(config, model, step - 1):
        return engine
    optimizer_state = zero_state.hold_state(engine)
    engine.destroy()
    lisa_apply(plain_model(model), blocks)
    engine = new_engine(model, config.optim, optimizer_state.steps, run)
    zero_state.restore_state(engine, optimizer_state)
    run.say(f"step {step}: LISA trains blocks {blocks}")
    return engine
