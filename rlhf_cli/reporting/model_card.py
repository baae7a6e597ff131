"""model/README.md: a model card for the Hub, built from the manifests of a run and of the runs that it builds on.

The card is meant to be published, so it takes named fields only. Local files appear by their last name, and servers
not at all.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from rlhf_cli.common.files import CARD, CARD_MARK, digest_tree, write_text
from rlhf_cli.common.notices import Notice, affecting_result, notify, stored_notices
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.models.heads.pooled_head import POOLED
from rlhf_cli.models.save.base import read_settings
from rlhf_cli.options.automatic.block import as_typed, from_json, shown_values
from rlhf_cli.options.schema import STAGES, StageInfo, TrainingStageConfig, flatten, public, split_function
from rlhf_cli.options.schema.stages.info import CONTINUED, applying
from rlhf_cli.options.schema.where import describe_where
from rlhf_cli.reporting.analysis.findings import read_findings
from rlhf_cli.reporting.analysis.summary import describe_change, describe_filters, describe_source, publishable, verb
from rlhf_cli.reporting.card_usage import adapter_usage, model_usage
from rlhf_cli.reporting.tables import gain_cell, is_shown, measure_name, with_error
from rlhf_cli.store.artifacts import is_hub_id
from rlhf_cli.store.history import history_of
from rlhf_cli.store.layout import ADAPTER, CONFIG
from rlhf_cli.store.locate import find_parent, model_in
from rlhf_cli.store.manifest import describe_memory_plan, read_manifest, with_derived_values
from rlhf_cli.store.run_files import read_run_config

# Only numbers and fixed choices, which cannot hold a path or a secret. A stage's own are in its StageInfo.
SETTINGS = "optim.lr optim.schedule train.global_batch_size train.epochs train.seed data.max_length"
LORA_SETTINGS = "lora.r lora.alpha"
ROWS_NOTE = "Row counts are after filtering, and include any rows that were held out or that training did not reach."


class Stage(NamedTuple):
    """One run in a model's history. settings: its config.yaml by full option names, {} if that is unreadable.

    ptx_sources: The data of its pretraining loss (PPO-ptx), described like the manifest's data.
    """

    manifest: Mapping[str, Any]
    settings: Mapping[str, Any]
    ptx_sources: Sequence[Mapping[str, Any]]

    @property
    def info(self) -> StageInfo:
        """The description of the stage. One that this release does not know is assumed to train."""
        name = str(self.manifest.get("stage"))
        return STAGES.get(name) or StageInfo(name, TrainingStageConfig, "")

    @property
    def tag(self) -> str:
        """The algorithm as a tag on the Hub: grpo, or grpo-custom-loss."""
        name = self.info.qualified(self.info.algorithm(self.settings), self.settings)
        return re.sub(r"[()]", "", name).replace(" ", "-")

    @property
    def method_name(self) -> str:
        """The method, with the names of the user's functions, but not their files."""
        parts = []
        for option, value in self.info.custom_functions(self.settings).items():
            function = split_function(value)
            part = f"custom {option.rpartition('.')[2]}"
            parts.append(f"{part} {_code(function.function)}" if function else part)
        return f"{self._builtin_name} ({', '.join(parts)})" if parts else self._builtin_name

    @property
    def _builtin_name(self) -> str:
        settings = self.settings
        if self.info.trains and _labels(self.manifest):
            return "classification"
        has_rewards = settings.get("reward.sources") or settings.get("environment.factory")
        if settings.get("ppo.ref") and not has_rewards:
            return "on-policy distillation"
        return next(iter(applying(self.info.variants, settings)), self.info.method)

    @property
    def is_from_scratch(self) -> bool:
        return self.settings.get("model.init") == "scratch" or not self.manifest.get("base_model")

    @property
    def start_adapter(self) -> str | None:
        """The adapter that the run continued or merged. The manifest's base_model is then that adapter's base."""
        for parent in (self.manifest.get("parents") or [])[:1]:
            if parent.get("role") == "adapter":
                return str(parent.get("run_dir") or parent["path"])
        path = self.settings.get("model.path")
        return path if path and "${" not in path and path != self.manifest.get("base_model") else None

    @property
    def hub_base(self) -> str | None:
        """The run's base model, if it is on the Hub. A relative path can look like a Hub id, so the run has to tell."""
        base = self.manifest.get("base_model")
        if self.is_from_scratch or not is_hub_id(str(base)):
            return None
        is_pinned = any(name.startswith(f"{base}@") for name in self.manifest.get("commits") or {})
        is_adapters_base = not self.info.trains or self.start_adapter is not None  # a local one has a digest
        return base if is_pinned or (is_adapters_base and not self.manifest.get("base_digest")) else None

    @property
    def sources(self) -> tuple[list[Any], list[Any]]:
        """The manifest's entries of data.path, and the later ones, which were only evaluated on."""
        entries = self.manifest.get("data") or []
        paths = self.settings.get("data.path") or entries
        count = 1 if isinstance(paths, str) else len(paths)
        return entries[:count], entries[count:]


