"""What lies at a path that a config names: a run, a model, an adapter, or a hub id.

The command line asks before anything starts and the ranks ask again when they load it; both get the same answer, or the
same ModelError. Only manifests, JSON files and the headers of the weights are read. Standard library only.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import Stamps, digest_tree, read_object
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.errors import ModelError
from rlhf_cli.store.base_record import (
    BASE_PATTERNS,
    LOADED_PATTERNS,
    TOKENIZER_FILES,
    affects_outputs,
    read_base_record,
    stamp_base,
)
from rlhf_cli.store.layout import ADAPTER, CONFIG, MANIFEST, REPLACED, is_run
from rlhf_cli.store.locate import find_input, model_in, output_at, run_of
from rlhf_cli.store.manifest import read_json_object
from rlhf_cli.store.stored_heads import (
    GENERATES,
    VALUE_HEAD,
    VALUE_HEAD_FILE,
    StoredHead,
    conversion_code,
    find_head,
    stored_moments,
    stored_tensors,
)
from rlhf_cli.store.versions import in_nearby_runs, in_other_versions, in_renamed_runs

HUB_ID = re.compile(r"[A-Za-z0-9][\w.-]*(/[A-Za-z0-9][\w.-]*)?")
NAMES = {"policy": "a policy", "reward": "a reward model", "gguf": "a GGUF file"}
MADE_BY = {"policy": "rlhf sft", "reward": "rlhf rm"}
CLASSES = {"policy": "ForCausalLM", "reward": "ForSequenceClassification"}
OWN_CLASS = (
    "A reward model that AutoModelForSequenceClassification cannot run needs a function source:"
    " reward.sources=[{type: function, path: my_reward.py, function: score}], where my_reward.py loads the model and"
    " `def score(prompts, responses)` returns a list of numbers"
)
PICKLED = ("*.bin", "*.pt", "*.pth", "*.ckpt")
# Values of PEFT's init_lora_weights that change the base with random numbers or data, which are not stored.
UNREPEATABLE = ("pissa_niter", "corda", "astra", "lora_ga")


class Artifact(NamedTuple):
    """A model as its files and the manifest of its run describe it. What they do not tell is None.

    named: as the user wrote it; path: directory of the weights, or a hub id, of which nothing else is known here;
    manifest: of its run, or {}; settings: its config.json, or the adapter_config.json of an adapter;
    base: current directory or hub id of the model that an adapter was trained on;
    base_manifest: the manifest with the digests of a local base, also for an adapter beside its run's result;
    base_record: the digests of that base's files that the adapter holds itself.
    """

    named: str
    path: str
    manifest: Mapping[str, Any] = {}
    settings: Mapping[str, Any] = {}
    is_adapter: bool = False
    base: str | None = None
    base_manifest: Mapping[str, Any] = {}
    base_record: Mapping[str, str] = {}

    @property
    def is_local(self) -> bool:
        """False for a hub id."""
        return is_dir(Path(self.path))

    @property
    def kind(self) -> str | None:
        """policy, reward, or another output of a run; an adapter is of the kind that it makes its base."""
        output = self.manifest.get("output") or {}
        if not output and (head := self.head) and not head.is_policy:
            return "reward"
        if self.is_adapter:
            task = output.get("task") or self.settings.get("task_type")
            return "reward" if task in ("sequence_classification", "SEQ_CLS") else "policy"
        if output:
            return str(output["kind"])
        if self.architecture is None:
            return None
        auto_map = self.settings.get("auto_map")
        own = auto_map.get("AutoModelForSequenceClassification") if isinstance(auto_map, dict) else None
        is_classifier = self.architecture.endswith(CLASSES["reward"]) or str(own).endswith(f".{self.architecture}")
        return "reward" if is_classifier else "policy"

    @property
    def head(self) -> StoredHead | None:
        """The head of a reward model that another tool has stored. A policy may have one, too."""
        head = find_head(Path(self.path), self.is_adapter) if self.is_local else None
        # A run's manifest says what it holds, but merge-lora passes a value head on.
        return head if head and (not self.manifest or head.name == VALUE_HEAD) else None

    @property
    def moments(self) -> Mapping[str, Any]:
        """Holds the mean and std of the scores if `rlhf rm` or OpenRLHF has stored them."""
        return self.info or stored_moments(read_object(Path(self.path) / CONFIG))

    @property
    def architecture(self) -> str | None:
        """LlamaForCausalLM, for one."""
        names = self.settings.get("architectures")
        return names[0] if isinstance(names, list) and names and isinstance(names[0], str) else None

    def weights(self, revision: str | None) -> tuple[str, str | None]:
        """(directory or hub id, revision) of the whole weights to read: an adapter's base as it was trained on.

        revision: of a hub id, from the config.
        """
        return (self.path, revision) if self.base is None else (self.base, self.settings.get("revision"))

    @property
    def base_digest(self) -> str | None:
        """Digest of the base's files when the adapter was trained."""
        return (self.manifest or self.base_manifest).get("base_digest")

    @property
    def base_files(self) -> Stamps:
        """The base's files when the adapter was trained; {} if neither it nor its run has recorded them."""
        of_run = self._base_files_of_run
        if all(of_run.get(name, {}).get("digest") == digest for name, digest in self.base_record.items()):
            return of_run  # with sizes and times, which spare reading the weights
        return {name: {"digest": digest} for name, digest in self.base_record.items()}

    @property
    def knows_base(self) -> bool:
        """Whether it is an adapter whose local base can be told from other models."""
        return self.is_adapter and bool(self.base_record or self.base_digest)

    @property
    def _base_files_of_run(self) -> Stamps:
        with suppress(LookupError, TypeError):
            files = {entry["option"]: entry["files"] for entry in self.base_manifest["made_from"]["inputs"]}
            found = dict(files.get("the base of model.path") or files["model.path"])
            return found if CONFIG in found and self.base_digest else {}  # not a checkpoint's files, or an adapter's
        return {}

    def has_base(self, folder: Path) -> bool:
        """Whether a directory holds the adapter's base, as far as it is recorded. Unchanged weights are not read."""
        if self.base_files:
            return _has_files(folder, self.base_files, BASE_PATTERNS)
        return self.base_digest is None or digest_tree(folder) == self.base_digest

    def has_base_weights(self, folder: Path) -> bool:
        """Like `has_base`, for the weights alone. Without their digests, they must be older than the adapter."""
        if self.base_files:
            return _has_files(folder, self.base_files, ("*.safetensors",))
        with suppress(LookupError, TypeError, ValueError):
            started = datetime.fromisoformat(self.base_manifest["started"]).timestamp()
            return max(file.stat().st_mtime for file in entries(folder, "*.safetensors")) < started
        return False

    @property
    def template(self) -> str | None:
        """Name of the run's template."""
        return self.manifest.get("template")

    @property
    def info(self) -> Mapping[str, Any]:
        """What `rlhf rm` stores of a reward model: mean and std of its scores, labels, by_label."""
        found = self.manifest.get("reward") or self.settings.get("reward")
        return found if isinstance(found, dict) else {}

    @property
    def labels(self) -> list[str] | None:
        """The labels of a classifier in order, [] for one score."""
        if self.info.get("labels"):
            return [str(label) for label in self.info["labels"]]
        if self.head:
            return []
        names = self.settings.get("id2label")
        if not isinstance(names, dict):
            return None
        numbers = sorted(names, key=lambda number: (len(number), number))
        return [str(names[number]) for number in numbers] if len(names) > 1 else []

    @property
    def vocabulary(self) -> dict[str, int] | None:
        """Token -> id, added ones included, from tokenizer.json; an adapter may leave that to its base."""
        path = Path(self.path) / "tokenizer.json"
        if self.base and not is_file(path):
            path = Path(self.base).expanduser() / "tokenizer.json"
        file = read_json_object(path) if is_file(path) else {}
        try:
            found = file["model"]["vocab"]
            if isinstance(found, list):  # Unigram: [token, score] in the order of their ids
                found = {entry[0]: number for number, entry in enumerate(found)}
            return {**found, **{entry["content"]: entry["id"] for entry in file.get("added_tokens") or []}}
        except KeyError, TypeError:  # no such tokenizer, or a damaged one, which will not load either
            return None


