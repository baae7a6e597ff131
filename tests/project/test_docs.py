"""What the documents show is what the program does: commands compose, links lead somewhere, data is read as said."""

from __future__ import annotations

import re
import runpy
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from PIL import Image

from rlhf_cli.cli import _split_flags, main
from rlhf_cli.commands.help import command_help
from rlhf_cli.commands.sweep.command import split
from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.recipes import examples as shown_on_help_page
from rlhf_cli.data.parse.formats import to_training
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.text import text_examples
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.render.tokenize import row_sequences
from rlhf_cli.data.rows import images_in
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import STAGES, ChatConfig, known_keys
from tests.support import ROOT
from tests.support.configs_guide import write_guide_files
from tests.support.run_files import write_config

DOCS = ROOT / "docs"
MANUAL = sorted(DOCS.rglob("*.md"))
OPTION_PAGES = sorted(DOCS.glob("options/*.md"))
GENERATED = [
    DOCS / "config.md",
    *OPTION_PAGES,
    *(DOCS / "reference" / name for name in ("commands.md", "python.md", "notices.md")),
]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "DESIGN.md", *MANUAL]
DATA_PAGES = [DOCS / "topics/data.md", DOCS / "topics/images.md"]
# Their commands run in a project of `rlhf init`.
PROJECT_PAGES = ("README.md:", "index.md:", "pipeline.md:", "sweep.md:", "eight-gpus.md:")
READMES = sorted(page for folder in ("examples", "scripts") for page in (ROOT / folder).glob("*/README.md"))
RECIPES = sorted((ROOT / "conf" / "recipe").rglob("*.yaml"))
SOURCE_SUFFIXES = (".py", ".sh", ".yaml", ".html")
OTHER_PROJECTS_PAGES = ("gguf.md", "source/examples/DATASETS.md")
END = "<|endoftext|>"
# Perhaps behind a prompt, the words of a recipe's head, or NAME=VALUE for the environment.
COMMAND = re.compile(rf"(?:\$ |# (?:Run|Override):)?\s*(?:[A-Z_]+=\S+ )*(rlhf (?:{'|'.join(STAGES)})(?: .*)?)$")


# --- the generated reference


def test_the_config_reference_is_what_the_schema_gives() -> None:
    script = runpy.run_path(str(ROOT / "scripts" / "config_reference.py"))
    assert script["main"](["--check"]) == 0, "run python scripts/config_reference.py"


@pytest.mark.parametrize("name", ["command_reference.py", "api_reference.py"])
def test_a_generated_page_is_current(name):
    script = runpy.run_path(str(ROOT / "scripts" / name))
    # Versions of argparse wrap their help differently.
    assert script["page"]().split() == script["TARGET"].read_text("utf-8").split(), f"run python scripts/{name}"


def test_every_option_has_a_heading_of_its_own():
    headings = {key for page in OPTION_PAGES for key in re.findall(r"(?m)^## `(.+)`$", page.read_text("utf-8"))}
    assert {key for stage in STAGES.values() for key in applicable_options(stage)} <= headings


# --- structure


def test_the_index_and_the_site_list_every_page() -> None:
    pages = sorted(str(page.relative_to(DOCS)) for page in MANUAL if page != DOCS / "index.md")
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:\n")[2]
    assert sorted(re.findall(r"(?m)^ +- (\S+\.md)$", navigation)) == pages
    sections = [target for target in links(DOCS / "config.md") if target.startswith("options/")]
    listed = {target for target in links(DOCS / "index.md") if target.endswith(".md")}
    assert sorted({*listed, *sections}) == pages


def test_the_handwritten_manual_and_the_changelog_stay_short() -> None:
    assert sum(len(page.read_text("utf-8").split()) for page in MANUAL if page not in GENERATED) <= 35_000
    assert len((ROOT / "CHANGELOG.md").read_text("utf-8").split()) <= 3_000


def test_only_the_upgrade_page_names_earlier_releases() -> None:
    _, *earlier = re.findall(r"(?m)^## (\d+\.\d+\.\d+)", (ROOT / "CHANGELOG.md").read_text("utf-8"))
    release = re.compile(rf"(?<![\d.])(?:{'|'.join(map(re.escape, earlier))})(?!\.?\d)")
    texts = {str(page.relative_to(DOCS)): page.read_text("utf-8") for page in MANUAL}
    assert release.search(texts.pop("reference/upgrading.md"))
    assert [(name, line) for name, text in texts.items() for line in text.splitlines() if release.search(line)] == []


# --- commands


