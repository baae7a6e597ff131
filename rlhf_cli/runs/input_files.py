"""The local files that a run reads, and their record in its manifest (`made_from`), which tells when they change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.bundled import or_bundled
from rlhf_cli.common.files import Stamps, stamp_files
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.common.user_code.imports import Imports
from rlhf_cli.data.read.annotations import PREFERENCE_FORMATS, with_rewrites
from rlhf_cli.data.read.hub import is_saved_dataset
from rlhf_cli.data.read.scored_runs import rows_to_imitate
from rlhf_cli.data.read.sources import local_files, paths_of
from rlhf_cli.errors import ModelError, RlhfError
from rlhf_cli.options.schema import STAGES, flatten, split_function
from rlhf_cli.options.schema.data import TEMPLATE_EXTENSIONS
from rlhf_cli.options.schema.options import InputKind, Names, item_class, known_keys
from rlhf_cli.store.artifacts import find, model_differs
from rlhf_cli.store.base_record import TOKENIZER_FILES
from rlhf_cli.store.layout import MANIFEST, is_checkpoint, is_run, model_files
from rlhf_cli.store.locate import run_of
from rlhf_cli.store.manifest import RERUN, read_manifest

MODEL_KINDS = ("model", "base", "checkpoints", "tokenizer")
# The order of inputs in a manifest, which enters the keys of stored results. "reward" is those of the reward sources.
ORDER = ("model", "checkpoints", "tokenizer", "data", "reward", "template", "code", "file")
TOKENIZER_PATTERNS = (*TOKENIZER_FILES, "merges.txt", "*.jinja")
IMPORTED = " (imports "  # follows the option of a Python file in that of a module which it imports
STORED_FIELDS = ("option", "kind", "path", "split", "is_imitated")  # of an Input


class Input(NamedTuple):
    """A path that a run reads.

    Attributes:
        option: The option that names it, with the index if it is in a list. Unique within a run.
        kind: `base` is the base model of the adapter that the option names, and `checkpoints` those of its run.
        split: The split that is read, if it is data.
        is_imitated: SFT reads it, and so takes the rewrites of an annotation run.
    """

    option: str
    kind: InputKind
    path: str
    split: str = ""
    is_imitated: bool = False

    @property
    def place(self) -> Path:
        return or_bundled(Path(self.path).expanduser()).absolute()

    @property
    def is_derived(self) -> bool:
        """Whether it follows from another input, as an adapter's base does. `option` is then a phrase."""
        return " " in self.option

    @property
    def run_dir(self) -> Path | None:
        """The run that made it, resolved."""
        folder = self.place.parent if self.kind == "data" and is_file(self.place) else self.place
        found = None
        with suppress(ModelError):
            found = run_of(folder) if is_dir(folder) else None
        return found.resolve() if found and is_file(found / MANIFEST) else None


class RecordedInput(NamedTuple):
    """An input, with an absolute path, and its files as the run read them."""

    input: Input
    files: Stamps


def named_inputs(config: Mapping[str, Any]) -> list[Input]:
    """Everything that a config names, whether it is local or not."""
    found = []
    for named in _named(dict(flatten(config))):
        if not named.path:
            continue
        found.append(named)
        if named.kind == "model" and not (config.get("merge") or {}).get("base"):
            with suppress(ModelError):  # reported when the model is loaded
                if base := find(named.path).base:
                    found.append(Input(f"the base of {named.option}", "base", base))
    return found


def _named(settings: Mapping[str, Any]) -> list[Input]:
    """The inputs of a flattened config in the manifest's order. An unset option may give an empty path."""
    stage = STAGES[settings["stage"]]
    keywords = {(model.option, word) for model in stage.model_inputs for word in model.keywords}
    found: list[Input] = []
    for key, value in stage.custom_functions(settings).items():
        if function := split_function(value):
            found += _code(key, function.file)
    found += [named for named in _declared(stage.config, settings) if (named.option, named.path) not in keywords]
    if settings.get("evaluate.checkpoints"):
        for key, path in list(_paths(settings, "evaluate.policies"))[1:]:
            found.append(Input(f"{key} (checkpoints)", "checkpoints", str(Path(path, "checkpoints"))))
    if settings.get("data.eval_split") and not settings.get("data.eval_path"):
        for key, path in _paths(settings, "data.path"):
            found.append(Input(f"data.eval_split of {key}", "data", path, settings["data.eval_split"]))
    return sorted(found, key=_position)