def find(path: str | Path, *kinds: str) -> Artifact:
    """Describe the model at a path. If `kinds` are given (policy, reward), it must be of one of them.

    Raises ModelError for a missing path, a corrupt or unfinished run, and a model of another kind.
    """
    local = Path(path).expanduser()
    if is_file(local):
        raise ModelError(f"{path} is a file; name the directory that holds config.json and the weights")
    if not is_dir(local):
        if is_hub_id(path):
            return Artifact(str(path), str(path))
        allowed = "a run directory, a model directory, or a hub id"
        raise ModelError(f"{path} does not exist{near(local)}; allowed: {allowed}")
    folder, manifest = output_at(local)
    is_adapter = is_file(folder / ADAPTER) and not any(entries(folder, "model*.safetensors"))
    settings_file = folder / (ADAPTER if is_adapter else CONFIG)
    settings = read_json_object(settings_file) if is_file(settings_file) else {}
    model = Artifact(str(path), str(folder), manifest, settings)
    if is_adapter:
        model = _as_adapter(model)
    if kinds:
        _check_kind(model, kinds)
    return model


def _check_kind(model: Artifact, kinds: tuple[str, ...]) -> None:
    """Raise ModelError if a model is known to be of none of these kinds."""
    if model.kind in (*kinds, None):
        return
    if "reward" in kinds and model.head:  # a policy with a head can also score
        return
    folder = Path(model.path)
    if kinds == ("reward",) and not model.is_adapter and is_file(folder / "pytorch_model.bin"):
        check_weights(folder)  # the pickle may hold a head
    raise ModelError(_wrong_kind(model, kinds))