def commands() -> Iterator[tuple[str, str]]:
    """(page and line, command) of every `rlhf STAGE ...` in a code block of a page, in the head of a recipe, and on the
    help pages."""
    for page in [*PAGES, *RECIPES]:
        lines = code_lines(page) if page.suffix == ".md" else enumerate(page.read_text().splitlines(), start=1)
        for number, line in lines:
            found = COMMAND.match(line)
            if found:
                yield f"{page.name}:{number}", re.split(r"\s+# ", found[1])[0]
            elif line.startswith("./run.sh"):  # of `rlhf init`
                arguments = re.split(r"\s+# ", line)[0].removeprefix("./run.sh")
                for name in ("sft", "rm", "merge-lora", "ppo", "raft"):
                    yield f"{page.name}:{number}", f"rlhf {name} conf=conf/chain.yaml{arguments}"
    for stage in STAGES.values():
        yield from ((f"help of {stage.name}", example) for example in shown_on_help_page(stage))


def code_lines(page: Path) -> Iterator[tuple[int, str]]:
    """(number, line) inside indented blocks and fences, but those of ```text, which show output; a line that ends in a
    backslash is joined with the next."""
    fence, held, start = "", "", 0
    for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), start=1):
        if line.startswith("```"):
            fence = "" if fence else line
        elif (fence and not fence.startswith("```text")) or (not fence and line.startswith("    ")):
            start = start if held else number
            held += line.strip() if held else line
            if held.endswith("\\"):
                held = held[:-1]
            else:
                yield start, held
                held = ""


def test_every_command_shown_composes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project = tmp_path / "project"
    assert main(["init", str(project)]) == 0
    write_guide_files(tmp_path)
    (shown,) = re.findall(r"(?ms)^```yaml\n(.*?)^```$", (ROOT / "README.md").read_text("utf-8"))
    (project / "rl.yaml").write_text(shown)
    # The project's evaluations take their rewards from these runs.
    for experiment in ([], ["+experiment=brief"], ["size=gpus8"]):
        ppo = compose_stage("ppo", [f"conf={project}/conf/chain.yaml", *experiment])
        write_config(project / ppo.config.run_dir, ppo.values)
    write_config(tmp_path / "runs/ppo", ppo.values)
    wrong = []
    for command, where in {command: where for where, command in commands()}.items():
        monkeypatch.chdir(project if where.startswith(PROJECT_PAGES) else tmp_path)
        _, stage, *words = [word for word in shlex.split(command) if word != "..."]
        flags, words = _split_flags(words)
        for own in re.findall(r" conf=(\S+\.yaml)", command):  # the user's own file, or that of an earlier run
            (tmp_path / own).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / own).touch()
        for run in split(words) if "--multirun" in flags else [words]:
            composed = compose_stage(stage, run)
            missing = {"model.path", "data.path", "model.tokenizer"}  # values that a page may leave to the reader
            if "ppo.continue_from=" in command or re.fullmatch(r"rlhf ppo run_dir=\S+ ppo.num_iterations=\d+", command):
                missing.add("reward.sources")  # they are those of a stored run
            problems = composed.problems + [p for p in composed.unmet if p.key not in missing]
            wrong += [f"{where}: {command}: {problem}" for problem in problems]
    assert not wrong


def test_every_talk_shown_has_options_that_exist() -> None:
    lines = [line for page in PAGES for _, line in code_lines(page)] + command_help("chat").splitlines()
    shown = [found[1] for line in lines if (found := re.search(r"rlhf chat ((?!RUN ).+?)(?:\s+# |$)", line))]
    assert len(shown) > 5
    for words in map(shlex.split, shown):
        assert {word.partition("=")[0] for word in words if "=" in word} <= known_keys(ChatConfig).keys(), words


# --- batch scripts


def test_the_job_script_has_cores_for_its_ranks_and_traps_its_warning():
    """tests/launch/test_cluster.py runs it, but on smaller nodes and without waiting for the time limit."""
    text = (ROOT / "docs/topics/clusters.md").read_text("utf-8")
    (gpus,) = re.findall(r"--gpus-per-node=(\d+)", text)
    assert f"--ntasks-per-node={gpus} --cpus-per-task=12" in text
    (warning,) = re.findall(r"--signal=B:(\w+)@", text)
    assert f"trap requeue {warning}" in text


