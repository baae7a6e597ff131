"""What `rlhf --help` and `rlhf STAGE --help` print, generated from the schema and the recipes."""

from __future__ import annotations

import dataclasses
import json
import re
import shutil
from collections.abc import Callable, Mapping
from typing import Any

from rlhf_cli import __version__
from rlhf_cli.common.wrapping import wrap_line
from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.recipes import default_choices, default_values, examples, options, recipes
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.descriptions import automatic_value, composed_default
from rlhf_cli.options.schema import STAGES, ChatConfig, StageInfo, known_keys
from rlhf_cli.options.schema.options import describe_type, fixed_choices, item_class

ALL = "all"  # the topic of --help-all
EXIT_CODES = (
    "exit codes: 0 success, 1 failed run or internal error, 2 invalid config or input, 3 unusable result,"
    " 129/130/143 interrupted (the run can be resumed)"
)
# Commands other than stages, for the overview and for completion.
COMMANDS = {
    "chain": "check several stages of one config, and then run them in order",
    "chat": "chat with one or more policies in the terminal",
    "report": "write an HTML report of runs: ranking, curves, samples, lineage, settings",
    "browse": "read the responses of a run in a web browser, with their scores",
    "status": "list runs with their state, result, parents and size, and whether they are outdated",
    "clean": "list the checkpoints and replaced weights that can be deleted; --delete deletes them",
    "quickstart": "run the whole pipeline on a tiny model and bundled data",
    "init": "write a first project: configs, a reward function, a script and sample data",
    "download": "download a dataset by name; --list shows them",
    "install-vllm": "create the separate Python environment for generation.engine=vllm",
    "check-gpu": "test this node's GPUs, and compare their speed and memory with the estimates",
    "completion": 'print the bash completion script: eval "$(rlhf completion bash)"',
}

# The order of sections after the stage's own.
SECTION_ORDER = (
    "reward",
    "data",
    "generation",
    "environment",
    "train",
    "eval",
    "optim",
    "model",
    "lora",
    "deepspeed",
    "launch",
)


def overview() -> str:
    """All commands, one line each."""
    width = max(map(len, [*STAGES, *COMMANDS]))
    lines = [
        f"rlhf {__version__}: SFT, reward modeling, DPO, KTO, GRPO, PPO, RAFT and distillation from one command line",
        "",
        "usage: rlhf STAGE [conf=RECIPE] [key=value ...]",
        "",
        "stages (each writes a run directory):",
        *(f"  {stage.name:<{width}}  {stage.summary}" for stage in STAGES.values()),
        "",
        "other commands:",
        *(f"  {name:<{width}}  {summary}" for name, summary in COMMANDS.items()),
        "",
        "rlhf COMMAND --help shows examples and common options; a stage's --help-all shows all options.",
        "",
        EXIT_CODES,
    ]
    return "\n".join(lines)


def stage_help(stage: StageInfo, topic: str | None = None) -> str:
    """The short page, everything (`ALL`), or one topic: a section, an option or "recipes".

    Raises:
        ConfigError: There is no such topic.
    """
    if topic is None:
        blocks = [*_introduction(stage), _recipe_names(stage), _groups(stage), _more_help(stage)]
    elif topic == ALL:
        blocks = [*_introduction(stage), _recipes(stage), _groups(stage), *_other_options(stage), [EXIT_CODES]]
    elif topic == "recipes":
        blocks = [_recipes(stage) or [f"`rlhf {stage.name}` has no recipes"]]
    else:
        blocks = _topic(stage, topic)
    return "\n\n".join("\n".join(block) for block in blocks if block)