def _as_adapter(found: Artifact) -> Artifact:
    """Read an adapter's settings, and find its base."""
    settings = read_json_object(Path(found.path) / ADAPTER)
    base = str(settings.get("base_model_name_or_path") or "")
    found = found._replace(settings=settings, is_adapter=True, base_record=read_base_record(Path(found.path)))
    # A run also has adapters beside its result, such as critic/ and last_policy/.
    above = Path(found.path).resolve().parents[:3]
    run_dir = run_of(Path(found.path)) or next(filter(is_run, above), None)
    if run_dir and os.path.isabs(base):
        manifest = found.manifest or read_object(run_dir / MANIFEST)
        is_runs_base = read_object(run_dir / "model" / ADAPTER).get("base_model_name_or_path") == base
        found = found._replace(base_manifest=manifest if is_runs_base else found.manifest)
        base = str(_find_base(found, run_dir, manifest, base))
    is_replaced = found.base_record and os.path.isdir(base) and not found.has_base_weights(Path(base))
    if is_replaced or (found.knows_base and not (os.path.isdir(base) or is_hub_id(base))):
        base = _search_base(found, run_dir, Path(base)) or base
    return found._replace(base=base)


def _search_base(adapter: Artifact, run_dir: Path | None, recorded: Path) -> str | None:
    """Search for the base by its content, after it or the adapter was moved, copied or replaced alone."""
    typed = Path(adapter.manifest.get("base_model") or recorded).expanduser()
    beside = sorted(run_dir.resolve().parent.glob("[!.]*/model")) if run_dir else []
    folders = chain([model_in(typed)], in_nearby_runs(recorded, Path(adapter.path).resolve()), beside)
    fitting = (folder for folder in folders if os.path.isfile(folder / CONFIG) and adapter.has_base(folder))
    return next(map(os.path.realpath, fitting), None)