def test_the_pages_show_what_is_tested_here() -> None:
    shown = {where.split(":")[0] for where, _ in commands()}
    assert {"README.md", "sft.md", "data.md", "help of sft", *(p.name for p in RECIPES)} <= shown
    claimed = {example.format for example in examples()}
    assert claimed == {
        "text_only",
        "text2text",
        "conversation",
        "paired",
        "ranked",
        "labelled",
        "prompts",
        "hh",
        "tokenized",
    }
    assert {settings["template"] for example in examples() for settings, _ in example.rendered} == set(TEMPLATES)


# --- links


def links(page: Path) -> list[str]:
    """The targets of a page's relative links and images."""
    targets = re.findall(r'(?:\]\(|<img src=")([^)"\s]+)', page.read_text(encoding="utf-8"))
    return [target for target in targets if not re.match(r"[a-z]+:", target)]


def exists(file: Path, anchor: str) -> bool:
    """Whether the file exists and has the anchor, if one is given, as GitHub derives it from a heading."""
    if not (anchor and file.exists()):
        return file.exists()
    headings = re.findall(r"^#+ (.*)$", file.read_text(encoding="utf-8"), re.MULTILINE)
    return anchor in {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize(
    "page", [*PAGES, *READMES, ROOT / "CHANGELOG.md"], ids=lambda page: str(page.relative_to(ROOT))
)
def test_every_relative_link_leads_somewhere(page: Path) -> None:
    for target in links(page):
        path, _, anchor = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        assert exists(file, anchor), target
        assert page not in MANUAL or file.is_relative_to(DOCS.resolve()), f"the site does not have {target}"


def test_every_page_that_the_code_mentions_exists() -> None:
    folders = ("rlhf_cli", "conf", "scripts", "examples", "data/instructions", "tests")
    files = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in SOURCE_SUFFIXES]
    mentions = [
        (str(file.relative_to(ROOT)), path, anchor)
        for file in [ROOT / "pyproject.toml", *files]
        for path, anchor in re.findall(r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?", file.read_text(encoding="utf-8"))
        if path not in OTHER_PROJECTS_PAGES
    ]
    assert len(mentions) > 20
    assert [(file, path, anchor) for file, path, anchor in mentions if not exists(DOCS / path, anchor)] == []


# --- data examples


class Example(NamedTuple):
    """kind: file ending; format: as claimed; words: of the command line; rendered: (settings, text as shown)."""

    kind: str
    format: str
    words: list[str]
    content: str
    rendered: list[tuple[dict[str, str], str]]


def examples() -> list[Example]:
    """The fenced blocks of DATA_PAGES: data with the format it claims, and the texts it becomes below it.

    ```csv title="text2text columns.prompt=Frage" opens data, and ```text title="template=hh" renders its first row.
    """
    text = "".join(page.read_text(encoding="utf-8") for page in DATA_PAGES)
    found: list[Example] = []
    for kind, title, content in re.findall(r'^```(\w+)(?: title="(.*)")?\n((?:.*\n)*?)```$', text, re.MULTILINE):
        words = title.split()
        if kind == "text":
            found[-1].rendered.append((dict(word.split("=", 1) for word in words), content.removesuffix("\n")))
        elif kind != "bash":
            found.append(Example(kind, words[0], [f"data.{word}" for word in words[1:]], content, []))
    return found


@pytest.mark.parametrize("example", examples(), ids=lambda example: f"{example.kind} {example.format}")
def test_every_data_example_is_read_as_the_format_it_claims(example: Example, tmp_path: Path) -> None:
    path = tmp_path / f"example.{example.kind}"
    path.write_text(example.content, encoding="utf-8")
    images = re.findall(r"\w+\.png", example.content)
    for name in images:
        Image.new("RGB", (4, 4)).save(tmp_path / name)
    data = compose_stage("sft", [f"data.path={path}", *example.words]).config.data
    sources = open_sources(data, data.path)
    rows = [row for _, row in parsed_rows(data, sources, data.row_format)]
    assert sources[0].stats.formats == [example.format]
    assert rows
    found = [image for row in rows for image in images_in(getattr(row, "messages", getattr(row, "prompt", None)))]
    assert [Path(image.path).name for image in found] == images
    if example.format in ("labelled", "prompts"):
        with pytest.raises(DataError, match="row_format"):
            list(text_examples(data, sources))
    for settings, shown in example.rendered:
        template = TEMPLATES[settings["template"]]
        loss_on = settings.get("loss_on", "auto")
        (parts,) = row_sequences(to_training(rows[0]), template, {"eos_token": END}, "sft", loss_on).sequences
        text = "".join(f"⟦{part.text}⟧" if part.trained else part.text for part in parts)
        text += f"⟦{END}⟧" if parts[-1].trained else END
        assert text.replace("⟧⟦", "") == shown