def _introduction(stage: StageInfo) -> list[list[str]]:
    known = applicable_options(stage)
    most_used = {key: known[key] for key in stage.most_used.split()}
    heading = "most used options:"
    if stage.alias:
        heading += f" {stage.alias}.* can also be written {stage.stage}.*, as in a run's config.yaml"
    return [
        [f"rlhf {stage.name}: {stage.summary}"],
        [f"usage: rlhf {stage.name} [conf=NAME|PATH.yaml|RUN_DIR/config.yaml] [key=value ...]"],
        ["examples:", *(f"  {example}" for example in examples(stage))],
        [heading, *_stage_option_lines(stage, most_used, with_entries=False)],
        FLAG_LINES,
    ]


def _recipes(stage: StageInfo) -> list[str]:
    shipped = recipes(stage)
    if not shipped:
        return []
    width = max(len(recipe.name) for recipe in shipped)
    return ["recipes (conf=NAME):", *(f"  {recipe.name:<{width}}  {recipe.purpose}" for recipe in shipped)]


def _recipe_names(stage: StageInfo) -> list[str]:
    names = ", ".join(recipe.name for recipe in recipes(stage))
    return ["recipes (conf=NAME):", *_wrapped(names, indent=2)] if names else []


def _groups(stage: StageInfo, only: str | None = None) -> list[str]:
    groups = [group for group in default_choices(stage) if only in (None, group)]
    choices = [f"  {group + '=':<11} {', '.join(options(group, stage))}" for group in groups]
    return ["config groups (each choice sets several options):", *choices] if choices else []


def _topics(stage: StageInfo) -> list[str]:
    sections = [aliased(stage, name) or "run" for name in _section_headings(stage)]
    return [*sections, "recipes"] if recipes(stage) else sections


def _more_help(stage: StageInfo) -> list[str]:
    return [
        f"`rlhf {stage.name} --help-all` shows all options.",
        f"`rlhf {stage.name} --help TOPIC` shows one option, or one of these topics:",
        *_wrapped(", ".join(_topics(stage)), indent=2),
    ]


def _other_options(stage: StageInfo) -> list[list[str]]:
    """The options that the introduction does not show in full, by section."""
    most_used = stage.most_used.split()
    known = applicable_options(stage)
    # The fields of a list's entries are too many for the first screen, so they stay in their section.
    return _sections(
        stage, {key: field for key, field in known.items() if key not in most_used or item_class(field.type)}
    )


def _topic(stage: StageInfo, topic: str) -> list[list[str]]:
    name = canonical(stage, topic)
    known = applicable_options(stage)
    if name == "run":
        return _sections(stage, {key: field for key, field in known.items() if "." not in key})
    fields = {key: field for key, field in known.items() if f"{key}.".startswith(f"{name}.")}
    blocks = [*_sections(stage, fields), _groups(stage, only=name)]
    if not any(blocks):
        topics = f"topics: {', '.join(_topics(stage))}, or the full name of an option"
        raise ConfigError(Problem("", f"`rlhf {stage.name}` has no help on {topic!r}; {topics}"))
    return blocks


def _sections(stage: StageInfo, fields: Mapping[str, dataclasses.Field[Any]]) -> list[list[str]]:
    """Options under the headings of their sections, with subsections last."""
    keys = sorted(fields, key=lambda key: key.count(".") > 1)
    blocks = []
    for name, heading in _section_headings(stage).items():
        if in_section := {key: fields[key] for key in keys if _section_of(key) == name}:
            blocks.append([heading, *_stage_option_lines(stage, in_section)])
    return blocks


def _stage_option_lines(
    stage: StageInfo, fields: Mapping[str, dataclasses.Field[Any]], with_entries: bool = True
) -> list[str]:
    """`option_lines` with the stage's defaults, and its own names for options: grpo.* in `rlhf grpo`."""

    def spelled(text: str) -> str:
        return re.sub(r"\b\w+(?=\.[a-z])", lambda section: aliased(stage, section[0]), text)

    return option_lines(fields, default_values(stage), with_entries, stage, spelled)