def _position(named: Input) -> int:
    is_reward = named.option.startswith("reward.sources") and named.kind != "template"
    return ORDER.index("reward" if is_reward else named.kind)


def _declared(cls: type, settings: Mapping[str, Any], prefix: str = "") -> Iterator[Input]:
    """Yield the inputs of the options that declare `names`, also within lists of sections."""
    for option, names in _naming_options(cls).items():
        if isinstance(names, Names):
            yield from (named._replace(option=prefix + named.option) for named in _inputs_of(option, names, settings))
        else:
            for number, section in enumerate(settings.get(option) or []):
                yield from _declared(names, section, f"{prefix}{option}[{number}].")


@cache
def _naming_options(cls: type) -> dict[str, Names | type]:
    """The `names` of options by their key, followed by the class of each list of sections that has some."""
    options = known_keys(cls)
    named = {key: field.metadata["names"] for key, field in options.items() if field.metadata["names"]}
    items = {key: item_class(field.type) for key, field in options.items()}
    return named | {key: item for key, item in items.items() if item and _naming_options(item)}


def _inputs_of(option: str, names: Names, settings: Mapping[str, Any]) -> Iterator[Input]:
    prefix = option[: option.rfind(".") + 1]
    section = {key.removeprefix(prefix): value for key, value in settings.items() if key.startswith(prefix)}
    kind = names.kind(section) if callable(names.kind) else names.kind
    value = settings.get(option)
    if kind == "code" and names.function:
        yield from _code(option, value, section.get(names.function))
    elif kind == "code":
        if function := split_function(value):
            yield from _code(option, function.file)
    elif kind != "template" or str(value).endswith(TEMPLATE_EXTENSIONS):
        split = next(filter(None, map(section.get, names.splits)), "train") if kind == "data" else ""
        is_text = kind == "data" and "row_format" in section  # only a TextDataConfig has that option
        is_imitated = is_text and section["format"] not in PREFERENCE_FORMATS
        yield from (Input(key, kind, path, split, is_imitated) for key, path in _paths(settings, option))


def _paths(settings: Mapping[str, Any], option: str) -> Iterator[tuple[str, str]]:
    """Yield the key and the path of each value of an option. In a list, the key has an index."""
    value = settings.get(option)
    for number, path in enumerate(paths_of(value)):
        key = f"{option}[{number}]" if isinstance(value, list) else option
        yield key, path


def _code(option: str, path: str | None, function: str | None = None) -> Iterator[Input]:
    """A function's file, which is `path` or its module in the project, and the project's modules that it imports."""
    named = Input(option, "code", path or "")
    imports = Imports(named.place if path else (function or "").rpartition(".")[0])
    yield named if path else named._replace(path=str(imports.file or ""))
    for name, file in sorted(imports.files.items()):
        yield Input(f"{option}{IMPORTED}{name})", "code", str(file))


