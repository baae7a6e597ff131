"""The `rlhf` command: dispatch to a stage or another command. Only `chat` loads torch, and help needs no Hydra."""

from __future__ import annotations

import errno
import importlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import yaml

from rlhf_cli import __version__
from rlhf_cli.common.messages import tell, tell_error
from rlhf_cli.common.notices import notify
from rlhf_cli.common.stage_prefix import naming_stages
from rlhf_cli.common.wrapping import print_help
from rlhf_cli.config.hints.commands import unknown_command
from rlhf_cli.config.hints.messages import is_flag, unknown_flags, unknown_option
from rlhf_cli.errors import EXIT_DONE, ConfigError, Problem, RlhfError, message
from rlhf_cli.node.system import require_linux
from rlhf_cli.options.schema import STAGES, ChatConfig, known_keys
from rlhf_cli.options.schema.building import collect, nested
from rlhf_cli.reporting.next_commands import without_next_commands

FLAGS = {"-h": "--help", "-m": "--multirun"} | {
    flag: flag for flag in ("--help", "--download", "--dry-run", "--multirun", "--resolve")
}
# Hydra's flags that take a value, and how the word for `compose_stage` begins.
CONFIG_FLAGS = {
    **dict.fromkeys(("--config-dir", "-cd", "--config-path", "-cp"), "--config-dir="),
    **dict.fromkeys(("--config-name", "-cn"), "conf="),
}
INFO_TOPICS = ("all", "config", "defaults", "defaults-tree", "searchpath")  # Hydra's; one page has them all
USAGE = {
    "report": "usage: rlhf report RUN_DIR... [out=FILE.html] [figures=DIR]",
    "chat": "usage: rlhf chat RUN [RUN ...] [key=value ...]",
}
HELP_FLAGS = {"--help", "-h"}
HELP_ALL_FLAGS = {"--help-all", "--help_all"}
# Modules with a `main(words) -> exit code`. One with a HELP takes no flags but its FLAGS; the others use argparse.
TOOLS = {
    "browse": "rlhf_cli.commands.browse.command",
    "status": "rlhf_cli.commands.status",
    "clean": "rlhf_cli.commands.clean",
    "quickstart": "rlhf_cli.commands.quickstart",
    "init": "rlhf_cli.commands.init",
    "download": "rlhf_cli.commands.download.command",
    "install-vllm": "rlhf_cli.commands.install_vllm",
    "check-gpu": "rlhf_cli.commands.gpu_check.command",
}


def main(argv: list[str] | None = None) -> int:
    """Entry point of the console script. Returns the exit code."""
    open_closed_streams()
    exit_code = _exit_code(sys.argv[1:] if argv is None else argv)
    if argv is None and sys.platform == "linux":
        from rlhf_cli.launch.signals import stop_calling_script  # Windows lacks its signals

        stop_calling_script(exit_code)
    return exit_code


def _exit_code(argv: list[str]) -> int:
    try:
        return flushed(_dispatch(argv))
    except KeyboardInterrupt:
        with suppress(OSError):  # Ctrl-C has also ended the `tee` that read it
            tell("interrupted")
        return flushed(130)
    except BrokenPipeError:
        return flushed(EXIT_DONE)
    except Exception as error:
        return tell_error(error)


def open_closed_streams() -> None:
    """After `>&-` the next file that is opened, perhaps a log or a checkpoint, would be standard output to all that
    prints."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    sys.stdin = sys.stdin or open(0, encoding="utf-8")  # noqa: SIM115
    sys.stdout = sys.stdout or open(1, "w", encoding="utf-8")  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w", encoding="utf-8")  # noqa: SIM115


def flushed(exit_code: int) -> int:
    """exit_code, with nothing left to be written. `rlhf sft --help | head`: the reader is gone; a closed terminal
    likewise: no error of ours, and Python must not make one of it at its end."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError as error:
            if error.errno not in (errno.EPIPE, errno.EIO):
                raise
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    return exit_code


def _dispatch(argv: list[str]) -> int:
    from rlhf_cli.commands import help

    command, words = (argv[0], argv[1:]) if argv else ("help", [])
    if command in ("help", *HELP_FLAGS) and words and words[0] in (*STAGES, *USAGE, *TOOLS, "chain"):
        return _dispatch([words[0], "--help", *words[1:]])
    if command in ("help", *HELP_FLAGS, *HELP_ALL_FLAGS):
        print_help(help.overview())
    elif command == "--version":
        print(f"rlhf {__version__}")
    elif command == "completion":
        print(help.BASH_COMPLETION)
    elif command == "__complete":
        print("\n".join(help.completions(words)))
    elif command in (*STAGES, *USAGE) and HELP_ALL_FLAGS & {*words}:
        print_help(help.command_help(command, help.ALL))
    elif command in (*STAGES, *USAGE) and any(word.partition("=")[0] in HELP_FLAGS for word in words):
        print_help(help.command_help(command, _help_topic(words)))
    else:
        return _run(command, words)
    return EXIT_DONE