def _find_base(adapter: Artifact, run_dir: Path, manifest: Mapping[str, Any], recorded: str) -> Path:
    """Find an adapter's local base, also if the base's run has been set aside, extended, restored or renamed."""
    started = list((manifest.get("input_runs") or {}).values())

    def is_base(folder: Path) -> bool:
        return folder.is_dir() and adapter.has_base(folder)

    def right_version(folder: Path) -> Path:
        others = [*in_other_versions(folder), *in_renamed_runs(folder, started)] if adapter.knows_base else []
        return next(filter(is_base, [folder, *others]), folder) if others else folder

    place = find_input(
        run_dir,
        manifest,
        recorded,
        is_same=lambda folder: is_base(right_version(folder)),
        exists=lambda folder: os.path.exists(right_version(folder)),
    )
    return right_version(place)


def _has_files(folder: Path, recorded: Stamps, patterns: tuple[str, ...]) -> bool:
    """Whether those of a model's files that match the patterns are as recorded."""
    now = stamp_base(folder, patterns, recorded)
    is_complete = all(name in now for name in recorded if affects_outputs(name, patterns))
    return is_complete and not model_differs(recorded, now)


def check_base(adapter: Artifact, base: str, is_named: bool = False) -> None:
    """Raise ModelError if a local base is not the one that an adapter was trained on.

    Args:
        is_named: The user has named it, which outweighs the times of files.
    """
    merge = f"rlhf merge-lora merge.adapter={adapter.named} merge.base=..."
    if is_dir(base) and not adapter.has_base(Path(base)):
        wrong = f"{base} is not the model that the adapter {adapter.named} was trained on, or has changed since"
        raise ModelError(f"{wrong}; restore it, train the adapter again, or merge it into a copy of its base: {merge}")
    if not (is_named or adapter.knows_base) and _is_newer(Path(base), Path(adapter.path)):
        doubt = f"{base} was trained after the adapter {adapter.named} was saved, so it is probably not its base"
        raise ModelError(f"{doubt}. Earlier versions are in {REPLACED}/ beside its run; name the right one: {merge}")


def _is_newer(base: Path, adapter: Path) -> bool:
    """Whether a run finished the model in `base` after an adapter's weights were written."""
    with suppress(LookupError, TypeError, ValueError):
        finished = datetime.fromisoformat(read_object(base.parent / MANIFEST)["finished"]).timestamp()
        return max(file.stat().st_mtime for file in entries(adapter, "adapter_model.*")) < finished
    return False


def find_model(path: str, *kinds: str, weights: bool = True) -> Artifact:
    """A whole model of one of these kinds. weights: whether they are needed, too.

    Raises ModelError as `find` does, and for adapters and weights that cannot be read.
    """
    found = find(path, *kinds)
    if found.is_adapter:
        merge = f"rlhf merge-lora merge.adapter={path}"
        raise ModelError(f"{path} holds a LoRA adapter; merge it into its base first: {merge}")
    if found.is_local and not is_file(Path(found.path) / CONFIG):
        raise ModelError(f"{path} is neither a run directory (manifest.json) nor a model (config.json)")
    if found.is_local:
        check_weights(Path(found.path), needed=weights)
    return found


def find_adapter(path: str, allow_pickle: bool = False) -> Artifact:
    """An adapter to be merged, from a run or in PEFT's layout.

    Raises ModelError as `find` does, and for one without weights that may be read.
    """
    found = find(path)
    folder = Path(found.path)
    allowed = "allowed: a run with lora=r16, or a PEFT directory"
    if not found.is_local:
        raise ModelError(f"{path} does not exist{near(folder)}; {allowed}")
    if not is_file(folder / ADAPTER):
        missing = f"{folder / ADAPTER} is missing"
        raise ModelError(f"{path} holds no adapter ({missing}), so there is nothing to merge; {allowed}")
    weights = [path.name for path in entries(folder, "adapter_model.*")]
    if not {"adapter_model.safetensors", "adapter_model.bin"} & {*weights}:
        raise ModelError(f"{folder} has no weights (adapter_model.safetensors)")
    if "adapter_model.safetensors" not in weights and not allow_pickle:
        wrong = f"{folder} has pickled weights only (adapter_model.bin), which can run code when they are read"
        raise ModelError(f"{wrong}; if you trust their source, set merge.allow_pickle=true (tensors only are read)")
    _check_adapter_head(folder)
    check_repeatable(folder)
    return _as_adapter(found)  # also where a whole model is beside


