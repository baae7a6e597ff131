"""Find the format of a reward model whose manifest has no `trained_on`, and may name a template that it never read.

The format shows in samples/worst_N.jsonl, which has held-out rows as the model read them. Recognizing a template's
marks there takes the tokenizer, so the migration in store/ cannot do it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_object, read_rows, read_yaml
from rlhf_cli.common.presence import entries
from rlhf_cli.data.render.builtin_templates import KEEPS_TRANSCRIPTS, PROMPTS
from rlhf_cli.data.render.score_token import OWN_TOKEN, TOKEN
from rlhf_cli.data.render.templates import TEMPLATES, resolve_template
from rlhf_cli.data.trained_format import MOSTLY, TRAINED_ON, Format, rendered_fraction, turn_marks
from rlhf_cli.errors import RlhfError
from rlhf_cli.models.heads.foreign_head import HEAD_CONFIG
from rlhf_cli.models.heads.score_token import trained_on
from rlhf_cli.store.artifacts import Artifact, find
from rlhf_cli.store.locate import find_parent


def with_trained_format(found: Artifact, tokenizer: Any) -> Artifact:
    """Return a reward model with the manifest that it would get today, as far as its records tell."""
    found = _with_adapter_conversations(found)
    if trained_on(found) or not found.manifest:
        return found
    with suppress(RlhfError, OSError, KeyError):  # a record or a parent is gone
        format = _stored_format(found, tokenizer)
        if format is not None:
            template = TEMPLATES["none"].manifest_entries if format == "text" else {}
            manifest: Any = {**found.manifest, **template, TRAINED_ON: format}
            return found._replace(manifest=manifest)
    return found


def _with_adapter_conversations(found: Artifact) -> Artifact:
    """A merge without a template may not have recorded which conversations its adapter had read."""
    manifest = found.manifest
    options = manifest.get("template_options") or {}
    if not options.get(KEEPS_TRANSCRIPTS) or "has_read" in options or "parents" not in manifest:
        return found
    with suppress(RlhfError, OSError):  # the adapter is gone
        if adapter := _earlier_head(Path(found.path).resolve().parent, manifest):
            has_read = (adapter.manifest.get("template_options") or {}).get("has_read", [PROMPTS])
            return found._replace(manifest={**manifest, "template_options": options | {"has_read": has_read}})
    return found


def _stored_format(found: Artifact, tokenizer: Any) -> Format | None:
    """None if the records do not tell, or if the recorded template stands although the rows were plain text."""
    manifest = found.manifest
    marks = turn_marks(resolve_template("auto", manifest, tokenizer), tokenizer)
    if not marks:
        return None
    folder = Path(found.path).resolve().parent
    if not manifest.get("data"):  # a merge
        adapter = _earlier_head(folder, manifest)
        return None if adapter is None else _stored_format(adapter, tokenizer)
    options = read_yaml(folder / "config.yaml")["data"]
    run_dir = folder.parent.parent if folder.parent.name == "checkpoints" else folder
    texts = _held_out_texts(run_dir)
    fraction = rendered_fraction(texts, marks) if texts else None
    formats = {name for source in manifest["data"] for name in source.get("formats", ())}
    if formats & {"hh", "ranked"} or (fraction or 0) >= MOSTLY:
        return "conversations"
    is_text = fraction == 0 if texts else found.info.get("labels")
    rule = {**found.settings, **read_object(Path(found.path) / HEAD_CONFIG)}.get(TOKEN, OWN_TOKEN.rule)
    if not is_text or options["template"] != "auto" or rule != OWN_TOKEN.rule:
        return None
    earlier = _earlier_head(folder, manifest)
    return "text" if earlier is None or _stored_format(earlier, tokenizer) == "text" else None


def _held_out_texts(run_dir: Path) -> list[str]:
    rows = [row for file in entries(run_dir, "samples/worst_*.jsonl")[:1] for row in read_rows(file, bool)[0]]
    return ["".join(row.get(part, "") for part in ("prompt", "chosen", "text")) for row in rows]


def _earlier_head(run_dir: Path, manifest: Mapping[str, Any]) -> Artifact | None:
    """The reward model that a run has merged or trained further, if a run made it."""
    for entry in manifest["parents"][:1]:
        if entry["role"] in ("reward", "adapter") and "run_dir" in entry and "fitted_head" not in manifest:
            parent = find(find_parent(run_dir, manifest, entry))
            return parent if parent.kind == "reward" else None
    return None