def write_model_card(run_dir: Path, manifest: Mapping[str, Any]) -> None:
    """Write the card of a finished run, if it made a model. manifest: with the run's output and final metrics."""
    output = manifest.get("output") or {}
    if output.get("format") not in ("hf", "peft"):
        return
    folder = run_dir / output["path"]
    try:
        write_text(folder / CARD, _card(run_dir, folder, manifest))
    except (OSError, LookupError, TypeError, ValueError, AttributeError) as error:
        # A full disk, or the corrupt files of an earlier stage, must not fail a run whose model is saved.
        notify("write_failed", f"could not write the model card {folder / CARD}: {error!r}")


def _card(run_dir: Path, folder: Path, manifest: Mapping[str, Any]) -> str:
    stages = _history(run_dir, manifest)
    versions = ", ".join(f"{name} {version}" for name, version in (manifest.get("versions") or {}).items())
    sections = [
        f"---\n{yaml.safe_dump(_metadata(stages), sort_keys=False)}---",
        CARD_MARK,
        *_summary(stages, folder),
        "## Usage",
        *_usage(stages[-1], folder, _has_images(stages)),
        "## Training",
        _table(["Stage", "Method", "Data", "Rewards", "Settings"], _training_rows(stages)),
        *([ROWS_NOTE] if any(stage.manifest.get("data") for stage in stages) else []),
        *_token_rows(stages),
        *_changes(stages),
        *_selections(stages),
        *_results(stages),
        *_findings(run_dir, stages[-1].manifest.get("metrics") or {}),
        "## Software",
        f"The last stage finished with {versions}.",
    ]
    return "\n\n".join(sections) + "\n"


def _history(run_dir: Path, manifest: Mapping[str, Any]) -> list[Stage]:
    """The runs whose weights lead to this model, the earliest first, as far as they still exist."""
    stages = []
    visited = set()
    while manifest and run_dir.resolve() not in visited:
        visited.add(run_dir.resolve())
        settings = _settings(run_dir, manifest)
        stages.append(Stage(manifest, settings, _ptx_sources(run_dir, settings)))
        parents = manifest.get("parents") or []
        # The model that a run starts from is its first parent; later ones are rewards, references and critics.
        parents = [parent for parent in parents if parent.get("role") == CONTINUED] or parents
        if not parents or not parents[0].get("run_dir") or not _starts_from(manifest, parents[0]):
            break
        if stages[-1].settings.get("model.init") == "scratch":
            break
        run_dir = find_parent(run_dir, manifest, parents[0])
        manifest = _parent_manifest(manifest, parents[0], run_dir)
    return [stage for stage in reversed(stages) if stage.info.method]


def _parent_manifest(child: Mapping[str, Any], parent: Mapping[str, Any], run_dir: Path) -> Mapping[str, Any]:
    """The manifest of the run that `child` started from; {} if its directory no longer holds that model."""
    try:
        manifest = read_manifest(run_dir)
    except ModelError:
        return {}
    if manifest.get("status") != "complete":
        return {}
    # A digest takes minutes for a large model, so it is compared only if the run has moved or may have run again.
    is_later = manifest.get("finished") and manifest["finished"] >= child.get("started", "")
    if is_later or str(run_dir) != parent["run_dir"]:
        return manifest if digest_tree(model_in(run_dir)) == parent.get("digest") else {}
    return manifest


def _starts_from(manifest: Mapping[str, Any], parent: Mapping[str, Any]) -> bool:
    has_score_head = (manifest.get("output") or {}).get("task") == "sequence_classification"
    return parent.get("role") in ("policy", "adapter", CONTINUED) or has_score_head


