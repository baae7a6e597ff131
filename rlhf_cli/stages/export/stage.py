"""`rlhf export`: a policy becomes a GGUF file or a merged directory, and optionally a repository on the Hub."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from rlhf_cli.common import notices
from rlhf_cli.common.files import digest_file, digest_tree, directory_aside, read_object, write_json
from rlhf_cli.common.presence import entries, exists, is_file
from rlhf_cli.data.render.templates import describe
from rlhf_cli.distributed.process import RankProcess
from rlhf_cli.errors import ConfigError, ModelError, Problem, RunFailed
from rlhf_cli.models.internals.of_transformers import commit_hash
from rlhf_cli.models.lora.rounding import KEPT_FRACTION, warn_of_lost_change
from rlhf_cli.node.llama_cpp import SERVER, find_program
from rlhf_cli.options.schema import ExportConfig, ExportTargetConfig, to_dict
from rlhf_cli.reporting.closing import describe_defaults
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.runs import manifest
from rlhf_cli.stages.export import hub
from rlhf_cli.stages.export.card import write_gguf_card
from rlhf_cli.stages.export.gguf import (
    check_requirements,
    file_name,
    gguf_warnings,
    will_be_checked,
    write_gguf,
    write_modelfile,
)
from rlhf_cli.stages.export.modelfile import OllamaChat, derive_chat
from rlhf_cli.stages.export.projector import projector_name, write_projector
from rlhf_cli.stages.export.source import Source, open_source, write_full_model
from rlhf_cli.stages.export.tokenizer_files import prepare_for_transformers
from rlhf_cli.store.layout import EXPORT_RECORD
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.merge import parent_entry

WORK = ".work"
OUTPUTS = {
    "gguf": {"kind": "gguf", "path": "gguf", "format": "gguf"},
    "hf": {"kind": "policy", "task": "causal_lm", "path": "model", "format": "hf"},
}
KEEPS_ADAPTER = {
    "hf": "Export the result of `rlhf merge-lora merge.output_dtype=fp16` (or fp32), and serve it in that dtype",
    "gguf": "Set export.quantization=f16, or export the result of `rlhf merge-lora merge.output_dtype=fp32`",
}


def run(config: ExportConfig, run_dir: Path, process: RankProcess) -> None:
    """Export in one process. The files of an earlier attempt are reused, so that a failed upload can be retried.

    Raises:
        ConfigError: The converter lacks a package.
        ModelError: The model is not a policy, or a Modelfile cannot express its template.
        RunFailed: The conversion, the check or the upload failed.
    """
    settings = config.export
    uploaded = _last_upload(run_dir)
    manifest.begin(run_dir, to_dict(config), process.world_size)
    update_manifest(run_dir, hub=uploaded)
    display = Display(process.terminal, config.logging.progress, config.stage, config.logging.verbose, run_dir)
    notices.install(manifest.notice_handler(run_dir, display.say))
    _require_uploadable(settings)
    source = open_source(config)
    origin = _origin(source)
    update_manifest(run_dir, **origin, **source.template.manifest_entries)
    output = run_dir / OUTPUTS[settings.format]["path"]
    digests = [parent["digest"] for parent in origin["parents"]]
    projector_mode = settings.projector if source.has_vision and settings.format == "gguf" else None
    record = _reusable_record(run_dir, output, digests, settings, projector_mode)
    if record is None:
        if exists(output):
            kept = next(path for n in count(1) if not exists(path := output.with_name(f"{output.name}.old{n}")))
            output.rename(kept)  # it may hold the user's edits and files
            display.say(f"{output} is outdated or unchecked, so it is moved to {kept} and exported again")
        uploaded = None
        update_manifest(run_dir, hub=None)  # that upload has other weights
        record = _export(source, settings, run_dir, output, display)
        files = _files_in(output)
        record |= {"sources": digests, "weights": _weight_digests(output, files), "files": files}
        record["failure"] = notices.failure()
        write_json(run_dir / EXPORT_RECORD, record | {"max_kl": settings.max_kl, "projector_mode": projector_mode})
    else:
        display.say(f"{output} is already exported")
    rows = [*_check_rows(record["checks"]), ("output", str(output))]
    projector = {"projector": record["projector"]} if record.get("projector") else {}
    rows += projector.items()
    if defaults := describe_defaults(source.template.manifest_entries):
        rows.append(("template's defaults", defaults))
    if (kept := record["metrics"].get(KEPT_FRACTION)) is not None:
        rows.append(("merging kept", f"{kept:.1%} of the adapter's change to the weights"))
        warn_of_lost_change(kept, source.found.named, KEEPS_ADAPTER[settings.format])
    failure = record.get("failure")
    if failure and config.resume == "keep":
        failure = None
        write_json(run_dir / EXPORT_RECORD, read_object(run_dir / EXPORT_RECORD) | {"failure": None})
    if settings.push_to_hub and not failure:
        display.say(f"uploading to {settings.push_to_hub}")
        present = _files_in(output)
        if others := [name for name in present if name not in record["files"]]:
            display.say(f"not uploaded, because the export did not write them: {', '.join(others)}")
        own = [name for name in present if name in record["files"]]
        uploaded = hub.upload(output, own, settings.push_to_hub, settings.private, digests)
        rows.append(("uploaded to", f"{uploaded['repository']} ({'private' if uploaded['private'] else 'public'})"))
    display.table("rlhf export", rows)
    for warning in record["warnings"]:
        notices.notify("saved_model", warning)
    update_manifest(
        run_dir,
        status="failed" if failure else "complete",
        failure=failure,
        metrics=record["metrics"],
        verification={"checks": record["checks"], "warnings": record["warnings"]},
        hub=uploaded,
        output=OUTPUTS[settings.format] | projector,
    )
    if not failure:
        command = _next_command(settings, output, record["files"], record.get("projector"))
        display.say(f"next: {shlex.join(command)}")


def _require_uploadable(settings: ExportTargetConfig) -> None:
    """Raise ConfigError for an upload without a token, or of a file that cannot be checked."""
    if not settings.push_to_hub:
        return
    hub.require_token()
    if settings.format == "gguf" and settings.verify != "never" and not will_be_checked(settings):
        advice = "set export.llama_cpp_bin, or export.verify=never to upload it unchecked"
        raise ConfigError(Problem("export.push_to_hub", f"the file cannot be checked without {SERVER}; {advice}"))


def _next_command(settings: ExportTargetConfig, output: Path, files: list[str], projector: str | None) -> list[str]:
    """Return a command that loads the export. Ollama is suggested only if llama.cpp's server is not installed."""
    if settings.format == "hf":
        return ["rlhf", "chat", str(output)]
    server = find_program(settings, SERVER)
    if server is None and "Modelfile" in files:
        return ["ollama", "create", "my-model", "-f", str(output / "Modelfile")]
    model = next(name for name in files if name.endswith(".gguf") and name != projector)
    command = [server or SERVER, "--model", str(output / model), "--jinja"]
    return [*command, "--mmproj", str(output / projector)] if projector else command