def _help_topic(words: list[str]) -> str | None:
    """The topic of `--help TOPIC` or `--help=TOPIC`."""
    for word, following in zip(words, [*words[1:], ""], strict=True):
        flag, _, topic = word.partition("=")
        if flag in HELP_FLAGS:
            is_topic = "=" not in following and not following.startswith("-")
            return topic or (following if is_topic else "") or None
    return None


def _run(command: str, words: list[str]) -> int:
    if sys.platform == "win32":  # not even `report` and `download` can be imported there
        require_linux()
    try:
        os.getcwd()
    except FileNotFoundError:
        raise RlhfError("the current directory has been removed; cd to one that exists") from None
    if command in STAGES:
        return _stage(command, words)
    if command == "chain":
        with without_next_commands():
            return _chain(words)
    if command in TOOLS:
        return _tool(command, words)
    if command not in USAGE:
        raise ConfigError(Problem("", unknown_command(command, [*STAGES, *USAGE, *TOOLS, "chain"])))
    if command == "chat" and any(map(is_flag, words)):
        raise ConfigError(unknown_flags(command, words))
    if flags := [word for word in words if word.startswith("-")]:
        raise ConfigError(Problem("", f"unknown flag {flags[0]!r}; {USAGE[command]}"))
    return _report(words) if command == "report" else _chat(words)


def _tool(command: str, words: list[str]) -> int:
    if command not in ("browse", "clean", "download", "status") and not HELP_FLAGS & {*words}:
        require_linux()
    module = importlib.import_module(TOOLS[command])
    if hasattr(module, "HELP"):
        if HELP_FLAGS & {*words}:
            print_help(module.HELP)
            return EXIT_DONE
        if flags := [word for word in words if word.startswith("-") and word not in getattr(module, "FLAGS", ())]:
            raise ConfigError(Problem("", f"unknown flag {flags[0]!r}; see rlhf {command} --help"))
    try:
        return int(module.main(words))
    except SystemExit as stop:  # argparse, after --help or a wrong flag
        return int(stop.code or 0)


def _chain(words: list[str]) -> int:
    from rlhf_cli.commands.chain import check, command

    if any(word.partition("=")[0] in HELP_FLAGS | HELP_ALL_FLAGS for word in words):
        print_help(command.HELP)
        return EXIT_DONE
    stages, arguments = command.split_stages(words)
    flags, overrides = _split_flags(arguments)
    command.check_arguments(overrides, flags, FLAGS)
    if flags - command.PREPARING:
        for stage in stages:
            if exit_code := _stage(stage, arguments, stages):
                return exit_code
        return EXIT_DONE
    require_linux()
    if not flags:
        return command.run(stages, overrides)
    if "--download" in flags:
        check.download_chain(stages, overrides)
    return command.dry_run(stages, overrides) if "--dry-run" in flags else EXIT_DONE


def _stage(stage: str, words: list[str], chain: Sequence[str] = ()) -> int:
    flags, overrides = _split_flags(words)
    others = [word for word in overrides if not word.startswith("--config-dir=")]
    if any(map(is_flag, others)):
        raise ConfigError(unknown_flags(stage, others))
    # The slow imports (Hydra, 0.15 s) come only where they are needed.
    from rlhf_cli.config.request import owners_in

    with naming_stages(owners_in(stage, overrides)):
        try:
            return _run_or_preview(stage, flags, overrides, chain)
        except RlhfError as error:  # here, its advice still names the stage
            return tell_error(error)


def _run_or_preview(stage: str, flags: set[str], overrides: list[str], chain: Sequence[str]) -> int:
    from rlhf_cli.config.show import show_config, show_sources

    show = show_sources if "--info" in flags else show_config if "--cfg" in flags else None
    preview: Callable[[str, list[str]], int] | None = partial(show, chain=chain) if show else None
    if preview is None and "--resolve" in flags:
        raise ConfigError(Problem("", "--resolve is only used with --cfg job or --info, as in Hydra"))
    if preview is None:
        require_linux()
    elif "--multirun" not in flags:
        return preview(stage, overrides)
    from rlhf_cli.commands.sweep import command as sweep
    from rlhf_cli.launch import job

    if "--multirun" in flags and chain:  # in the names of its runs, the shared values come first
        overrides = sorted(overrides, key=lambda word: word.lstrip("+~").startswith("stages."))
    if preview is None and "--download" in flags:  # it raises if it fails
        if "--multirun" in flags:
            sweep.preview_sweep(stage, overrides, job.download)
        else:
            job.download(stage, overrides)
        if "--dry-run" not in flags:
            return EXIT_DONE
    if preview is None and "--dry-run" in flags:
        preview = job.dry_run
    if "--multirun" in flags:
        return sweep.preview_sweep(stage, overrides, preview) if preview else sweep.run_sweep(stage, overrides)
    return preview(stage, overrides) if preview else job.run(stage, overrides).exit_code


