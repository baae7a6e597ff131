"""`rlhf merge-lora`: an adapter and its base become a plain model, policy or reward model."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import torch

from rlhf_cli.common import notices
from rlhf_cli.common.files import digest_tree
from rlhf_cli.distributed.process import RankProcess, rank_log
from rlhf_cli.errors import ModelError
from rlhf_cli.models.lora.rounding import KEPT_FRACTION, warn_of_lost_change
from rlhf_cli.options.schema import MergeConfig, MergeLoraConfig, to_dict
from rlhf_cli.reporting.closing import show_closing
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.runs import manifest
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.store.stored_heads import find_head
from rlhf_cli.training.merge import describe, find_inputs, load_base_with_adapter, parent_entry, write_merged_model
from rlhf_cli.training.run.commands import next_commands


def run(config: MergeLoraConfig, run_dir: Path, process: RankProcess) -> None:
    """The stage, in one process: merge into RUN_DIR/model. A stop ends it at once: there is nothing half-done to save.

    Raises ModelError when adapter and base do not fit, RunFailed when the result is another model than the two.
    """
    started, settings = time.monotonic(), config.merge
    manifest.begin(run_dir, to_dict(config), process.world_size)
    display = Display(process.terminal, config.logging.progress, config.stage, config.logging.verbose, run_dir)
    notices.install(manifest.notice_handler(run_dir, display.say))
    display.announce("loading the adapter and its base")
    inputs = find_inputs(settings)
    _require_readable_head(inputs.adapter, settings)
    metrics, verification, dtype, is_reward_model, is_finer = write_merged_model(inputs, settings, run_dir, display)
    metrics["seconds"] = round(time.monotonic() - started, 3)
    compared = "It was not compared with base + adapter (merge.verify=never)"
    if settings.verify != "never":
        fraction = metrics["max_abs_difference"] / (metrics["max_logit"] or 1)
        compared = f"Its outputs differ from base + adapter by at most {100 * fraction:.2g}% of the largest"
    kept = metrics.get(KEPT_FRACTION)
    finer = "fp32" if dtype == torch.float16 else "fp16"
    advice = f"To keep it, set merge.output_dtype={finer} and serve the result in {finer}"
    warn_of_lost_change(kept, str(settings.adapter), advice)
    rows = [(name, f"{value:,.4g}") for name, value in metrics.items()]
    display.table("rlhf merge-lora", rows, is_detail=True)
    kind, task = ("reward", "sequence_classification") if is_reward_model else ("policy", "causal_lm")
    parents = [
        parent_entry("adapter", inputs.adapter, digest_tree(inputs.adapter)),
        parent_entry("base", Path(inputs.base), inputs.base_digest),
    ]
    failure = notices.failure()
    update_manifest(
        run_dir,
        status="failed" if failure else "complete",
        failure=failure,
        metrics=metrics,
        verification=verification,
        template=inputs.template,
        template_options=inputs.template_options,
        base_model=inputs.base_name,
        base_digest=inputs.base_digest,
        reward=inputs.manifest.get("reward"),
        parents=parents,
        output={"kind": kind, "task": task, "path": "model", "format": "hf"},
    )
    finished = read_manifest(run_dir)
    write_model_card(run_dir, finished)
    display.stop()
    change = "has its base's weights" if kept is None else f"keeps {kept:.1%} of the adapter's change to the weights"
    result = [f"{run_dir / 'model'} {change}. {compared}."]
    if is_finer:
        name = str(dtype).removeprefix("torch.")
        result.append(f"It is in {name}, since its base's precision rounds away too much of that; serve it in {name}.")
    commands = [] if failure else next_commands(config, run_dir, finished)
    show_closing(display, result, [], commands, rank_log(run_dir, 0))


def _require_readable_head(adapter: Path, settings: MergeConfig) -> None:
    head = find_head(adapter, is_adapter=True)
    if head is not None and head.is_pickled and not settings.allow_pickle:
        advice = "if you trust its source, set merge.allow_pickle=true; to merge without that head, remove the file"
        raise ModelError(f"merge.adapter: its head {head.file} is a pickle, which can run code; {advice}")


def dry_run(config: MergeLoraConfig, world_size: int) -> None:
    """Put base and adapter together and print what would come of it. Nothing is written or downloaded."""
    inputs = find_inputs(config.merge, download=False)
    _require_readable_head(inputs.adapter, config.merge)
    model = load_base_with_adapter(inputs, config.merge)
    settings = model.peft_config["default"]
    rows = [
        ("adapter", f"{inputs.adapter}: {settings.peft_type.value}, rank {getattr(settings, 'r', '?')}"),
        ("base", inputs.base_name),
        ("becomes", f"{describe(model, config.merge)}, template {inputs.template}"),
    ]
    Display(sys.stdout, "none", config.stage).table("rlhf merge-lora --dry-run: nothing was started", rows)