def dry_run(config: ExportConfig, world_size: int) -> None:
    """Read the tokenizer and the template, try the converter on them, and print what would be written."""
    settings = config.export
    _require_uploadable(settings)
    source = open_source(config, download=False)
    rows = [("model", source.found.named), ("template", describe(source.template))]
    if source.inputs is not None:
        rows.append(("merged into", source.inputs.base_name))
    if settings.format == "gguf":
        chat = derive_chat(source) if settings.modelfile else None
        check_requirements(source, settings)
        rows.append(("output", f"gguf/{file_name(source, settings)}" + (", gguf/Modelfile" if chat else "")))
        if projector := projector_name(source, settings, file_name(source, settings)):
            rows.append(("projector", f"gguf/{projector}, if llama.cpp and the chat template support it"))
        for warning in gguf_warnings(source, settings, chat, projector is not None):
            notices.notify("saved_model", warning)
    else:
        rows.append(("output", "model/"))
    if settings.push_to_hub:
        rows.append(("upload to", f"{settings.push_to_hub} ({'private' if settings.private else 'public'})"))
    Display(sys.stdout, "none", config.stage).table("rlhf export --dry-run: nothing was started", rows)


def _export(source: Source, settings: ExportTargetConfig, run_dir: Path, output: Path, display: Display) -> Any:
    """Write `output`, which appears only when it has passed its checks. Returns its checks, metrics and warnings."""
    is_gguf = settings.format == "gguf"
    chat = derive_chat(source) if is_gguf and settings.modelfile else None  # before the slow steps
    if is_gguf and (source.found.is_adapter or not source.found.is_local):  # a merge or a download comes first
        check_requirements(source, settings)
    work = run_dir / WORK
    shutil.rmtree(work, ignore_errors=True)
    try:
        model, metrics = write_full_model(source, work, display, link_weights=is_gguf)
        if source.inputs is not None:
            merged = {"stage": "merge-lora", "output": OUTPUTS["hf"] | {"path": f"{WORK}/model"}}
            write_model_card(run_dir, read_manifest(run_dir) | merged)
        with directory_aside(output) as aside:
            if not is_gguf:
                warnings = prepare_for_transformers(source, model)
                model.replace(aside)
                return {"checks": [], "metrics": metrics, "warnings": warnings}
            record = _export_gguf(source, settings, chat, model, aside, run_dir / "logs", display)
            return record | {"metrics": record["metrics"] | metrics}
    finally:
        shutil.rmtree(work, ignore_errors=True)