def _wrapped(text: str, indent: int) -> list[str]:
    width = max(60, min(110, shutil.get_terminal_size((110, 24)).columns))
    return [" " * indent + line for line in wrap_line(text, width - indent)]


def _section_of(key: str) -> str:
    """The top-level section of an option, or "" for `run_dir` and the like."""
    return key.partition(".")[0] if "." in key else ""


def _section_headings(stage: StageInfo) -> dict[str, str]:
    """Headings by section name, with the stage's own section first."""
    sections = {field.name: field for field in dataclasses.fields(stage.config) if dataclasses.is_dataclass(field.type)}
    own = stage.stage.partition("-")[0]
    names = [name for name in dict.fromkeys([own, *SECTION_ORDER, *sections]) if name in sections]
    headings = {name: f"{aliased(stage, name)}: {sections[name].metadata['help']}" for name in names}
    return headings | {"": "run:"}


def option_lines(
    fields: Mapping[str, dataclasses.Field[Any]],
    defaults: Mapping[str, Any],
    with_entries: bool = True,
    stage: StageInfo | None = None,
    spelled: Callable[[str], str] = str,
) -> list[str]:
    """Format options with their type, default and help text.

    Args:
        fields: The options by full key.
        defaults: Defaults by full key, where they differ from the schema's.
        with_entries: For a list of sections, such as `reward.sources`, also show the options of an entry.
        stage: The stage whose automatic values are described.
        spelled: Renames the options in a text, before it is wrapped.
    """
    lines: list[str] = []
    for key, field in fields.items():
        item = item_class(field.type)
        allowed = "a list" if item else describe_type(field.type, field.metadata["limits"])
        default = default_text(field, defaults.get(key))
        text = field.metadata["help"]
        if stage is not None:
            default = composed_default(stage, key) or default
            if automatic := automatic_value(stage, key, default):
                text += f". Automatic value: {automatic}"
        lines.append(spelled(f"  {key}  ({allowed}, default {default})"))
        lines += _wrapped(spelled(text), indent=6)
        if item and with_entries:
            lines += option_lines(known_keys(item, f"{key}[]."), {}, spelled=spelled)
    return lines


def default_text(field: dataclasses.Field[Any], default: object = None) -> str:
    """A default as it would be typed. default: of the stage, None = the schema's own."""
    if default is None:
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    if default is None or isinstance(default, bool):
        return json.dumps(default)
    return str(default)


def completions(arguments: list[str]) -> list[str]:
    """Return the completions of the last argument of `rlhf`."""
    *before, typed = arguments or [""]
    return [candidate for candidate in _candidates(before, typed) if candidate.startswith(typed)]


def _candidates(before: list[str], typed: str) -> list[str]:
    """Return the commands, topics, keys or values that may follow the arguments `before`."""
    if not before:
        return [*STAGES, *COMMANDS, "--help"]
    key, equals, _ = typed.partition("=")
    if before[0] == "chat" and key and not equals:  # without a letter the shell shows files
        return [f"{name}=" for name in known_keys(ChatConfig)]
    if before[0] not in STAGES:
        return []
    stage = STAGES[before[0]]
    if before[-1] in ("--help", "-h"):
        return _topics(stage)
    if equals:
        return [f"{key}={value}" for value in _choices(stage, key)]
    keys = [f"{name}=" for name in ("conf", *default_choices(stage), *_options_with_aliases(stage))]
    return [*keys, "--help", "--help-all", "--cfg", "--info", "--config-dir", "--download", "--dry-run", "-m"]


def _choices(stage: StageInfo, key: str) -> list[str]:
    """Return the values of a key that has a fixed set of them."""
    if key == "conf":
        return [recipe.name for recipe in recipes(stage)]
    if key in default_choices(stage):
        return options(key, stage)
    field = _options_with_aliases(stage).get(key)
    if field is None:
        return []
    if field.type is bool:
        return ["true", "false"]
    return [str(choice) for choice in fixed_choices(field.type)]