def files_of(named: Input) -> dict[str, Path]:
    """The files that are read, by name and in order; {} for what is missing or on the Hub."""
    place = named.place
    if named.kind == "checkpoints" or (named.kind in MODEL_KINDS and is_checkpoint(place)):
        pattern = "step_*/*/*.safetensors" if named.kind == "checkpoints" else "*/*.safetensors"
        # A checkpoint that has replaced another has no model/ yet.
        parts = [path for path in entries(place, pattern) if path.parent.name != "model"]
        return {str(path.relative_to(place)): path for path in parts}
    if named.kind in MODEL_KINDS:
        files = model_files(model_folder(named))
        if named.kind == "tokenizer":
            return {name: file for name, file in files.items() if _matches(name, TOKENIZER_PATTERNS)}
        return files
    if is_file(place):
        return {place.name: place}
    if named.kind == "file":
        return {str(path.relative_to(place)): path for path in entries(place, "**/*") if is_file(path)}
    if named.kind != "data":
        return {}
    if is_saved_dataset(place):  # `datasets` adds cache-*.arrow to it
        paths = [path for path in entries(place, "**/*.arrow") if not path.name.startswith("cache-")]
    else:
        try:
            paths = list(local_files(str(place), named.split))
        except RlhfError, FileNotFoundError:  # it is gone, or it is a training run, whose samples come from its model
            return model_files(model_folder(named)) if named.run_dir else {}
        if is_run(place):  # SFT may read another of its files
            paths = list(map(with_rewrites, paths)) if named.is_imitated else paths
            paths = list(dict.fromkeys([*paths, *map(rows_to_imitate, paths)]))
    return {f"{number}/{path.name}": path for number, path in enumerate(paths)}


def model_folder(named: Input) -> Path:
    """The directory of a model's files."""
    run_dir = named.run_dir
    if run_dir is None:
        return named.place
    return run_dir / (read_manifest(run_dir).get("output") or {}).get("path", "model")


def current_stamps(named: Input, known: Stamps) -> Stamps:
    """Stamp an input's files. Weights that `known` or the run that made them describe are not read."""
    run_dir = named.run_dir
    of_run = read_manifest(run_dir).get("output_files") if run_dir else None
    return stamp_files(files_of(named), known, of_run or {})


def differs(kind: InputKind, before: Stamps, now: Stamps) -> bool:
    """Whether an input has other content. Deleting it, or some of a model's files, is no change."""
    if not now:
        return False
    if kind not in MODEL_KINDS:
        return [stamp["digest"] for stamp in before.values()] != [stamp["digest"] for stamp in now.values()]
    return model_differs(before, now)


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(Path(name).match(pattern) for pattern in patterns)


def code_digests(records: Mapping[str, RecordedInput], option: str) -> dict[str, str]:
    """The digests of the Python file that an option names ("") and of its modules, by what follows in their option."""
    return {
        key.removeprefix(option): stamp["digest"]
        for key, (named, files) in records.items()
        for stamp in files.values()
        if named.kind == "code" and key.partition(IMPORTED)[0] == option
    }


def record_inputs(config: Mapping[str, Any], earlier: Mapping[str, RecordedInput]) -> dict[str, RecordedInput]:
    """The local inputs of a config as they are now, by option. earlier: their record at the last start."""
    records = {}
    for named in named_inputs(config):
        known = earlier[named.option].files if named.option in earlier else {}
        if files := current_stamps(named, known):
            records[named.option] = RecordedInput(named._replace(path=str(named.place)), files)
    return records


def as_entry(run_dir: Path, records: Mapping[str, RecordedInput], names: Mapping[str, str]) -> dict[str, Any]:
    """The manifest's `made_from`. Its run_dir makes the paths relative (`find_input`). names: `variable_digests`."""
    inputs = [
        {field: getattr(named, field) for field in STORED_FIELDS} | {"files": files}
        for named, files in records.values()
    ]
    return {"run_dir": str(run_dir.resolve()), "inputs": inputs, "names": dict(names)}


def recorded_inputs(run_dir: Path, manifest: Mapping[str, Any]) -> dict[str, RecordedInput]:
    """The inputs in a manifest, by option; {} if it has none. Raises ModelError if they are corrupt."""
    records = {}
    try:
        for entry in (manifest.get("made_from") or {}).get("inputs", []):
            files = {name: {**stamp, "digest": stamp["digest"]} for name, stamp in entry["files"].items()}
            named = Input(**{field: entry[field] for field in STORED_FIELDS if field in entry})
            records[named.option] = RecordedInput(named, files)
    except (LookupError, TypeError, AttributeError) as error:
        raise ModelError(f"{run_dir / MANIFEST} is corrupt (its made_from: {error!r}){RERUN}") from None
    return records