def _check_adapter_head(folder: Path) -> None:
    """Raise ModelError for an encoder's adapter. PEFT stores its head as `classifier`, and a decoder's as `score`."""
    if any(name.startswith("classifier.") for name in stored_tensors(folder, is_adapter=True)):
        wrong = f"{folder} is the adapter of an encoder (its head is `classifier`), but only those of decoders are read"
        raise ModelError(f"{wrong}; merge it with PEFT's merge_and_unload(), and use the merged model")


def check_repeatable(folder: Path) -> None:
    """Raise ModelError for an adapter whose initialization changed its base in a way that loading cannot repeat."""
    initialization = str(read_object(folder / ADAPTER).get("init_lora_weights"))
    if initialization.lower().startswith(UNREPEATABLE):
        raise ModelError(
            f"the adapter {folder} is not supported: init_lora_weights={initialization} changed its base in"
            " a way that cannot be repeated. Convert it to plain LoRA with PEFT's save_pretrained(...,"
            " path_initial_model_for_weight_conversion=INITIAL_ADAPTER). If its base is the saved residual model,"
            " set init_lora_weights to true in its adapter_config.json instead"
        )


def find_readable(path: str, *kinds: str, weights: bool = True) -> Artifact:
    """A model of one of these kinds: a full one, or an adapter if its base is there. weights: as for
    `find_model`.

    Raises ModelError as `find_model` does, and for an adapter that lacks its weights or its unchanged base.
    """
    found = find(path, *kinds)
    if kinds == ("reward",):  # only a policy has a pickled head, and as a policy it does not need it
        check_head_readable(found.head)
    if found.base is None:
        return find_model(path, *kinds, weights=weights)
    if not is_file(Path(found.path) / "adapter_model.safetensors"):
        raise ModelError(f"{found.path} has no adapter_model.safetensors (pickled adapters are not read)")
    _check_adapter_head(Path(found.path))
    check_repeatable(Path(found.path))
    if not found.base or not (is_dir(Path(found.base)) or is_hub_id(found.base)):
        wrong = f"{found.path} is an adapter whose base model is missing ({found.base or 'it names none'})"
        merge = f"rlhf merge-lora merge.adapter={found.path} merge.base=..."
        raise ModelError(f"{wrong}; merge it into a copy of its base first: {merge}")
    base = Path(found.base)
    # Scores and merges need the exact base, but a policy's user may edit its context length or chat template.
    if found.kind != "policy" or not (is_dir(base) and found.has_base_weights(base)):
        check_base(found, found.base)
    elif not found.has_base(base):
        changed = f"files in {base} have changed since the adapter {found.named} was trained on it"
        notify("changed_input", f"{changed}; restore them unless you edited them on purpose", subject=found.base)
    return found


def check_head_readable(head: StoredHead | None) -> None:
    """Raise ModelError for a pickled head."""
    if head and head.file and head.is_pickled:
        wrong = f"the value head {head.file} is pickled, which can run code when it is read"
        raise ModelError(f"{wrong}; if you trust it, convert it: {conversion_code(head.file)}")


def locate(path: str, key: str) -> Artifact:
    """`find_readable` of a reward model, for the ranks: the config key stands in what it raises, and loading looks at
    the weights."""
    with at_key(key):
        return find_readable(path, "reward", weights=False)