def _split_flags(words: list[str]) -> tuple[set[str], list[str]]:
    """(our flags by their long names, the other words)."""
    flags: set[str] = set()
    overrides: list[str] = []
    rest = iter(words)
    for word in rest:
        flag, equals, value = word.partition("=")
        if word in FLAGS:
            flags.add(FLAGS[word])
        elif flag in CONFIG_FLAGS:
            value = value if equals else next(rest, "")
            if not value or is_flag(value):
                raise ConfigError(Problem("", f"{flag} needs a value"))
            overrides.append(CONFIG_FLAGS[flag] + value)
        elif flag in ("--info", "-i") and value in ("", *INFO_TOPICS):
            flags.add("--info")
        elif word in INFO_TOPICS and "--info" in flags:
            continue
        elif word in ("--cfg", "-c") or word.startswith("--cfg="):
            what = word.partition("=")[2] or next(rest, "")
            if what != "job":
                raise ConfigError(Problem("", f"--cfg {what}: allowed: --cfg job"))
            flags.add("--cfg")
        else:
            overrides.append(word)
    return flags, overrides


def _report(words: list[str]) -> int:
    outs = [word.removeprefix("out=") for word in words if word.startswith("out=")]
    figures = [word.removeprefix("figures=") for word in words if word.startswith("figures=")]
    places = [
        word for word in words if not word.startswith(("out=", "figures="))
    ]  # names of a sweep's runs have a = too
    if not places:
        raise ConfigError(Problem("", f"no run directory given; {USAGE['report']}"))
    for key, values in (("out", outs), ("figures", figures)):
        if len(values) > 1:
            raise ConfigError(Problem(key, f"is given {len(values)} times; {USAGE['report']}"))
    if figures == [""]:
        raise ConfigError(Problem("figures", f"needs a directory; {USAGE['report']}"))
    from rlhf_cli.commands.report.page import write_report

    out = Path(*outs or ["report.html"]).expanduser()
    folder = Path(figures[0]).expanduser() if figures else None
    runs = write_report([Path(place).expanduser() for place in places], out, folder)
    for run in runs:
        for problem in run.problems:
            notify("unreadable_run", f"{run.name}: {problem}")
    count = "1 run" if len(runs) == 1 else f"{len(runs)} runs"
    print(
        message(f"{out}: {count}, {out.stat().st_size / 1024:,.0f} KiB" + (f"; charts in {folder}" if folder else ""))
    )
    return EXIT_DONE


def _chat_key(key: str) -> str:
    """Chat also takes its options under their names in the stages, which errors about models and templates use."""
    for section in ("model.", "data.", "reward.sources[0]."):
        name = key.removeprefix(section)
        if name.partition(".")[0] in ChatConfig.__dataclass_fields__:
            return name
    return key


def _chat_options(given: Mapping[str, str]) -> dict[str, object]:
    """The values stay text, except for mappings, tools and a list of images, which are read as YAML."""
    options: dict[str, object] = {}
    for written, text in given.items():
        key = _chat_key(written)
        options[key] = text
        if key == "image" and not text.startswith("["):
            options[key] = [text]
        elif key.partition(".")[0] in ("image", "chat_template_kwargs", "processor_kwargs", "environment"):
            with suppress(yaml.YAMLError):
                options[key] = yaml.safe_load(text)
    return nested(ChatConfig, options)


def _chat(words: list[str]) -> int:
    from rlhf_cli.config.checks import check_chat

    # Names of a sweep's runs have a = too.
    places = [word for word in words if "=" not in word or "/" in word.partition("=")[0] or Path(word).exists()]
    given = dict(word.partition("=")[::2] for word in words if word not in places)
    sections = {key.partition(".")[0] for key in known_keys(ChatConfig)}
    unknown = [key for key in given if _chat_key(key).partition(".")[0] not in sections]
    options = _chat_options({key: value for key, value in given.items() if key not in unknown})
    config, unfit, unmet = collect(ChatConfig, options)
    problems = [Problem(key, unknown_option("chat", key, given[key])) for key in unknown]
    problems += [*unfit, *unmet, *check_chat(config, places)]
    if not places:
        problems.insert(0, Problem("", f"no policy given; {USAGE['chat']}"))
    if problems:
        raise ConfigError(problems)
    tell(f"loading {', '.join(places)}")
    from rlhf_cli.commands.chat import chat  # loads torch

    return chat(config, places)