def _options_with_aliases(stage: StageInfo) -> dict[str, dataclasses.Field[Any]]:
    known = applicable_options(stage)
    return known | {aliased(stage, key): field for key, field in known.items()}


def command_help(command: str, topic: str | None = None) -> str:
    """The page of `rlhf COMMAND --help [TOPIC]`. Only stages have topics."""
    if command == "report":
        return REPORT_HELP
    if command == "chat":
        return "\n".join([CHAT_HELP, *option_lines(known_keys(ChatConfig), {}), "", CHAT_EXIT_CODES])
    return stage_help(STAGES[command], topic)


FLAG_LINES = [
    "flags:",
    "  --dry-run    check the config, data and model, and estimate steps and memory without starting the run",
    "  --download   fetch the Hub's models and datasets that the config names, without starting the run",
    "  --cfg job    print the composed config and exit; ${...} is resolved, with or without --resolve",
    "  --info       print the files of the config, and where each value came from",
    "  --config-dir DIR  look for config files and groups in DIR too",
    "  -m           sweep: run every combination of key=a,b; sweep.parallel=N runs N at a time",
    "  --help       show the most used options; --help TOPIC shows a section, and --help-all everything",
]

CHAT_HELP = """\
rlhf chat: chat with one or more policies in the terminal

usage: rlhf chat RUN [RUN ...] [key=value ...]

  RUN     a run directory with a policy (LoRA included), a model directory, or a Hub id
  --help  show this page

Every policy responds to each line, in its own conversation. Lines that begin with / are commands: /again /reset
/system TEXT /help /exit. Ctrl-C stops a response. Piped input is read as one user message per line.

examples:
  rlhf chat runs/ppo
  rlhf chat runs/sft runs/ppo reward=runs/rm temperature=1
  rlhf chat HuggingFaceTB/SmolLM2-135M-Instruct system='Answer like a pirate.'
  rlhf chat runs/agent 'environment.tools=[{path: tools.py, function: add}]'
  echo 'What is a floor?' | rlhf chat runs/sft

options:"""
CHAT_EXIT_CODES = "exit codes: 0 success, 1 a model failed, 2 invalid options or input, 130 interrupted"


REPORT_HELP = """\
rlhf report: write an HTML report of runs: ranking, curves, samples, lineage, settings

usage: rlhf report RUN_DIR... [out=FILE.html] [figures=DIR]

  RUN_DIR        a run directory, finished or not, or a directory of runs such as runs/quickstart
  out=FILE.html  output file, default report.html in the working directory
  figures=DIR    also write each chart to this directory as a PNG file
  --help         show this page

The report is one self-contained file that needs no network or JavaScript. Corrupt files are listed and skipped.

examples:
  rlhf report runs/quickstart
  rlhf report runs/sft runs/ppo runs/raft out=chain.html

exit codes: 0 success, 2 no run was found or the file cannot be written"""


BASH_COMPLETION = """\
_rlhf() {
    local words=("${COMP_WORDS[@]:1:COMP_CWORD}") line
    # readline splits words at =; put key, = and value together again
    line="${COMP_LINE:0:COMP_POINT}"; words=($line); words=("${words[@]:1}")
    [[ "$line" == *' ' ]] && words+=("")
    local cur="${words[-1]}" prefix=""
    [[ "$cur" == *=* && "$COMP_WORDBREAKS" == *=* ]] && prefix="${cur%%=*}="
    COMPREPLY=()
    while IFS= read -r line; do COMPREPLY+=("${line#"$prefix"}"); done < <(rlhf __complete "${words[@]}" 2>/dev/null)
    [[ ${#COMPREPLY[@]} -eq 1 && "${COMPREPLY[0]}" == *= ]] && compopt -o nospace
    [[ ${#COMPREPLY[@]} -eq 0 ]] && compopt -o default
}
complete -F _rlhf rlhf"""