def _export_gguf(
    source: Source,
    settings: ExportTargetConfig,
    chat: OllamaChat | None,
    model: Path,
    output: Path,
    logs: Path,
    display: Display,
) -> dict[str, Any]:
    file = output / file_name(source, settings)
    checks, metrics = write_gguf(source, settings, model, file, logs, display) or ([], {})
    _reject_failed([check._asdict() for check in checks], display)
    projector = write_projector(source, settings, model, file, logs, display)
    if projector.verification is not None:
        checks += projector.verification.checks
        metrics |= projector.verification.metrics if projector.file else {}
    if projector.file is not None:
        metrics["projector_size_gb"] = projector.file.stat().st_size / 1e9
    if chat is not None:
        write_modelfile(source, chat, model, file, projector.file)
    warnings = [*gguf_warnings(source, settings, chat, projector.file is not None), *projector.warnings]
    write_gguf_card(model, file, projector.file, [check for check in checks if check.passed], warnings)
    return {
        "checks": [check._asdict() for check in checks],
        "metrics": {"size_gb": file.stat().st_size / 1e9, **metrics},
        "warnings": warnings,
        "projector": projector.file.name if projector.file else None,
    }


def _reject_failed(checks: list[dict[str, Any]], display: Display) -> None:
    failed = [f"{check['name']}: {check['result']}" for check in checks if not check["passed"]]
    if failed:
        display.table("rlhf export", _check_rows(checks))
        advice = (
            "Try a recent llama.cpp checkout and build, or a finer export.quantization. To accept the difference, set"
            " export.max_kl (for probabilities) or export.verify=never"
        )
        raise RunFailed(
            "\n  - ".join(["the GGUF file differs from the model and was discarded:", *failed]) + f"\n{advice}"
        )


def _check_rows(checks: list[dict[str, Any]]) -> list[tuple[str, str]]:
    return [(check["name"], f"{'ok' if check['passed'] else 'FAILED'}: {check['result']}") for check in checks]


def _origin(source: Source) -> dict[str, Any]:
    """The manifest's entries for what the export is made of."""
    path = Path(source.found.path)
    digest = digest_tree(path) if source.found.is_local else commit_hash(source.config)
    inputs = source.inputs
    if inputs is None:
        return {"parents": [parent_entry("policy", path, digest)]}
    parents = [parent_entry("adapter", path, digest), parent_entry("base", Path(inputs.base), inputs.base_digest)]
    return {"parents": parents, "base_model": inputs.base_name, "base_digest": inputs.base_digest}


def _reusable_record(
    run_dir: Path, output: Path, sources: list[str | None], settings: ExportTargetConfig, projector_mode: str | None
) -> Any:
    """The record of an earlier attempt; None if its source, weights or projector mode differ, or a check is due."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        record = json.loads((run_dir / EXPORT_RECORD).read_text(encoding="utf-8"))
        is_current = record["sources"] == sources and record["weights"] == _weight_digests(output, record["files"])
        is_checked = record["checks"] and record["max_kl"] == settings.max_kl
        has_same_mode = record.get("projector_mode") == projector_mode
        if is_current and has_same_mode and (is_checked or not will_be_checked(settings)):
            return record
    return None


def _last_upload(run_dir: Path) -> Any:
    with suppress(ModelError):  # a corrupt manifest is written again
        return read_manifest(run_dir).get("hub")
    return None


def _files_in(output: Path) -> list[str]:
    return [path.relative_to(output).as_posix() for path in entries(output, "**/*") if is_file(path)]


def _weight_digests(output: Path, files: list[str]) -> dict[str, str]:
    """Only the weights count, so that an edited Modelfile or model card is kept and uploaded."""
    return {name: digest_file(output / name) for name in files if name.endswith((".gguf", ".safetensors"))}