@contextmanager
def at_key(key: str) -> Iterator[None]:
    """Name the config key in a ModelError."""
    try:
        yield
    except ModelError as error:
        raise ModelError(f"{key}: {error}") from error


def is_hub_id(path: str | Path) -> bool:
    """Whether a path that does not exist can be the name of a repository on the hub."""
    return isinstance(path, str) and not path.startswith("runs/") and HUB_ID.fullmatch(path) is not None


def missing_folder(path: str | Path) -> str:
    """Begin the error for a name that the Hub could not supply. It may be the output of a stage that has not run."""
    hint = near(Path(path)) if is_dir(Path(path).parent) else ""
    return f"the folder {path} does not exist{hint}; check the path, or first run the command that creates it"


def near(path: Path) -> str:
    """A hint with the nearest name beside a path that does not exist."""
    if not is_dir(path.parent):
        return f" ({path.parent} does not exist either)"
    close = difflib.get_close_matches(path.name, [p.name for p in path.parent.iterdir()], n=1)
    return f" (did you mean {path.parent / close[0]}?)" if close else ""


def model_differs(before: Stamps, now: Stamps) -> bool:
    """Whether a model's files have other content. Deleting some is no change."""
    return any(
        before[name]["digest"] != stamp["digest"] if name in before else any(map(Path(name).match, LOADED_PATTERNS))
        for name, stamp in now.items()
    )


def has_tokenizer(folder: Path) -> bool:
    return any(any(entries(folder, pattern)) for pattern in TOKENIZER_FILES)


def check_weights(folder: Path, needed: bool = True) -> None:
    """Raise ModelError unless a directory holds one whole model in safetensors. needed: False = weights may lack."""
    if is_file(folder / ADAPTER):
        if any(entries(folder, "model*.safetensors")):
            raise ModelError(f"{folder} holds a model and a LoRA adapter ({ADAPTER}); move one of them elsewhere")
        base = read_json_object(folder / ADAPTER).get("base_model_name_or_path")
        raise ModelError(f"{folder} holds a LoRA adapter of {base}, not a model; run rlhf merge-lora first")
    if not needed or any(path.name != VALUE_HEAD_FILE for path in entries(folder, "*.safetensors")):
        return
    if pickled := sorted(path.name for pattern in PICKLED for path in entries(folder, pattern)):
        wrong = f"{folder} has pickled weights only ({pickled[0]}), which can run code when they are read"
        convert = "AutoModelForCausalLM.from_pretrained(...).save_pretrained(...)"
        if pickled[0] == "pytorch_model.bin":
            convert += f". That drops a reward model's head; for one, use {conversion_code(folder / pickled[0])}"
        raise ModelError(f"{wrong}; if you trust them, convert them: {convert}")
    raise ModelError(f"{folder} has a config but no weights (*.safetensors)")


def _wrong_kind(found: Artifact, kinds: tuple[str, ...]) -> str:
    wanted, makers = " or ".join(NAMES[kind] for kind in kinds), " or ".join(f"`{MADE_BY[kind]}`" for kind in kinds)
    if not found.manifest and found.kind == "reward" and (head := found.head):
        return f"{found.named} is a reward model (its head is {head.name}), not {wanted}: {makers} makes one"
    if not (found.manifest or found.is_adapter):
        if kinds == ("reward",) and not str(found.architecture).endswith(GENERATES):
            return f"{found.named} is a {found.architecture}. {OWN_CLASS}"
        return f"{found.named} is a {found.architecture}, not {wanted} (...{CLASSES[kinds[0]]}): {makers} makes one"
    run = f" (a run of `rlhf {found.manifest.get('stage')}`)" if found.manifest else ""
    holds = ("the adapter of " if found.is_adapter else "") + NAMES.get(str(found.kind), str(found.kind))
    hint = "; ppo and raft take reward models in reward.sources" if found.kind == "reward" else ""
    return f"{found.named}{run} holds {holds}; {wanted} is needed here, a run of {makers}{hint}"