def _settings(run_dir: Path, manifest: Mapping[str, Any]) -> dict[str, Any]:
    with suppress(DataError, TypeError, ValueError):
        settings = dict(flatten(with_derived_values(public(read_run_config(run_dir)), manifest)))
        shown = shown_values(from_json(manifest.get("automatic")))
        return settings | {
            key: float(as_typed(value)) if isinstance(value, float) else value for key, value in shown.items()
        }
    return {}


def _ptx_sources(run_dir: Path, settings: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    if not settings.get("ppo.ptx.coef"):
        return []
    with suppress(OSError, LookupError, ValueError):  # data.json may be missing
        return list(read_settings(run_dir / "data.json")["datasets"]["ptx"]["sources"])
    paths = settings["ppo.ptx.data.path"]
    return [{"path": path} for path in ([paths] if isinstance(paths, str) else paths)]


def _labels(manifest: Mapping[str, Any]) -> list[str]:
    return (manifest.get("reward") or {}).get("labels") or []


def _merge_into_other_base(stages: Sequence[Stage]) -> Stage | None:
    """The last merge whose base the user named, if its adapter does not say that it was trained on that base."""
    for before, stage in reversed(list(pairwise(stages))):
        digests = {before.manifest.get("base_digest"), stage.manifest.get("base_digest")}
        is_same = stage.manifest.get("base_model") == before.manifest.get("base_model")
        if stage.settings.get("merge.base") and not is_same and (len(digests) > 1 or None in digests):
            return stage
    return None


def _is_reward_model(manifest: Mapping[str, Any]) -> bool:
    return bool(manifest["output"].get("task") == "sequence_classification")


def _has_images(stages: Sequence[Stage]) -> bool:
    return any(source.get("images") for stage in stages for source in stage.sources[0])


def _metadata(stages: Sequence[Stage]) -> dict[str, Any]:
    """The YAML header. The Hub rejects one whose base_model or datasets are not its own ids."""
    manifest = stages[-1].manifest
    generates = "image-text-to-text" if _has_images(stages) else "text-generation"
    metadata: dict[str, Any] = {
        "library_name": "peft" if manifest["output"]["format"] == "peft" else "transformers",
        "pipeline_tag": "text-classification" if _is_reward_model(manifest) else generates,
    }
    # The Hub takes an adapter's base_model for the weights that it applies to, not for an ancestor of them.
    origin = stages[-1] if metadata["library_name"] == "peft" else _merge_into_other_base(stages) or stages[0]
    if base := origin.hub_base:
        metadata["base_model"] = base
    sources = [source for stage in stages for source in (*stage.sources[0], *stage.ptx_sources)]
    if datasets := [source["path"].partition(":")[0] for source in sources if source.get("commit")]:
        metadata["datasets"] = list(dict.fromkeys(datasets))
    metadata["tags"] = list(dict.fromkeys(["rlhf", *(stage.tag for stage in stages)]))
    return metadata


def _summary(stages: Sequence[Stage], folder: Path) -> list[str]:
    manifest = stages[-1].manifest
    is_adapter = manifest["output"]["format"] == "peft"
    kind = "vision-language model" if _has_images(stages) else "language model"
    if _is_reward_model(manifest):
        kind = "text classifier" if _labels(manifest) else "reward model"
    if is_adapter:
        is_lora = read_settings(folder / ADAPTER).get("peft_type", "LORA") == "LORA"
        kind = f"{'LoRA' if is_lora else 'PEFT'} adapter for a {kind}"
    origin = _describe_start(stages[0])
    if methods := [stage.method_name for stage in stages if stage.info.trains]:
        made = f"trained from {origin} with {', then '.join(methods)}"
    else:
        made = f"merged from {origin}"
    lines = [f"# {kind[0].upper()}{kind[1:]}", f"A {kind}, {made}, using the `rlhf` command line."]
    if merge := _merge_into_other_base(stages):
        lines.append(f"The adapter was merged into {_describe_base(merge)}.")
    if labels := _labels(manifest):
        lines.append(f"Its outputs are the logits of these labels: {', '.join(map(_code, labels))}.")
    if verdict := (manifest.get("reward") or {}).get("verdict"):
        lines.append(verdict["text"])
    if is_adapter and not stages[-1].hub_base:
        lines.append("The adapter applies to a local model, which is not part of these files.")
    return lines


def _describe_start(stage: Stage) -> str:
    if stage.is_from_scratch:
        return "scratch"
    adapter = f" and the adapter {_name(stage.start_adapter)}" if stage.start_adapter else ""
    return _describe_base(stage) + adapter


def _describe_base(stage: Stage) -> str:
    if base := stage.hub_base:
        return f"[{base}](https://huggingface.co/{base})"
    return f"the local model {_name(stage.manifest['base_model'])}"


def _usage(stage: Stage, folder: Path, has_images: bool) -> list[str]:
    if stage.settings.get("rm.pooled_head") or read_settings(folder / CONFIG).get(POOLED):
        return ["Its head is pooled, so transformers and PEFT cannot load it. Use it as a reward source of `rlhf`."]
    if stage.manifest["output"]["format"] == "peft":
        return adapter_usage(folder, stage.manifest, stage.hub_base is not None, has_images)
    trusts_code = any(value for name, value in stage.settings.items() if name.endswith(".trust_remote_code"))
    return model_usage(folder, stage.manifest, trusts_code, has_images)


def _training_rows(stages: Sequence[Stage]) -> Iterator[list[str]]:
    for number, stage in enumerate(stages, start=1):
        settings = stage.settings
        # A continued adapter keeps its own rank and alpha, whatever the options say.
        is_branch = bool(settings.get("ppo.continue_from"))
        has_new_adapter = settings.get("lora.enabled") and stage.start_adapter is None and not is_branch
        # A stored config may have options that its stage does not read.
        names = [name for name in SETTINGS.split() if name in stage.info.options]
        if settings.get("train.max_steps") is not None:
            names = [name for name in names if name != "train.epochs"]
        names += applying(stage.info.card_settings or (), settings)
        names += LORA_SETTINGS.split() if has_new_adapter else []
        custom = stage.info.custom_functions(settings)  # their values hold paths
        chosen = [
            _code(f"{name}={settings[name]}")
            for name in names
            if settings.get(name) not in (None, "auto") and name not in custom
        ]
        if is_branch:
            chosen.append("continues an earlier run with a new optimizer")
        elif settings.get("lora.enabled") and not has_new_adapter:
            chosen.append("continues the adapter")
        if settings.get("fast_paths") is False:
            chosen.append(_code("fast_paths=false"))
        if plan := describe_memory_plan(stage.manifest):
            chosen.append(f"memory plan: {_code(plan)}")
        cells = (_data_cell(stage), _rewards_cell(stage), chosen)
        yield [str(number), stage.method_name, *map(", ".join, cells)]


def _data_cell(stage: Stage) -> list[str]:
    training, validation = stage.sources
    entries = [_describe_data(source) for source in training]
    entries += [f"pretraining loss: {_describe_data(source)}" for source in stage.ptx_sources]
    entries += [f"validation only: {_describe_data(source)}" for source in validation]
    return entries


def _rewards_cell(stage: Stage) -> list[str]:
    settings = stage.settings
    models = {model.role: settings.get(model.option) for model in stage.info.model_inputs}
    if teacher := models.get("teacher"):  # its rewards are not trained on
        return [f"teacher {_name(teacher)}"]
    sources = settings.get("reward.sources") or []
    entries = [_describe_reward(source) + (" (weight 0)" if source.get("weight") == 0 else "") for source in sources]
    if settings.get("environment.factory") and not any(source["type"] == "environment" for source in sources):
        entries.append("environment (if it defines a reward)")
    if settings.get("environment.agent") and not (sources or settings.get("ppo.ref")):
        entries.append("the agent's own reward")
    if reference := models.get("reference"):
        entries.append(f"{'KL reference' if entries else 'teacher'} {_name(reference)}")
    return entries


def _changes(stages: Sequence[Stage]) -> Iterator[str]:
    for number, stage in enumerate(stages, start=1):
        if changes := ", ".join(_code(change.text) for change in history_of(stage.manifest)):
            yield f"Stage {number} changed during training, so its settings alone may not reproduce it: {changes}."


def _selections(stages: Sequence[Stage]) -> Iterator[str]:
    for number, stage in enumerate(stages, start=1):
        if selection := stage.manifest.get("selection"):
            yield f"The result of stage {number} is {_plain(selection['reason'])}"
            metrics = stage.manifest.get("metrics") or {}
            if gain := gain_cell(metrics):
                last = with_error(metrics.get("last_policy_gain"), metrics.get("last_policy_gain_stderr"))
                sentence = f"Held-out gain in {_plain(measure_name(selection['measure']))}: {gain}."
                yield f"{sentence} The last policy's gain is {last}." if last else sentence
        for text in dict.fromkeys(map(_public_text, affecting_result(stored_notices(stage.manifest)))):
            yield f"Warning for stage {number}: {text}"


def _public_text(notice: Notice) -> str:
    """Describe a notice without paths or data."""
    return f"{_plain(notice.details).removesuffix('.')}." if notice.kind.is_public else notice.kind.summary


def _plain(text: str) -> str:
    """A sentence of ours, in which the name of a reward source must not become markup."""
    return re.sub(r"([\\`*<\[])", r"\\\1", " ".join(text.split()))


def _token_rows(stages: Sequence[Stage]) -> Iterator[str]:
    for number, stage in enumerate(stages, start=1):
        if rows := stage.manifest.get("token_rows"):
            tokens = ", ".join("`" + re.sub(r"[`\s]+", " ", row["token"]) + "`" for row in rows)
            yield f"Stage {number} also trained the rows of tokens that the model could not tell from others: {tokens}."


def _describe_data(source: Mapping[str, Any]) -> str:
    name = _code(source["path"]) if source.get("commit") else _name(source["path"])
    return f"{name} ({source['kept']:,} rows)" if "kept" in source else name


def _describe_reward(source: Mapping[str, Any]) -> str:
    where = f" where {_code(describe_where(source['where']))}" if source.get("where") else ""
    if source["type"] in ("model", "classifier"):
        return f"{source['type']} {_name(source['path'])}{where}"
    return f"{source['type']}{where}"


def _results(stages: Sequence[Stage]) -> list[str]:
    trained = [number for number, stage in enumerate(stages, start=1) if stage.info.trains]
    if not trained:
        return []
    metrics = stages[trained[-1] - 1].manifest.get("metrics") or {}
    rows = [
        [_code(name), f"{value:,.0f}" if float(value).is_integer() else f"{value:.4g}"]
        for name, value in metrics.items()
        if isinstance(value, int | float) and is_shown(name, value) and not name.startswith("perf/")
    ]
    note = f"Metrics of stage {trained[-1]}" + (", before the merge." if trained[-1] < len(stages) else ".")
    if any(name.startswith("eval_") for name in metrics):
        which = "best" if "best_step" in metrics else "last"
        if "best_iteration" in metrics:
            which = "delivered policy's"
        note += f" The `eval_` metrics are from its {which} evaluation, or its first if they end in `_before`."
        note += " A loss, accuracy, reward or KL without that prefix was measured on training batches."
    if "alignment_tax" in metrics:
        note += " `alignment_tax` is the increase of the loss on held-out text during that stage, in nats per token."
    if stages[trained[-1] - 1].settings.get("ppo.ema") and "best_iteration" not in metrics:
        note += " They describe the trained policy, not its moving average, which these weights come from."
    return ["## Metrics", note, _table(["Metric", "Value"], rows)] if rows else []


def _findings(run_dir: Path, metrics: Mapping[str, Any]) -> list[str]:
    """The traits that the reward favored most, without phrases and examples, which could quote the data."""
    analyses = read_findings(run_dir)
    rows = [
        [_code(describe_source(finding)), verb(finding), _code(finding.name), describe_change(finding)]
        for analysis in analyses
        for finding in publishable(analysis, 3)
    ]
    note = "Traits that a reward source scored differently in the last stage. A sound reward favors some traits too."
    note = " ".join([note, "Phrases are not listed.", *map(describe_filters, analyses)]).strip()
    if metrics.get("best_iteration") not in (None, metrics.get("iterations")):
        note += f" The table covers the whole run, but this model is from iteration {metrics['best_iteration']:.0f}."
    head = ["Source", "Preference", "Trait", "First → last iterations"]
    return ["## What the reward teaches", note, _table(head, rows)] if rows else []


def _name(path: str) -> str:
    """The last component of a local path, and nothing of a URL or of a value from the environment."""
    if "://" in path or "${" in path:
        return "(private)"
    name = Path(path).parent.name if Path(path).name == "model" else Path(path).name
    return _code(name or ".")


def _code(text: str) -> str:
    """Inline code that stays inside its table cell."""
    return "`" + re.sub(r"[`|\s]+", " ", str(text)) + "`"


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
